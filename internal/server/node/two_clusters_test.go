package node

import (
	"context"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// switchboard lets a test decide which node a client reaches at an address.
type switchboard map[string]*atomic.Pointer[Node]

func (b switchboard) open(t *testing.T, sent func(address, method string), endpoints ...string) *client.Client {
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		if n := b[address]; n != nil {
			address = n.Load().Address()
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	unary := func(
		ctx context.Context, method string, r, reply any, conn *grpc.ClientConn, call grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		sent(conn.Target(), method)
		return call(ctx, method, r, reply, conn, o...)
	}
	stream := func(
		ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		o ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		sent(conn.Target(), method)
		return open(ctx, d, conn, method, o...)
	}
	c, err := client.Open(t.Context(), client.Options{
		Endpoints: endpoints, RetryFor: 300 * time.Millisecond,
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(dial), grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream),
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func pointingTo(n *Node) *atomic.Pointer[Node] {
	p := new(atomic.Pointer[Node])
	p.Store(n)
	return p
}

func TestClientKeepsToOneCluster(t *testing.T) {
	t.Parallel()
	first, second := start(t, testOptions(t.TempDir())), start(t, testOptions(t.TempDir()))
	ctx := poll.Context(t, time.Minute)
	ignore := func(string, string) {}

	// The first node advertises an address at which these clients reach the second cluster.
	var probed, leaked atomic.Bool
	watch := func(target, method string) {
		switch {
		case !strings.HasSuffix(target, first.Address()):
		case method == healthpb.Health_Check_FullMethodName:
			probed.Store(true)
		default:
			leaked.Store(true)
		}
	}
	board := switchboard{"a:1": pointingTo(first), "b:1": pointingTo(first), first.Address(): pointingTo(second)}
	tunnelled, pair := board.open(t, watch, "a:1"), board.open(t, ignore, "a:1", "b:1")
	put(t, pair, "pair", "1")
	poll.True(t, "a probe of the advertised address", func() bool {
		put(t, tunnelled, "tunnelled", "1")
		return probed.Load()
	})
	put(t, tunnelled, "tunnelled", "2")
	if leaked.Load() {
		t.Error("a call has gone to the advertised address")
	}

	board["a:1"].Store(second)
	stop(first)
	poll.True(t, "an error that names both clusters", func() bool {
		_, err := pair.KV.Put(ctx, []byte("pair"), []byte("2"))
		if err == nil {
			t.Fatal("one of two endpoints has replaced the cluster")
		}
		return strings.Contains(err.Error(), "different clusters: a:1 has shown")
	})

	board["b:1"].Store(second)
	poll.True(t, "both clients in the new cluster", func() bool {
		_, errTunnelled := tunnelled.KV.Put(ctx, []byte("tunnelled"), []byte("3"))
		_, errPair := pair.KV.Put(ctx, []byte("pair"), []byte("3"))
		return errTunnelled == nil && errPair == nil
	})
	wantValue(t, connect(t, second), "pair", "3")
}

func TestHTTPAPIShowsItsClusterAndRejectsAnother(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	id := n.self.Identity().Bootstrap.Cluster.String()
	host := n.HTTPAddress()
	send := func(method, cluster string) *http.Response {
		r, _ := http.NewRequestWithContext(t.Context(), method, "http://"+n.HTTPAddress()+"/v1/kv/k", nil)
		r.Header = http.Header{"Almanac-Cluster": {cluster}, "Almanac-Discover": {"true"}}
		r.Host, r.Close = host, true
		response, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = response.Body.Close()
		return response
	}
	if r := send("PUT", "other"); r.StatusCode != http.StatusMisdirectedRequest || r.Header.Get("Almanac-Cluster") != id {
		t.Errorf("a request for another cluster: %s, %v", r.Status, r.Header)
	}
	if r := send("GET", id); r.StatusCode != http.StatusNotFound || r.Header.Get("Almanac-Nodes") != n.HTTPAddress() {
		t.Errorf("a request for this cluster: %s, %v", r.Status, r.Header)
	}
	host = "page.test"
	for _, cluster := range []string{"", "other"} {
		r := send("GET", cluster)
		if r.StatusCode != http.StatusForbidden || r.Header.Get("Almanac-Cluster")+r.Header.Get("Almanac-Nodes") != "" {
			t.Errorf("a request for a foreign host: %s, %v", r.Status, r.Header)
		}
	}
}
