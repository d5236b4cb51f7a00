package etcd

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// fakeKeys is a keyspace with one replica: the real state machine on the in-memory engine, and
// a counter instead of the oracle.
type fakeKeys struct {
	mu      sync.Mutex
	eng     *memengine.Engine
	clock   base.Timestamp // last issued
	applied base.Timestamp // last commit
	horizon base.Timestamp

	onCall  func() // called first, if set
	err     error  // if set, every call returns it
	block   bool   // calls wait for their context
	commits int    // number of transactions that went through the log
	ranges  int    // number of calls of Range
	local   bool   // of the last Range
}

// step is the distance between issued timestamps, so that revisions have gaps.
const step = 7

func newFakeKeys() *fakeKeys {
	start := base.TimestampAt(1_763_683_200_000)
	return &fakeKeys{eng: memengine.New(memengine.Options{}), clock: start, applied: start}
}

func (f *fakeKeys) enter(ctx context.Context) error {
	if f.onCall != nil {
		f.onCall()
	}
	if f.block {
		<-ctx.Done()
		return ctx.Err()
	}
	return f.err
}

func (f *fakeKeys) issue() base.Timestamp {
	f.clock += step
	return f.clock
}

func (f *fakeKeys) Range(
	ctx context.Context, reads []mvcc.Op, at base.Timestamp, local bool,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	if err := f.enter(ctx); err != nil {
		return nil, 0, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ranges, f.local = f.ranges+1, local
	switch {
	case at == 0 && local:
		at = f.applied
	case at == 0:
		at = f.issue()
	}
	if len(reads) == 0 {
		return nil, 0, fault.New(fault.Invalid, "there is nothing to read")
	}
	results := make([]mvcc.RangeResult, len(reads))
	for i, read := range reads {
		if read.Range.At == 0 {
			read.Range.At = at
		}
		if err := mvcc.CheckAt(read.Range.At, f.horizon, f.clock); err != nil {
			return nil, 0, err
		}
		var err error
		if results[i], err = mvcc.Range(f.eng, read.Span, read.Range, nil); err != nil {
			return nil, 0, err
		}
	}
	return results, at, nil
}

func (f *fakeKeys) Txn(
	ctx context.Context, _ base.RequestAttempt, txn *mvcc.Txn,
) (*mvcc.TxnResult, base.Timestamp, error) {
	if err := f.enter(ctx); err != nil {
		return nil, 0, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.commits++
	stamp := f.issue()
	batch := f.eng.NewBatch(true)
	defer batch.Close()
	result, _, err := mvcc.Apply(batch, txn, mvcc.Commit{Leases: &lease.Range{View: batch},
		At: stamp, GCThreshold: f.horizon, Respond: true})
	if err != nil {
		return nil, 0, err
	}
	if err := batch.Commit(false); err != nil {
		return nil, 0, err
	}
	f.applied = stamp
	return result, stamp, nil
}

func (f *fakeKeys) KeyspaceSince(_ context.Context, name string) (base.KeyspaceID, base.Timestamp, error) {
	if name == "other" || name == "bücher 100%" {
		return 300, 0, nil
	}
	return 0, 0, fault.New(fault.NotFound, "keyspace %q does not exist", name).WithRemedy("create it")
}

func (f *fakeKeys) Compact(ctx context.Context, _ base.KeyspaceID, at base.Timestamp) (base.Timestamp, error) {
	if err := f.enter(ctx); err != nil {
		return 0, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := mvcc.CheckAt(at, f.horizon+1, f.clock); err != nil {
		return 0, err
	}
	f.horizon = at
	return f.issue(), nil
}

// fakeAccess has its records in memory, and tells them to a guard at once.
type fakeAccess struct {
	guard *auth.Authorizer

	mu   sync.Mutex
	book *rbac.Snapshot
}

func newFakeAccess() *fakeAccess {
	now := func() int64 { return 1000 }
	return &fakeAccess{
		guard: auth.New(auth.Options{Mono: func() clock.Mono { return 1 }, OracleMS: now, Validity: time.Minute}),
		book:  rbac.NewSnapshot(rbac.Rules{Secrets: make([]rbac.Secret, 1)}, nil, nil, nil),
	}
}

func (f *fakeAccess) Access(context.Context) (*rbac.Snapshot, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.book, nil
}

func (f *fakeAccess) ChangeAccess(
	_ context.Context, change func(*rbac.Snapshot, *wire.ChangeAccess) error,
) (string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	to := &wire.ChangeAccess{Rules: f.book.Rules}
	to.Rules.Changes++
	if err := change(f.book, to); err != nil {
		return "", err
	}
	after, err := to.ApplyTo(f.book)
	if err != nil {
		return "", err
	}
	f.book = after
	f.guard.Install(after, 1)
	return "", nil
}

func (f *fakeAccess) HashPassword(_ context.Context, password string) ([]byte, error) {
	return bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
}

func (f *fakeAccess) LogInForAnHour(ctx context.Context, user, password string) (string, error) {
	if user == "blocked" {
		return "", fault.New(fault.RateLimited, "logins are temporarily blocked")
	}
	b, _ := f.Access(ctx)
	if u := b.Users[user]; u == nil || bcrypt.CompareHashAndPassword(u.Password, []byte(password)) != nil {
		return "", fault.New(fault.Unauthenticated, "wrong")
	}
	return auth.Sign(b, user, "id", 1000, time.Hour)
}

// fakeNode is node 3 of three.
type fakeNode struct {
	status       Status
	err          error
	linearizable bool
}

func (n *fakeNode) ClusterID() base.ClusterID {
	return base.ClusterID{1, 2, 3, 4, 5, 6, 7, 8, 9}
}
func (n *fakeNode) NodeID() base.NodeID                    { return 3 }
func (n *fakeNode) Term() uint64                           { return 12 }
func (n *fakeNode) Status(context.Context) (Status, error) { return n.status, n.err }

func (n *fakeNode) Members(_ context.Context, linearizable bool) ([]base.NodeDescriptor, error) {
	n.linearizable = linearizable
	return []base.NodeDescriptor{
		{Node: 1, Address: "10.0.0.1:7001", Peer: "10.0.0.1:7002"},
		{Node: 3, Address: "10.0.0.3:7001", Peer: "10.0.0.3:7002"},
		{Node: 4},
	}, n.err
}

// rig is a server, and a client of etcd that uses it.
type rig struct {
	*testing.T
	keys *fakeKeys
	node *fakeNode
	cli  *clientv3.Client
	conn *grpc.ClientConn
	dial []grpc.DialOption
}

func newRig(t *testing.T) *rig { return newRigWith(t, Options{}) }

func newRigWith(t *testing.T, o Options) *rig {
	t.Helper()
	keys := newFakeKeys()
	r := newRigOn(t, keys, o)
	r.keys = keys
	return r
}

// newRigOn returns a rig whose server uses other keys than the fake ones.
func newRigOn(t *testing.T, keys Keys, o Options) *rig {
	t.Helper()
	r := &rig{T: t, node: &fakeNode{status: Status{
		Version: "0.1.0", Leader: 3, Commit: base.LogMark{Index: 99, Term: 12}, Applied: 98,
		Revision: 77, Bytes: 4096, Live: 1024, Quota: 1 << 30,
	}}}
	lis := bufconn.Listen(1 << 20)
	server := grpc.NewServer(grpc.MaxRecvMsgSize(MaxReceiveBytes))
	services := New(keys, r.node, o)
	services.Register(server)
	go func() { _ = server.Serve(lis) }()
	r.dial = []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return lis.DialContext(ctx) }),
	}
	var err error
	if r.cli, err = clientv3.New(clientv3.Config{
		Endpoints: []string{"passthrough:///almanac"}, DialOptions: r.dial,
	}); err != nil {
		t.Fatal(err)
	}
	if r.conn, err = grpc.NewClient("passthrough:///almanac", r.dial...); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		services.Stop()
		_ = r.cli.Close()
		_ = r.conn.Close()
		server.Stop()
	})
	return r
}

func (r *rig) ctx() context.Context {
	ctx, cancel := context.WithTimeout(r.Context(), 20*time.Second)
	r.Cleanup(cancel)
	return ctx
}

func (r *rig) put(key, value string) int64 {
	r.Helper()
	resp, err := r.cli.Put(r.ctx(), key, value)
	if err != nil {
		r.Fatal(err)
	}
	return resp.Header.Revision
}

func (r *rig) get(key string, opts ...clientv3.OpOption) *clientv3.GetResponse {
	r.Helper()
	resp, err := r.cli.Get(r.ctx(), key, opts...)
	if err != nil {
		r.Fatal(err)
	}
	return resp
}

func (*fakeKeys) EnsureRequestID(context.Context, *base.RequestID) error { return nil }

func (*fakeKeys) ResolveRevision(_ context.Context, n base.Timestamp, _ base.Span) (base.Timestamp, error) {
	return n, nil
}
