package etcdimport

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// server is an Almanac node. These tests also use one as the source of an import, through its etcd
// API. The end-to-end tests import from a real etcd.
type server struct {
	*testing.T
	*clientv3.Client
	address string
	stop    func()
}

func startServer(t *testing.T, limits node.Limits) *server {
	const free = "127.0.0.1:0"
	n, err := node.Start(node.Options{
		DataDir: t.TempDir(), Listen: free, Peer: free, HTTP: free, Memory: 128 << 20, Tick: 20 * time.Millisecond,
		TimerResolution: time.Millisecond, Limits: limits,
	})
	if err != nil {
		t.Fatal(err)
	}
	s := &server{T: t, address: n.Address(), stop: sync.OnceFunc(func() { n.Stop(context.Background()) })}
	t.Cleanup(s.stop)
	if s.Client, err = clientv3.New(clientv3.Config{Endpoints: []string{s.address}, Logger: zap.NewNop()}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	poll.Until(t, 10*time.Second, "leases", func(ctx context.Context) error {
		l, err := s.Grant(ctx, 60)
		if err == nil {
			_, err = s.Revoke(ctx, l.ID)
		}
		return err
	})
	return s
}

func (s *server) put(key, value string, o ...clientv3.OpOption) int64 {
	s.Helper()
	r, err := s.Put(s.Context(), key, value, o...)
	if err != nil {
		s.Fatal(err)
	}
	return r.Header.Revision
}

func (s *server) grant(id, ttl int64) clientv3.OpOption {
	s.Helper()
	if _, err := clientv3.RetryLeaseClient(s.Client).LeaseGrant(s.Context(), &pb.LeaseGrantRequest{ID: id, TTL: ttl}); err != nil {
		s.Fatal(err)
	}
	return clientv3.WithLease(clientv3.LeaseID(id))
}

func (s *server) wantKeys(want string) {
	s.Helper()
	r, err := s.Get(s.Context(), "", clientv3.WithPrefix())
	if err != nil {
		s.Fatal(err)
	}
	var got []string
	for _, kv := range r.Kvs {
		got = append(got, fmt.Sprintf("%s=%s/%d", kv.Key, kv.Value, kv.Lease))
	}
	if strings.Join(got, " ") != want {
		s.Errorf("got the keys %s, want %s", got, want)
	}
}

// importRun runs the command. Its hook is called before each transaction in the target.
type importRun struct {
	source, target *server
	typed          string // the reply to a prompt; if empty, there is no terminal
	hook           func()
}

func (r importRun) want(code int, output string, args ...string) {
	r.target.Helper()
	var out bytes.Buffer
	a := &cli.App{In: strings.NewReader(r.typed), Out: &out, Err: &out, Terminal: r.typed != ""}
	a.Dial = func(ctx context.Context, o client.Options) (*client.Client, error) {
		o.DialOptions = append(o.DialOptions, grpc.WithChainUnaryInterceptor(func(
			ctx context.Context, method string, q, reply any, c *grpc.ClientConn, call grpc.UnaryInvoker, o ...grpc.CallOption,
		) error {
			if method == pb.KV_Txn_FullMethodName && r.hook != nil {
				r.hook()
			}
			return call(ctx, method, q, reply, c, o...)
		}))
		return client.Open(ctx, o)
	}
	root := &cobra.Command{Use: "almanac", SilenceErrors: true, SilenceUsage: true}
	root.SetOut(io.Discard)
	a.Flags(root)
	root.AddCommand(NewCommand(a))
	args = append([]string{"etcd", "import", "--endpoints", r.target.address, "--from", r.source.address}, args...)
	if got := a.Run(r.target.Context(), root, args); got != code || !strings.Contains(out.String(), output) {
		r.target.Errorf("%q: got the exit code %d and\n%s\nwant %d and %q", args, got, &out, code, output)
	}
}

func newImportRun(t *testing.T) importRun {
	t.Parallel()
	return importRun{source: startServer(t, node.Limits{KeyBytes: 8 << 10}), target: startServer(t, node.Limits{})}
}

func TestImportWritesDifferencesAndAsksBeforeDeleting(t *testing.T) {
	r := newImportRun(t)
	r.source.grant(8, 600)
	r.source.put("a", "1")
	r.source.put("b", "2", r.source.grant(7, 600))
	r.source.put("c", "3")
	r.target.put("a", "1")
	r.target.put("b", "2")
	r.target.put("bb", "surplus")
	r.want(2, "(1, the first is bb) requires --yes")
	r.typed = "n\n"
	r.want(1, "nothing was done")
	r.target.wantKeys("a=1/0 b=2/0 bb=surplus/0")
	r.want(0, "written: 1, deleted: 0, unchanged: 0; leases: 0", "--prefix", "c")
	r.typed = "y\n"
	r.want(0, "written: 1, deleted: 1, unchanged: 2; leases: 2")
	r.target.wantKeys("a=1/0 b=2/7 c=3/0")
	r.want(0, `{"written":0,"deleted":0,"unchanged":3,"skipped":0,"leases":2,`, "-o", "json")
	if l, err := r.target.TimeToLive(t.Context(), 8); err != nil || l.GrantedTTL != 600 {
		t.Errorf("the lease without keys: %v, %v", l, err)
	}
}

func TestImportCompactsTheKeyspace(t *testing.T) {
	r := newImportRun(t)
	r.source.put("a", "1")
	before, err := r.target.Get(t.Context(), "a")
	if err != nil {
		t.Fatal(err)
	}
	r.want(0, "written: 1")
	for _, revision := range []int64{1234, before.Header.Revision} { // the first is one of etcd's
		if response := <-r.target.Watch(t.Context(), "a", clientv3.WithRev(revision)); response.CompactRevision == 0 {
			t.Errorf("a watch from revision %d got %v", revision, response)
		}
	}
}

func TestImportKeepsLeasesAlive(t *testing.T) {
	r := newImportRun(t)
	r.source.put("a", "1", r.source.grant(7, 3))
	r.hook = sync.OnceFunc(func() { // the source's lease is older, so wait for a younger one too
		r.target.put("~", "", r.target.grant(9, 4))
		poll.True(t, "the expiry of a lease", func() bool {
			l, err := r.target.TimeToLive(t.Context(), 9)
			return err == nil && l.TTL == -1
		})
	})
	if _, err := r.source.KeepAlive(t.Context(), 7); err != nil {
		t.Fatal(err)
	}
	r.want(0, "written: 1", "--prefix", "a")
	if _, err := r.target.KeepAliveOnce(t.Context(), 7); err != nil {
		t.Error(err)
	}
}

func TestImportSkipsOversizedKeys(t *testing.T) {
	r := newImportRun(t)
	for _, key := range []string{"a", "b" + strings.Repeat("x", 5000), "c"} {
		r.source.put(key, "1")
	}
	r.want(1, "skipped the key bxxx")
	r.target.wantKeys("a=1/0 c=1/0")
}

// The source fails while the import still has pages to read.
func TestImportReportsCompactedOrLostSource(t *testing.T) {
	tier.Long(t)
	r := newImportRun(t)
	for i := range 60 {
		r.source.put(fmt.Sprint(i), strings.Repeat("x", 512<<10))
	}
	r.hook = sync.OnceFunc(func() {
		if _, err := r.source.Compact(t.Context(), r.source.put("a", "")); err != nil {
			t.Error(err)
		}
	})
	r.want(1, "has been compacted")
	if _, err := r.target.Delete(t.Context(), "", clientv3.WithPrefix()); err != nil {
		t.Fatal(err)
	}
	r.hook = r.source.stop
	r.want(1, "check that etcd is running", "--request-timeout", "4s")
	r.want(1, "connection refused")
}

func TestImportRejectsWrongArguments(t *testing.T) {
	r := newImportRun(t)
	r.want(2, "must not be empty", "--prefix", "")
	r.want(2, "used together", "--from-cert", "x")
	r.want(2, "without a password", "--from-user", "root:secret")
	r.want(1, "no key has the prefix", "--prefix", "typo")
	r.want(1, "nowhere", "--keyspace", "nowhere")
	r.source.put("a", "", r.source.grant(7, 600))
	r.target.grant(7, 500)
	r.want(1, "lease 7 already exists")
	r.source = r.target
	r.want(2, "the same cluster")
}

func TestImportKeepsTheOrderOfLockWaiters(t *testing.T) {
	r := newImportRun(t)
	for _, id := range []int64{0xc, 0xb, 0xa} {
		r.source.put(fmt.Sprintf("lock/%x", id), "", r.source.grant(id, 600))
	}
	r.target.put("lock/a", "", r.target.grant(0xa, 600)) // as if the other two had expired
	for _, written := range []string{"written: 3, deleted: 0", "written: 0, deleted: 0"} {
		r.want(0, written)
		got, err := r.target.Get(t.Context(), "lock/", clientv3.WithPrefix())
		if err != nil || len(got.Kvs) != 3 || got.Kvs[0].CreateRevision <= got.Kvs[1].CreateRevision ||
			got.Kvs[1].CreateRevision <= got.Kvs[2].CreateRevision {
			t.Errorf("got %v, %v", got, err)
		}
	}
}

// The keys have shared prefixes of many lengths, some of which have no successor.
func TestImportReadsEveryKeyOnce(t *testing.T) {
	r, random := newImportRun(t), rand.New(rand.NewPCG(1, 2))
	keys := map[string]bool{}
	for range 20 {
		var ops []clientv3.Op
		for range 100 {
			key := make([]byte, 1+random.IntN(12))
			for i := range key {
				key[i] = "\x00a\xff\xff"[random.IntN(4)]
			}
			if !keys[string(key)] {
				keys[string(key)], ops = true, append(ops, clientv3.OpPut(string(key), ""))
			}
		}
		if _, err := r.source.Txn(t.Context()).Then(ops...).Commit(); err != nil {
			t.Fatal(err)
		}
	}
	r.want(0, fmt.Sprintf("written: %d, deleted: 0, unchanged: 0", len(keys)))
	r.want(0, fmt.Sprintf("written: 0, deleted: 0, unchanged: %d", len(keys)))
}

func TestImportRejectsEndpointsOfTwoClusters(t *testing.T) {
	r, other := newImportRun(t), startServer(t, node.Limits{})
	for i := range 100 { // many leases, so that the calls reach both endpoints
		r.source.grant(int64(i+1), 600)
		other.grant(int64(i+1), 600)
	}
	r.want(1, "different clusters", "--from", other.address)
}

func TestImportRenewsLeasesInSeveralBatches(t *testing.T) {
	c := &leaseCopier{granted: map[int64]*copiedLease{}}
	for id := range int64(maxRenewals + 2) {
		c.granted[id] = &copiedLease{ttl: 3600, renewed: time.Now().Add(-time.Minute)}
	}
	c.granted[0].ttl, c.granted[1].ttl = 70, 600 // the first is urgent
	finished := time.Now()
	first, _ := c.takeDue(finished)
	second, _ := c.takeDue(finished)
	if rest, _ := c.takeDue(finished); len(first) != maxRenewals || first[0] != 0 || len(second) != 2 || second[1] != 1 ||
		len(rest) != 0 {
		t.Errorf("the batches have %d leases, then %v, then %v", len(first), second, rest)
	}
}
