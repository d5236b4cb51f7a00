package grpcapi

import (
	"bytes"
	"context"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/route/upgrade"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// routes is a Router made of functions. The server must not call those that a test does not
// set.
type routes struct {
	Keys
	read      func(context.Context, wire.ReadRequest) (wire.ReadReply, error)
	scan      func([]mvcc.Op, base.Timestamp, bool) ([]mvcc.RangeResult, base.Timestamp, error)
	txn       func(context.Context, *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error)
	update    func(*mvcc.Update, []timeline.Item) (base.Timestamp, error)
	stamp     func() (base.Timestamp, error)
	topics    []catalogue.Topic
	create    func(wire.CreateTopic) (*wire.PlacementReply, error)
	publish   func(string, []timeline.NewEvent) ([]events.Published, error)
	ack       func(context.Context, []timeline.SettleBatch) ([]timeline.Outcome, error)
	subscribe func(topic, group string, start timeline.StartRule) (subscriber.Subscription, error)
	acts      []events.Op // of the last transaction
	ranges    []base.RangeDescriptor
	reports   []wire.NodeReport
	operators []wire.Operator
	settings  []allocator.Setting
	problems  []wire.Problem
	book      *rbac.Snapshot         // who may do what; nil: no records
	split     *wire.Split            // the last one that was asked for
	asked     *wire.PlacementRequest // the last request to placement
	broken    error                  // error of all calls to the catalogue and placement
	tried     atomic.Value           // the base.Try of the last transaction
	begins    bool                   // reads and transactions can be begun without waiting
}

func (r *routes) BeginRead(
	ctx context.Context, timeout time.Duration, req wire.ReadRequest, done func(wire.ReadReply, error),
) bool {
	if r.begins {
		go func() {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			done(r.read(ctx, req))
		}()
	}
	return r.begins
}

func (r *routes) BeginPublish(
	_ context.Context, _ time.Duration, b events.Batch, done func([]events.Published, error),
) bool {
	if r.begins {
		done(r.publish(b.Topic, b.Events))
	}
	return r.begins
}

func (r *routes) BeginTxn(
	ctx context.Context, _ time.Duration, by base.RequestAttempt, txn *mvcc.Txn,
	done func(*mvcc.TxnResult, base.Timestamp, error),
) bool {
	if r.begins {
		r.tried.Store(by)
		done(r.txn(ctx, txn))
	}
	return r.begins
}

func (r *routes) Read(ctx context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
	return r.read(ctx, req)
}

// Scan finds one key in each of some pieces.
func (r *routes) Scan(
	ctx context.Context, span base.Span, o mvcc.RangeOptions, found func(base.Timestamp, []mvcc.KeyValue) error,
) error {
	err := found(9, nil)
	for i := 0; i < 3 && err == nil; i++ {
		err = found(9, []mvcc.KeyValue{{Key: span.Start, ModRevision: base.Timestamp(o.Bytes)}})
	}
	if err == nil {
		err = r.broken
	}
	return err
}

func (r *routes) Range(
	_ context.Context, ops []mvcc.Op, at base.Timestamp, local bool,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	return r.scan(ops, at, local)
}

func (r *routes) Txn(
	ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn,
) (*mvcc.TxnResult, base.Timestamp, error) {
	r.tried.Store(by)
	return r.txn(ctx, txn)
}

func (r *routes) Commit(
	_ context.Context, _ base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (base.Timestamp, error) {
	return r.update(u, items)
}

func (r *routes) FreshTimestamp(context.Context) (base.Timestamp, error) { return r.stamp() }

func (r *routes) Topic(_ context.Context, name string) (catalogue.Topic, error) {
	for _, t := range r.topics {
		if t.Name == name {
			return t, nil
		}
	}
	return catalogue.Topic{}, catalogue.UnknownTopic(name)
}

func (r *routes) TopicsWithGroup(context.Context, string) ([]catalogue.Topic, error) { return nil, nil }

func (r *routes) Topics(context.Context) ([]catalogue.Topic, error) { return r.topics, r.broken }

func (r *routes) CreateTopic(_ context.Context, req wire.CreateTopic) (*wire.PlacementReply, error) {
	return r.create(req)
}

func (r *routes) AlterTopic(ctx context.Context, req wire.AlterTopic) (catalogue.Topic, error) {
	return r.Topic(ctx, req.Name)
}

func (r *routes) DeleteTopic(ctx context.Context, name string) error {
	_, err := r.Topic(ctx, name)
	return err
}

func (r *routes) Publish(_ context.Context, b events.Batch) ([]events.Published, error) {
	return r.publish(b.Topic, b.Events)
}

func (r *routes) Settle(ctx context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error) {
	return r.ack(ctx, batches)
}

// WithTxnItems puts everything into partition 7.
func (r *routes) WithTxnItems(
	_ context.Context, _ base.RequestID, eventItems []events.Op, commit func([]timeline.Item) error,
) error {
	var items []timeline.Item
	for _, a := range eventItems {
		for range a.Len() {
			items = append(items, timeline.Item{Partition: base.PartitionID{Partition: 7}})
		}
	}
	r.acts = eventItems
	return commit(items)
}

func (*routes) Extend(context.Context, *wire.Extend) ([]timeline.Outcome, error) {
	return nil, fault.New(fault.Unimplemented, "only real nodes extend deadlines")
}

// RangeOf puts two partitions into each range.
func (r *routes) RangeOf(_ context.Context, p base.PartitionID) (base.RangeID, error) {
	return base.RangeID(10 + p.Partition/2), nil
}

func (r *routes) Subscribe(
	_ context.Context, topic, group string, as events.NewGroup, _ subscription.Identity,
) (subscriber.Subscription, error) {
	return r.subscribe(topic, group, as.Start.Rule)
}

func (r *routes) Ranges(_ context.Context, in base.Span, limit int64) (list []base.RangeDescriptor, err error) {
	byKey := func(a, b base.RangeDescriptor) int { return bytes.Compare(a.Span.End, b.Span.End) }
	for _, d := range slices.SortedFunc(slices.Values(r.ranges), byKey) {
		if in.ContainsKey(catalogue.RangeKey(d.Span)) && (limit == 0 || len(list) < int(limit)) {
			list = append(list, d)
		}
	}
	return list, r.broken
}

func (r *routes) RangeAt(_ context.Context, key []byte) (base.RangeDescriptor, error) {
	for _, d := range r.ranges {
		if d.Span.ContainsKey(key) {
			return d, r.broken
		}
	}
	return base.RangeDescriptor{}, r.broken
}

func (r *routes) Successors(context.Context) (map[base.KeyspaceID]base.KeyspaceID, error) {
	return nil, r.broken
}

func (r *routes) Access(context.Context) (*rbac.Snapshot, error) {
	if r.book == nil {
		return rbac.NewSnapshot(rbac.Rules{}, nil, nil, nil), r.broken
	}
	return r.book, r.broken
}

func (r *routes) Keyspaces(context.Context) ([]catalogue.Keyspace, error) {
	return []catalogue.Keyspace{
		{ID: base.SystemKeyspace, Name: "system"}, {ID: base.DefaultKeyspace, Name: "default"},
		{ID: 300, Name: "other", Protocol: base.ProtocolRaft, Replicas: 1, SplitBytes: 8 << 20},
	}, r.broken
}

func (r *routes) KeyspaceName(id base.KeyspaceID) string {
	return map[base.KeyspaceID]string{base.DefaultKeyspace: "default"}[id]
}

func (r *routes) KnownTopic(id base.TopicID) (t catalogue.Topic) {
	for i := range r.topics {
		if r.topics[i].ID == id {
			t = r.topics[i]
		}
	}
	return t
}

func (r *routes) KnownKeyspace(name string) (base.KeyspaceID, bool) {
	return base.DefaultKeyspace, name == "" || name == "default"
}

func (r *routes) KeyspaceSince(ctx context.Context, name string) (base.KeyspaceID, base.Timestamp, error) {
	id, err := r.Keyspace(ctx, name)
	return id, 0, err
}

func (r *routes) Keyspace(_ context.Context, name string) (base.KeyspaceID, error) {
	if id, ok := r.KnownKeyspace(name); ok {
		return id, nil
	}
	if name == "other" {
		return 300, nil
	}
	return 0, catalogue.UnknownKeyspace(name)
}

func (r *routes) CallPlacement(_ context.Context, req *wire.PlacementRequest) (*wire.PlacementReply, error) {
	r.asked = req
	switch {
	case req.CreateKeyspace != nil:
		return &wire.PlacementReply{Created: true}, r.broken
	case req.AlterKeyspace != nil:
		return &wire.PlacementReply{Keyspace: &catalogue.Keyspace{ID: 300}}, r.broken
	}
	if req.Split != nil {
		r.split = req.Split
		return &wire.PlacementReply{Halves: [2]base.RangeID{2, 30}}, r.broken
	}
	if req.Survey {
		return &wire.PlacementReply{Survey: r.view().Survey(req.Of, 1000)}, r.broken
	}
	if req.Chains {
		list, next := r.view().Pass(1000).ChainStates(req.Of)
		return &wire.PlacementReply{Chains: list, Next: next}, r.broken
	}
	if req.ChainOrder != nil {
		_, loses, err := r.view().Pass(1000).Order(req.ChainOrder)
		return &wire.PlacementReply{Loses: loses}, err
	}
	if req.Chain != 0 {
		c, err := r.view().Pass(1000).ChainState(req.Chain)
		return &wire.PlacementReply{Chains: []allocator.ChainState{c}}, err
	}
	return &wire.PlacementReply{
		Reports: r.reports, Operators: r.operators, Settings: r.settings, Problems: r.problems,
	}, r.broken
}

func (r *routes) SplitAt(_ context.Context, keys [][]byte) error {
	for _, key := range keys {
		r.split = &wire.Split{Key: key}
	}
	return r.broken
}

// view is what placement would know.
func (r *routes) view() *allocator.View {
	v := allocator.NewView(0, 100)
	for i := range r.ranges {
		_ = v.Catalogue.Put(catalogue.RangeKey(r.ranges[i].Span), catalogue.RangeTable.Encode(&r.ranges[i]))
	}
	for i := range r.reports {
		n := &r.reports[i]
		_ = v.Catalogue.Put(catalogue.NodeKey(n.Node.Node),
			catalogue.NodeTable.Encode(&catalogue.Node{NodeDescriptor: n.Node}))
		if is := v.Report(n.Node.Node, true, n.Heartbeat.Replicas, nil); n.Alive {
			is.LastHeard = 1000
		}
	}
	return v
}

// with answers every service's requests by r.
func with(r *routes, o Options) Options {
	o.Backups, o.Upgrades = noBackups{}, finalized{}
	o.Keys, o.Events, o.Catalogue = r, r, r
	return o
}

// node is a Node.
type node struct{ oracle base.NodeID }

func (node) Status() diagnosis.NodeStatus {
	return diagnosis.NodeStatus{ID: 1, Version: "v1", Uptime: 3 * time.Second, RSSBytes: 7}
}

func (node) ClientAddress(n base.NodeID) string {
	if n == 2 {
		return "two:7400"
	}
	return ""
}

func (n node) OracleNode() base.NodeID { return n.oracle }

func (node) OracleTime() int64 { return 5000 }

func (node) Stats(context.Context, base.NodeID) (*wire.Stats, error) { return &wire.Stats{}, nil }

func (node) GroupHour(context.Context, base.NodeID, *wire.GroupHourRequest) (*wire.GroupHour, error) {
	return &wire.GroupHour{}, nil
}

func (node) Problems(context.Context, base.NodeID) ([]string, error) { return nil, nil }

func (node) Locks(context.Context, base.NodeID, *wire.LocksRequest) (*wire.Locks, error) {
	return &wire.Locks{}, nil
}

func (node) Verify(context.Context, base.NodeID, uint64) (wire.Verification, error) {
	return wire.Verification{Done: true}, nil
}

func (node) Parts(context.Context, base.NodeID, *wire.PartsRequest) (*wire.Parts, error) {
	return &wire.Parts{}, nil
}

var testCluster = base.ClusterID{0xab, 0xcd}

// registrar is the server under test.
type registrar interface{ Register(grpc.ServiceRegistrar) }

// dial serves s in memory and returns a connection to it.
func dial(t *testing.T, s registrar, o ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	listener := bufconn.Listen(1 << 20)
	server := grpc.NewServer(grpc.MaxRecvMsgSize(64 << 20))
	s.Register(server)
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = server.Serve(listener)
	}()
	conn, err := grpc.NewClient("passthrough:///memory",
		append(o, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
				return listener.DialContext(ctx)
			}))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		server.Stop()
		<-served
	})
	return conn
}

func serve(t *testing.T, r *routes, l Limits) *grpc.ClientConn {
	return dial(t, New(with(r, Options{Cluster: testCluster, Node: node{oracle: 1}, Limits: l})))
}

// testContext limits a test that hangs.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	t.Cleanup(cancel)
	return ctx
}

// detail returns the detail of a failed call.
func detail(t *testing.T, err error) *almanacv1.ErrorDetail {
	t.Helper()
	for _, d := range status.Convert(err).Details() {
		if d, ok := d.(*almanacv1.ErrorDetail); ok {
			return d
		}
	}
	t.Fatalf("error %v carries no detail", err)
	return nil
}

func wantReason(t *testing.T, err error, want fault.Kind) {
	t.Helper()
	if err == nil {
		t.Fatalf("no error, want %s", want)
	}
	if got := detail(t, err).Reason; got != want.String() {
		t.Fatalf("reason %q (%v), want %q", got, err, want)
	}
}

// fakeSubscription is a Subscription that returns the deliveries that a test feeds it, as far as
// credits allow.
type fakeSubscription struct {
	topic   catalogue.Topic
	feed    chan wire.Delivery
	failure chan error
	closed  chan struct{}

	mu     sync.Mutex
	credit int
	most   int // highest number of credits so far
	taken  int
	silent bool // the client does not tell what it takes
	more   chan struct{}
}

func newSubscription(partitions uint32) *fakeSubscription {
	return &fakeSubscription{
		topic: catalogue.Topic{ID: 5, Name: "orders", Partitions: partitions},
		feed:  make(chan wire.Delivery, 1000), failure: make(chan error, 1),
		closed: make(chan struct{}), more: make(chan struct{}, 1),
	}
}

func (s *fakeSubscription) Topic() catalogue.Topic { return s.topic }
func (s *fakeSubscription) Group() catalogue.Group {
	return catalogue.Group{ID: 9, Name: "g", Policy: timeline.Policy{}.WithDefaults()}
}
func (s *fakeSubscription) Close() { close(s.closed) } // twice panics

func (s *fakeSubscription) AssumeTaken() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.silent = true
}

func (s *fakeSubscription) Pause() wire.Pause { return wire.NotPaused }

func (s *fakeSubscription) Detach() {
	s.Close()
}

func (s *fakeSubscription) Ping(bool) (bool, error) { return true, nil }

func (s *fakeSubscription) Limited() bool { return false }

func (s *fakeSubscription) Withdraw(int) int { return 0 }

func (s *fakeSubscription) Member() wire.Member { return wire.Member{ID: 1} }

func (s *fakeSubscription) Extend(_ context.Context, claims []wire.Claim) ([]timeline.Outcome, error) {
	return make([]timeline.Outcome, len(claims)), nil
}

func (s *fakeSubscription) Taken(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.taken += n
}

func (s *fakeSubscription) Grant(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.credit += n
	s.most = max(s.most, s.credit)
	select {
	case s.more <- struct{}{}:
	default:
	}
}

func (r *routes) Poll(
	ctx context.Context, from []subscriber.Subscription, p subscription.Poll,
) ([]subscription.Polled, func()) {
	results := make([]subscription.Polled, len(from))
	for i, s := range from {
		results[i].Deliveries, results[i].Err = s.(*fakeSubscription).poll(ctx, p)
	}
	return results, func() {}
}

func (s *fakeSubscription) poll(ctx context.Context, p subscription.Poll) (batch []wire.Delivery, err error) {
	for wait := time.After(p.Wait); len(batch) < p.Events && (len(batch) == 0 || len(s.feed) > 0); {
		select {
		case <-ctx.Done():
			return nil, fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
		case <-s.closed:
			return nil, fault.New(fault.Cancelled, "the subscription was closed")
		case err := <-s.failure:
			return nil, err
		case <-wait:
			return batch, nil
		case d := <-s.feed:
			batch = append(batch, d)
			s.Taken(1)
		}
	}
	return batch, nil
}

func (s *fakeSubscription) Next(ctx context.Context) ([]wire.Delivery, error) {
	for {
		s.mu.Lock()
		feed := s.feed
		if s.credit == 0 {
			feed = nil
		}
		s.mu.Unlock()
		select {
		case <-ctx.Done():
			return nil, fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
		case err := <-s.failure:
			return nil, err
		case <-s.more:
		case d := <-feed:
			s.mu.Lock()
			s.credit--
			s.mu.Unlock()
			return []wire.Delivery{d}, nil
		}
	}
}

// finalized stands for a cluster that has never been upgraded.
type finalized struct{ Upgrades }

func (finalized) State(context.Context) (upgrade.State, error) {
	return upgrade.State{Stage: upgrade.Finalized}, nil
}

func (finalized) Delay(context.Context) (allocator.Setting, error) {
	return allocator.Setting{Name: upgrade.DelaySetting}, nil
}

// noBackups stands for a cluster that has never been backed up.
type noBackups struct{ Backups }

func (noBackups) AwaitsRestore(context.Context) bool { return false }

func (noBackups) LastSuccess(context.Context) (base.Timestamp, error) { return 0, nil }

func (*routes) ResolveRevision(_ context.Context, n base.Timestamp, _ base.Span) (base.Timestamp, error) {
	return n, nil
}
