package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// etcdWatch is a stream of etcd's Watch service.
type etcdWatch struct {
	t *testing.T
	pb.Watch_WatchClient
}

func (s *securedNode) watchAs(ctx context.Context, t *testing.T) etcdWatch {
	stream, err := pb.NewWatchClient(s.conn).Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return etcdWatch{t, stream}
}

func (w etcdWatch) next() *pb.WatchResponse {
	w.t.Helper()
	r, err := w.Recv()
	if err != nil {
		w.t.Fatal(err)
	}
	return r
}

func (w etcdWatch) create(key string) *pb.WatchResponse { return w.createFrom(key, 0) }

func (w etcdWatch) createFrom(key string, start int64) *pb.WatchResponse {
	w.t.Helper()
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key), StartRevision: start}}
	if err := w.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
		w.t.Fatal(err)
	}
	return w.next()
}

func inKeyspace(ctx context.Context, name string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "almanac-keyspace", name)
}

func TestEachWatchOfAStreamIsAuthorized(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": {"read:default/a", "read:default/b"}})
	root, denied := showing(t, s.Node, s.secrets["root"]), rpctypes.ErrGRPCPermissionDenied.Error()
	w := s.watchAs(s.as("ann"), t)
	a, forbidden, b := w.create("a"), w.create("secret"), w.create("b")
	if a.Canceled || b.Canceled || !forbidden.Canceled || forbidden.CancelReason != denied {
		t.Fatalf("got %v, %v and %v", a, forbidden, b)
	}
	for _, name := range []string{"hr", "missing"} {
		if r := s.watchAs(inKeyspace(s.as("ann"), name), t).create("a"); r.CancelReason != denied {
			t.Errorf("a watch in the keyspace %s: %v", name, r)
		}
	}
	for _, err := range showing(t, s.Node, s.secrets["ann"]).KV.Watch(s.ctx, client.Prefix(nil), client.WatchOptions{}) {
		wantReason(t, "a watch of all keys", err, "permission_denied")
	}

	_, err := root.Access.AlterUser(s.ctx, &almanacv1.AlterUserRequest{Name: "ann", RemoveGrants: []string{"read:default/a"}})
	wantCode(t, "revoking a grant", err, codes.OK)
	for _, key := range []string{"secret", "a", "b"} {
		put(t, root, key, "new")
	}
	if ended, next := w.next(), w.next(); ended.WatchId != a.WatchId || ended.CancelReason != denied ||
		len(ended.Events) > 0 || next.WatchId != b.WatchId || len(next.Events) != 1 {
		t.Errorf("after the revocation: %v and %v", ended, next)
	}
	_, err = root.Access.DeleteUser(s.ctx, "ann")
	wantCode(t, "deleting the user", err, codes.OK)
	if r, err := w.Recv(); grpcstatus.Convert(err).Message() != rpctypes.ErrInvalidAuthToken.Error() {
		t.Errorf("after the user was deleted: %v, %v", r, err)
	}
}

func TestOnlyOwnersAndKeyspaceWritersUseALease(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{
		"ann": {"write:default/ann*"}, "bob": {"write:default/bob*"}, "all": {"write:default/*", "read:default/*"},
		"reader": {"read:default/*"},
	})
	leases, kv := pb.NewLeaseClient(s.conn), pb.NewKVClient(s.conn)
	_, err := leases.LeaseGrant(s.as("reader"), &pb.LeaseGrantRequest{TTL: 600})
	wantCode(t, "a grant without a write permission", err, codes.PermissionDenied)
	_, err = leases.LeaseGrant(s.as("ann"), &pb.LeaseGrantRequest{ID: 7, TTL: 600})
	wantCode(t, "ann's grant", err, codes.OK)
	for user, want := range map[string]codes.Code{"ann": codes.OK, "all": codes.OK, "bob": codes.PermissionDenied} {
		ctx := s.as(user)
		_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte(user), Lease: 7})
		wantCode(t, user+" attaches through etcd's API", err, want)
		native := &almanacv1.PutRequest{Key: []byte(user + "2"), Lease: 7}
		_, err = almanacv1.NewKVClient(s.conn).Put(ctx, native)
		wantCode(t, user+" attaches with a put", err, want)
		_, err = almanacv1.NewKVClient(s.conn).Txn(ctx, &almanacv1.TxnRequest{
			Then: []*almanacv1.Op{{Op: &almanacv1.Op_Put{Put: native}}},
		})
		wantCode(t, user+" attaches in a transaction", err, want)
		_, err = leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: 7})
		wantCode(t, user+" inspects", err, want)
		stream, err := leases.LeaseKeepAlive(ctx)
		if err != nil || stream.Send(&pb.LeaseKeepAliveRequest{ID: 7}) != nil {
			t.Fatal(err)
		}
		if r, err := stream.Recv(); err != nil || (r.TTL == 600) != (want == codes.OK) {
			t.Errorf("%s renews: %v, %v", user, r, err)
		}
		if list, err := leases.LeaseLeases(ctx, &pb.LeaseLeasesRequest{}); err != nil ||
			(len(list.Leases) == 1) != (want == codes.OK) {
			t.Errorf("%s lists %v, %v", user, list, err)
		}
	}
	_, err = leases.LeaseTimeToLive(s.as("ann"), &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
	wantCode(t, "listing keys without a read permission", err, codes.PermissionDenied)
	if r, err := leases.LeaseTimeToLive(s.as("all"), &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true}); err != nil ||
		len(r.Keys) != 4 {
		t.Errorf("the lease has %v, %v", r, err)
	}
	_, err = kv.Put(inKeyspace(s.as("root"), "hr"), &pb.PutRequest{Key: []byte("a"), Lease: 7})
	if rpctypes.Error(err) != rpctypes.ErrLeaseNotFound {
		t.Errorf("a put with the lease of another keyspace: %v", err)
	}
	_, err = leases.LeaseRevoke(s.as("bob"), &pb.LeaseRevokeRequest{ID: 7})
	wantCode(t, "bob revokes", err, codes.PermissionDenied)
	_, err = leases.LeaseRevoke(s.as("ann"), &pb.LeaseRevokeRequest{ID: 7})
	wantCode(t, "ann revokes, which would delete keys that she may not write", err, codes.PermissionDenied)
	_, err = kv.DeleteRange(s.as("all"), &pb.DeleteRangeRequest{Key: []byte("all"), RangeEnd: []byte("alm")})
	wantCode(t, "deleting those keys", err, codes.OK)
	_, err = leases.LeaseRevoke(s.as("ann"), &pb.LeaseRevokeRequest{ID: 7})
	wantCode(t, "ann revokes", err, codes.OK)
	if log := s.auditLog(t); !strings.Contains(log, "LeaseKeepAlive") || !strings.Contains(log, "KV/Put") {
		t.Errorf("the audit log lacks a denied call:\n%s", log)
	}
}

func TestWatchesEndWithTheirKeyspaceAndNode(t *testing.T) {
	t.Parallel()
	s := startSecured(t, nil)
	inHR, inDefault := s.watchAs(inKeyspace(s.as("root"), "hr"), t), s.watchAs(s.as("root"), t)
	started := inHR.create("a").Header.Revision
	inDefault.create("a")
	_, err := almanacv1.NewKeyspacesClient(s.conn).Delete(s.as("root"), &almanacv1.KeyspacesDeleteRequest{Name: "hr"})
	wantCode(t, "deleting the keyspace", err, codes.OK)
	if r := inHR.next(); !r.Canceled || !strings.Contains(r.CancelReason, "deleted") {
		t.Errorf("got %v", r)
	}
	// A client that has missed the deletion resumes in a new keyspace with the same name.
	_, err = almanacv1.NewKeyspacesClient(s.conn).Create(s.as("root"), &almanacv1.KeyspacesCreateRequest{Name: "hr"})
	wantCode(t, "creating the keyspace again", err, codes.OK)
	if inHR.createFrom("a", started+1); inHR.next().CompactRevision <= started {
		t.Error("the watch continues in the new keyspace")
	}
	stop(s.Node)
	// clientv3 reconnects after this error, but not after one of etcd's own.
	if _, err := inDefault.Recv(); grpcstatus.Code(err) != codes.Unavailable || strings.Contains(err.Error(), "etcdserver") {
		t.Errorf("a stopping node returns %v", err)
	}
}

// gRPC queues a message of any size at once, so the node must count it until it has been written.
func TestUnreadWatchKeepsItsMemoryUntilItsConnectionIsClosed(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.ClientTimeout = 2 * time.Second
	n := start(t, o)
	put(t, connect(t, n), "a", strings.Repeat("v", 1<<20))
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx := poll.Context(t, time.Minute)
	(&securedNode{conn: conn}).watchAs(ctx, t).createFrom("a", 1)
	poll.True(t, "the change to be counted", func() bool { return n.memory.changes.Used() > 1<<20 })
	if !conn.WaitForStateChange(ctx, connectivity.Ready) {
		t.Error("the connection is still open")
	}
	poll.True(t, "the memory to be released", func() bool { return n.memory.changes.Used() == 0 })
}

// After "too many requests", clientv3 would end its watches instead of trying another node.
func TestWatchStreamBeyondTheLimitMayRetry(t *testing.T) {
	t.Parallel()
	s := startSecured(t, nil)
	pool := s.memory.streams
	pool.Hold(int(pool.Limit()))
	_, err := s.watchAs(s.as("root"), t).Recv()
	if grpcstatus.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "--memory") {
		t.Errorf("got %v", err)
	}
}

// The only node restarts in the middle of a revision that takes several responses.
func TestClientWatchYieldsEachChangeOnceAcrossRestart(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.Listen = freeAddresses(t, 1)[0]
	n := start(t, o)
	c, ctx := connect(t, n), poll.Context(t, time.Minute)
	const keys = 40
	for i := range keys {
		put(t, c, fmt.Sprintf("k%02d", i), strings.Repeat("v", 300<<10))
	}
	started, received := false, 0
	options := client.WatchOptions{Prev: true, Progress: func(uint64) {
		if !started {
			started = true
			if _, err := c.KV.Delete(ctx, client.Prefix([]byte("k"))); err != nil {
				t.Fatal(err)
			}
		}
	}}
	for change, err := range c.KV.Watch(ctx, client.Prefix([]byte("k")), options) {
		if received == keys && err == nil && string(change.Key) == "k-last" && change.Prev == nil {
			return
		}
		if err != nil || string(change.Key) != fmt.Sprintf("k%02d", received) || !change.Deleted || change.Prev == nil {
			t.Fatalf("change %d is of the key %q, %v", received, change.Key, err)
		}
		if received++; received == 1 {
			stopping, cancel := context.WithTimeout(ctx, time.Second) // the stream is blocked
			markStopped(n)
			n.Stop(stopping)
			cancel()
			n = start(t, o)
			put(t, c, "k-last", "")
		}
	}
}

// A node with 128 MiB has room for 128 streams, and a connection may have 32 of each kind.
func TestWatchStreamsLeaveRoomForOtherStreams(t *testing.T) {
	t.Parallel()
	n, ctx := start(t, testOptions(t.TempDir())), poll.Context(t, time.Minute)
	put(t, connect(t, n), "a", "1")
	// open starts watches on a new connection until the node rejects one.
	open := func() (c *client.Client, watches int) {
		for c = connect(t, n); ; watches++ {
			stream, err := almanacv1.NewKVClient(c.Conn()).Watch(ctx, &almanacv1.WatchRequest{})
			if err == nil {
				_, err = stream.Recv()
			}
			if err != nil {
				return c, watches
			}
		}
	}
	for _, want := range []int{32, 32, 32, 0} {
		c, watches := open()
		if watches != want {
			t.Fatalf("a connection got %d watches, want %d", watches, want)
		}
		put(t, c, "a", "2")
	}
	streams := n.memory.streams
	streams.Hold(int(streams.Limit())) // as if subscribers had taken the rest
	defer streams.Put(int(streams.Limit()))
	leases := pb.NewLeaseClient(connect(t, n).Conn())
	_, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 1, TTL: 600})
	wantCode(t, "a grant", err, codes.OK)
	for _, want := range []codes.Code{codes.OK, codes.Unavailable} {
		stream, err := leases.LeaseKeepAlive(ctx)
		if err == nil {
			_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: 1}) // Recv reports the error
			_, err = stream.Recv()
		}
		wantCode(t, "a stream of renewals", err, want)
	}
}

func TestMetricsCountWatchesAndLeases(t *testing.T) {
	t.Parallel()
	n, ctx := start(t, testOptions(t.TempDir())), poll.Context(t, time.Minute)
	conn := connect(t, n).Conn()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	wantCode(t, "a stream", err, codes.OK)
	w := etcdWatch{t, stream}
	w.create("a")
	w.create("b")
	for _, ttl := range []int64{2, 600} {
		_, err = pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: ttl})
		wantCode(t, "a grant", err, codes.OK)
	}
	poll.Until(t, 10*time.Second, "the metrics", func(context.Context) string {
		got := ""
		for _, name := range []string{"watches", "watches_slow", "key_leases", "key_leases_expired_total"} {
			got += fmt.Sprint(shown(t, []*Node{n}, "almanac_"+name), " ")
		}
		if lag := shown(t, []*Node{n}, "almanac_watches_lag_seconds"); got != "2 0 1 1 " || lag <= 0 || lag > 2 {
			return fmt.Sprint(got, lag)
		}
		return ""
	})

	// Without memory, a stream that has watches continues, and a new one may try another node.
	n.memory.watches.Hold(int(n.memory.watches.Limit()))
	defer n.memory.watches.Put(int(n.memory.watches.Limit()))
	if r := w.create("c"); !r.Canceled || !strings.Contains(r.CancelReason, "memory") {
		t.Errorf("a further watch: %v", r)
	}
	stream, err = pb.NewWatchClient(conn).Watch(ctx)
	if err == nil {
		_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{}}})
		_, err = stream.Recv()
	}
	wantCode(t, "the first watch of a stream", err, codes.Unavailable)
}

// A follower may not have applied the compaction that its node has just reported as done.
func TestSerializableReadOnEachNodeFollowsItsCompaction(t *testing.T) {
	t.Parallel()
	nodes, c := chained(t)
	put(t, c, "a", "1")
	ctx := poll.Context(t, time.Minute)
	needed := func(d *base.RangeDescriptor) bool { return d.Range == base.SystemRange || d.Range == base.DefaultRange }
	leaderless := func(n *Node) bool {
		return slices.ContainsFunc(memberOf(n).store.Replicas(), func(v *replica.Visible) bool {
			return needed(v.Descriptor) && v.Leader == 0
		})
	}
	for i := range 30 {
		n := nodes[i%3]
		awaitLevel(t, n)
		kv := pb.NewKVClient(connect(t, n).Conn())
		var now *pb.RangeResponse
		poll.Until(t, 20*time.Second, "a compaction", func(ctx context.Context) (err error) {
			if now, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("a")}); err == nil {
				_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: now.Header.Revision})
			}
			return err
		})
		elections, wasLeaderless, began := countElections(nodes, needed), leaderless(n), time.Now()
		local, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("a"), Serializable: true})
		// K9 allows the old revision after this long a wait.
		waited, limit := time.Since(began), 3*time.Second
		if wasLeaderless || leaderless(n) || elections() > 0 {
			limit = 250 * time.Millisecond
		}
		if err != nil || local.Header.Revision < now.Header.Revision && waited < limit {
			t.Fatalf("%v after a compaction at %d: %v, %v", waited, now.Header.Revision, local, err)
		}
	}
}

// A range that no client has written has no recent revision of its own.
func TestWatchStartsAtTheRevisionOfAnyRead(t *testing.T) {
	t.Parallel()
	n, ctx := start(t, testOptions(t.TempDir())), poll.Context(t, time.Minute)
	c := connect(t, n)
	conn := c.Conn()
	_, err := c.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{Name: "new"})
	wantCode(t, "creating a keyspace", err, codes.OK)
	for _, name := range []string{"default", "new"} {
		ctx := inKeyspace(ctx, name)
		serializable, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("a"), Serializable: true})
		wantCode(t, "a serializable read", err, codes.OK)
		local, err := c.WithKeyspace(name).Range(ctx, client.Prefix(nil), client.RangeOptions{}, client.Local())
		wantCode(t, "a local read", err, codes.OK)
		_, err = c.WithKeyspace(name).Put(ctx, []byte("a"), nil)
		wantCode(t, "a put", err, codes.OK)
		for _, from := range []int64{serializable.Header.Revision, serializable.Header.Revision + 1, int64(local.Revision) + 1} {
			stream, err := pb.NewWatchClient(conn).Watch(ctx)
			wantCode(t, "a stream", err, codes.OK)
			w := etcdWatch{t, stream}
			if w.createFrom("a", from); from == 0 || len(w.next().Events) != 1 {
				t.Errorf("a watch of the keyspace %s from revision %d missed the put", name, from)
			}
		}
	}
}
