package node

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// jsonClient calls etcd's JSON gateway.
type jsonClient struct {
	*testing.T
	http.Client
	url string
}

func newJSONClient(t *testing.T, n *Node) *jsonClient {
	c := &jsonClient{T: t, url: "http://" + n.Address()}
	c.Transport = &http.Transport{}
	t.Cleanup(c.CloseIdleConnections)
	return c
}

func startWithGateway(t *testing.T, adjust ...func(*Options)) (*Node, *jsonClient) {
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	for _, f := range adjust {
		f(&o)
	}
	n := start(t, o)
	return n, newJSONClient(t, n)
}

// open sends a request, such as "POST /v3/watch". The headers alternate between names and values.
func (c *jsonClient) open(request string, body io.Reader, headers ...string) *http.Response {
	c.Helper()
	method, path, _ := strings.Cut(request, " ")
	r, err := http.NewRequestWithContext(poll.Context(c, time.Minute), method, c.url+path, body)
	if err != nil {
		c.Fatal(err)
	}
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	if host := r.Header.Get("Host"); host != "" {
		r.Host = host
	}
	response, err := c.Do(r)
	if err != nil {
		c.Fatal(err)
	}
	c.Cleanup(func() { _ = response.Body.Close() })
	return response
}

// want checks a response against a pattern for its status and body, and returns the last submatch.
func (c *jsonClient) want(request, body, pattern string, headers ...string) string {
	c.Helper()
	response := c.open(request, strings.NewReader(body), headers...)
	text, err := io.ReadAll(response.Body)
	got := fmt.Sprint(response.StatusCode, " ", string(text))
	match := regexp.MustCompile(pattern).FindStringSubmatch(got)
	if err != nil || match == nil {
		c.Errorf("%s %.80s:\ngot  %.400s, %v\nwant %s", request, body, got, err, pattern)
		return ""
	}
	return match[len(match)-1]
}

func (c *jsonClient) wantLine(lines *bufio.Reader, part string) {
	c.Helper()
	if line, err := lines.ReadString('\n'); !strings.Contains(line, part) {
		c.Fatalf("got the line %q, %v; want %s", line, err, part)
	}
}

const watchOfA = `{"create_request":{"key":"YQ=="}}`

func TestJSONGatewayServesCalls(t *testing.T) {
	t.Parallel()
	n, c := startWithGateway(t)
	put(t, connect(t, n), "a", "b")
	c.want("GET /version", "", `^200 {"etcdserver":"3.6.0","etcdcluster":"3.6.0"}$`)
	c.want("GET /health", "", `^200 {"health":"true"}$`)
	c.want("POST /v3beta/kv/range", `{"key":"YQ","rangeEnd":"Yg==","limit":"5","unknown":[1]}`+"\r\n",
		`^200 {"header":{.*},"kvs":\[{"key":"YQ==","create_revision":"\d+","mod_revision":"\d+","version":"1","value":"Yg=="}\],"count":"1"}$`)
	c.want("POST /v3/cluster/member/list", "", `"clientURLs":\["`+c.url+`"\]`)
	c.want("POST /v3/lease/grant", `{"ID":7,"TTL":"600"}`, `^200 .*"ID":"7","TTL":"600"}$`)
	c.want("POST /v3/lease/keepalive", `{"ID":7}`, `^200 {"result":.*"ID":"7","TTL":"600"}}\n$`)
	c.want("POST /v3/kv/lease/revoke", `{"ID":7}`, `^200 `)
	c.want("POST /v3/lease/keepalive", `{"ID":7}`, `^200 {"result":.*"ID":"7"}}\n$`)
	c.want("POST /v3/lease/revoke", `{"ID":7}`,
		`^404 {"error":"etcdserver: requested lease not found","code":5,"message":"etcdserver: requested lease not found"}$`)
	c.want("POST /v3/kv/range", `{"key":"YQ=="}`, `^404 .*nowhere`, "Almanac-Keyspace", "nowhere")
	c.want("POST /v3/maintenance/snapshot", "", `^501 {"error":{"grpc_code":12,"http_code":501,"code":12,.*almanac backup`)
	if _, err := c.Head(c.url + "/"); err == nil {
		t.Error("the probe of Almanac's client got a response, so it would take the port for the HTTP port")
	}
}

func TestJSONGatewayRejectsBadInput(t *testing.T) {
	t.Parallel()
	_, c := startWithGateway(t)
	value := func(n int) string {
		return `{"key":"YQ==","value":"` + base64.StdEncoding.EncodeToString(make([]byte, n)) + `"}`
	}
	for _, x := range []struct{ name, request, body, want string }{
		{"malformed JSON", "POST /v3/kv/put", `{"key`, `^400 .*"code":3.*not a valid PutRequest`},
		{"malformed base64", "POST /v3/kv/put", `{"key":"!!"}`, `^400 .*base64`},
		{"a large value", "POST /v3/kv/put", value(1600 << 10), `^400 .*request is too large`},
		{"an oversized body", "POST /v3/kv/put", value(5 << 20), `^400 .*request is too large`},
		{"a body that is too large once decoded", "POST /v3/kv/txn", `{"compare":[` + strings.Repeat("{},", 500_000) + `{}]}`,
			`^400 .*request is too large`},
		{"malformed JSON for an observer", "POST /v3/election/observe", `{"name`, `^400 .*not a valid LeaderRequest`},
		{"an unknown path", "POST /v3/kv/nothing", `{}`, `^404 .*"code":5`},
		{"a path of the HTTP API", "GET /v1/kv/a", ``, `^404 .*--http`},
		{"a wrong method", "GET /v3/kv/range", ``, `^501 .*use POST`},
		{"a wrong method for the version", "POST /version", ``, `^405 `},
		{"malformed JSON in a stream", "POST /v3/lease/keepalive", `{"ID":`, `^400 {"error":{"grpc_code":3,"http_code":400`},
		{"malformed base64 in a stream", "POST /v3/watch", `{"create_request":{"key":"!"}}`, `^400 .*base64`},
		{"a large request in a stream", "POST /v3/watch", value(100 << 10), `^400 .*too large`},
		{"a watch without a request", "POST /v3/watch", `{"key":"YQ=="}`, `^400 .*without a create_request`},
	} {
		t.Log(x.name)
		c.want(x.request, x.body, x.want)
	}
	c.want("POST /v3/kv/put", value(1), `^403 .*cross-site`, "Origin", "http://example.com")
	c.want("POST /v3/kv/put", value(1), `^403 .*only local requests`, "Host", "example.com")
	c.want("POST /v3/kv/range", value(1), `^200 {"header":{[^}]*}}$`)
}

func TestJSONGatewayStreamsInBothDirections(t *testing.T) {
	t.Parallel()
	n, c := startWithGateway(t)
	body, requests := io.Pipe()
	defer requests.Close()
	go fmt.Fprint(requests, watchOfA)
	duplex := bufio.NewReader(c.open("POST /v3/watch", body).Body)
	ended := bufio.NewReader(c.open("POST /v3/watch", strings.NewReader(watchOfA)).Body)
	c.wantLine(duplex, `"created":true`)
	c.wantLine(ended, `"created":true`)
	put(t, connect(t, n), "a", strings.Repeat("x", 200<<10))
	c.wantLine(duplex, `"events":[{"kv":{"key":"YQ=="`)
	c.wantLine(ended, `"events":[{"kv":{"key":"YQ=="`)
	fmt.Fprintln(requests, `{"cancel_request":{}}`)
	c.wantLine(duplex, `"canceled":true`)
	if used := n.memory.streams.Used(); used < 2*32<<10 {
		t.Errorf("the streams account for %d bytes", used)
	}
	stop(n)
	c.wantLine(duplex, `{"error":{"grpc_code":14,"http_code":503,"code":14,"message":"the node is shutting down`)
	c.wantLine(ended, `"grpc_code":14`)
}

func TestJSONGatewayDisconnectsWatcherThatNeverReads(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	n, _ := startWithGateway(t, func(o *Options) { o.ClientTimeout = time.Second })
	conn, err := net.Dial("tcp", n.Address())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", len(watchOfA), watchOfA)
	watches, c := memberOf(n).watches, connect(t, n)
	poll.True(t, "the watch", func() bool { return watches.WatchStats().Watches == 1 })
	for range 24 { // more than the sockets buffer
		put(t, c, "a", strings.Repeat("x", 512<<10))
	}
	poll.True(t, "the end of the watch", func() bool {
		return watches.WatchStats().Watches == 0 && n.memory.changes.Used() == 0
	})
}

func TestJSONGatewayChecksPermissions(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": {"read:default/a"}})
	c, ann := newJSONClient(t, s.Node), s.secrets["ann"]
	c.want("GET /health", "", `^200 `)
	c.want("GET /version", "", `^200 `)
	c.want("POST /v3/kv/range", `{"key":"YQ=="}`, `^400 .*user name is empty`)
	c.want("POST /v3/kv/range", `{"key":"YQ=="}`, `^400 .*user name is empty`, "Cookie", "almanac-session="+ann)
	c.want("POST /v3/kv/range", `{"key":"YQ=="}`, `^401 .*invalid auth token`, "Authorization", "wrong")
	c.want("POST /v3/kv/range", `{"key":"YQ=="}`, `^200 .*"value":"MQ=="`, "Authorization", ann)
	c.want("POST /v3/kv/put", `{"key":"YQ=="}`, `^403 .*permission denied`, "Authorization", ann)
	c.want("POST /v3/cluster/member/list", "", `^200 `, "Authorization", ann)
	c.want("POST /v3/lease/keepalive", `{"ID":1}`, `^403 {"error":{"grpc_code":7`, "Authorization", ann)
	forbidden := c.open("POST /v3/watch", strings.NewReader(`{"create_request":{"key":"Yg=="}}`), "Authorization", ann)
	c.wantLine(bufio.NewReader(forbidden.Body), "permission denied")

	c.want("POST /v3/auth/user/changepw", `{"name":"ann","password":"long enough"}`, `^200 `,
		"Authorization", s.secrets["root"])
	token := c.want("POST /v3/auth/authenticate", `{"name":"ann","password":"long enough"}`, `"token":"(.*)"`)
	c.want("POST /v3/kv/range", `{"key":"YQ=="}`, `^200 `, "Authorization", token)
}

func TestJSONGatewayExplainsWhyItDoesNotServe(t *testing.T) {
	t.Parallel()
	_, c := startWithGateway(t, func(o *Options) { o.HTTPAPI = false })
	c.want("POST /v3/kv/put", `{"key":"YQ=="}`, `^501 .*--http-api=false`)
	c.want("GET /version", "", `^501 `)
	_, c = startWithGateway(t, func(o *Options) {
		o.Join = freeAddresses(t, 2)
		o.Peer = o.Join[0]
	})
	c.want("GET /health", "", `^503 .*almanac init`)
}

// Both kinds of client may offer HTTP/2 together with HTTP/1.1.
func TestClientPortSeparatesProtocolsUnderTLS(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	n, c := startWithGateway(t, func(o *Options) { o.Certs = given(t, ca) })
	put(t, connectAs(t, filepath.Join(ca.Path, certs.Root), n), "a", "b")
	set, err := certs.Dir{Path: filepath.Join(ca.Path, certs.Root), Now: time.Now}.Load()
	if err != nil {
		t.Fatal(err)
	}
	config := func(offered ...string) *tls.Config {
		return &tls.Config{RootCAs: set.Pool(), Certificates: []tls.Certificate{set.Pair}, NextProtos: offered}
	}
	c.want("GET /version", "", `^426 `)
	c.url = "https://" + n.Address()
	for _, offered := range [][]string{nil, {"http/1.1"}, {"h2", "http/1.1"}} {
		transport := &http.Transport{TLSClientConfig: config(offered...), ForceAttemptHTTP2: len(offered) == 2}
		c.Transport = transport
		c.want("POST /v3/kv/put", `{"key":"Yg==","value":"`+strings.Repeat("A", 1<<20)+`"}`, `^200 `)
		c.want("POST /v3/cluster/member/list", "", `"clientURLs":\["`+c.url+`"\]`)
		watch := c.open("POST /v3/watch", strings.NewReader(watchOfA))
		if c.wantLine(bufio.NewReader(watch.Body), `"created":true`); watch.ProtoMajor != max(len(offered), 1) {
			t.Errorf("a client that offers %q got %s", offered, watch.Proto)
		}
		_ = watch.Body.Close()
		t.Cleanup(transport.CloseIdleConnections)
	}
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(credentials.NewTLS(config("http/1.1", "h2"))))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx := poll.Context(t, time.Minute)
	_, err = pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("c"), Value: make([]byte, 1<<20)})
	wantCode(t, "a gRPC client that also offers HTTP/1.1", err, codes.OK)
}

func TestRequestIsNotDecodedWithoutMemory(t *testing.T) {
	t.Parallel()
	n, _ := startWithGateway(t)
	r := &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{{}}, 200_000)}
	_, err := pb.NewKVClient(connect(t, n).Conn()).Txn(poll.Context(t, time.Minute), r)
	if !errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) { // the handler would report too many operations
		t.Error(err)
	}
}

// The third node has no replica of the keyspace. Later, the other two stop.
func TestJSONGatewayOnNodeWithoutReplicaAndWithoutQuorum(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	nodes, own := chained(t, func(o *Options) { o.HTTPAPI = true })
	poll.Until(t, 20*time.Second, "one replica", func(ctx context.Context) error {
		_, err := own.Keyspaces.Alter(ctx, &almanacv1.KeyspacesAlterRequest{Name: "default", Replicas: new(uint32(1))})
		return err
	})
	i := -1
	poll.True(t, "a node without a replica", func() bool {
		i = slices.IndexFunc(nodes, func(n *Node) bool { return memberOf(n).store.Replica(base.DefaultRange) == nil })
		return i >= 0
	})
	c := newJSONClient(t, nodes[i])
	poll.True(t, "the leader in the status", func() bool {
		return !strings.Contains(c.want("POST /v3/maintenance/status", "", `^200 (.*"dbSize":"[1-9].*)`), "no leader")
	})
	for _, n := range slices.Delete(slices.Clone(nodes), i, i+1) {
		stop(n)
	}
	c.want("POST /v3/lease/keepalive", `{"ID":7}`, `^503 .*no leader`)
	c.want("POST /v3/watch", watchOfA, `^503 .*no leader`) // by now, the oracle's lease has ended too
}
