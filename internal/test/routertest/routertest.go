// Package routertest runs a two-node cluster in one process, for testing code that uses a router.
// The default keyspace is split into several ranges. Each range has one replica, and the replicas
// alternate between the nodes. Placement does not run.
//
// With the flag -protocol chain, the ranges of that keyspace use chain replication.
package routertest

import (
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/route/leases"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/chain"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var protocol = tier.ProtocolFlag("raft", "the replication protocol of the default keyspace: raft or chain")

// Cluster is a cluster of two in-process nodes.
type Cluster struct {
	Routers [2]*router.Router
	Txns    [2]*txn.Transactions
	Watches [2]*watch.Hub
	Leases  [2]*leases.Leases
	Ranges  []base.RangeDescriptor // the ranges of the default keyspace, in key order
	Topic   base.RangeDescriptor   // the range of topic 1, which has 4 partitions

	// Recovered receives the outcome of each recovery of a transaction that held its locks for too
	// long. An outcome is dropped if no goroutine is receiving.
	Recovered chan observe.Recovery

	stores [2]*store.Store
	states [2]*memengine.Engine
	peers  [2]*rpc.Peers
	delay  atomic.Pointer[delay]
	logs   [2]sync.RWMutex // log commits take the read lock, so HoldLog can block them
}

// delay holds back selected messages between the nodes.
type delay struct {
	holds    func(*wire.Call) bool
	released chan struct{}
}

// Delay holds back the calls between the nodes for which holds returns true, until release is
// called.
func (c *Cluster) Delay(holds func(*wire.Call) bool) (release func()) {
	d := &delay{holds, make(chan struct{})}
	c.delay.Store(d)
	return sync.OnceFunc(func() {
		c.delay.Store(nil)
		close(d.released)
	})
}

// HoldLog blocks all writes to a node's log until release is called, so its ranges commit nothing
// new. node is 0 or 1.
func (c *Cluster) HoldLog(node int) (release func()) {
	c.logs[node].Lock()
	return sync.OnceFunc(c.logs[node].Unlock)
}

// heldLog is a log engine whose commits HoldLog can block.
type heldLog struct {
	engine.KV
	hold *sync.RWMutex
}

// NewBatch implements engine.KV.
func (l heldLog) NewBatch(indexed bool) engine.Batch {
	return heldBatch{l.KV.NewBatch(indexed), l.hold}
}

type heldBatch struct {
	engine.Batch
	hold *sync.RWMutex
}

// Commit implements engine.Batch.
func (b heldBatch) Commit(sync bool) error {
	b.hold.RLock()
	defer b.hold.RUnlock()
	return b.Batch.Commit(sync)
}

// New starts a cluster whose default keyspace is split at splitKeys, which must be ascending.
func New(t testing.TB, splitKeys ...string) *Cluster {
	t.Helper()
	c := &Cluster{Recovered: make(chan observe.Recovery)}
	system := catalogue.NewRange(base.SystemRange, keys.KeyspaceSpan(base.SystemKeyspace), base.SystemKeyspace, 0,
		[]base.NodeID{1})
	rest := keys.KeyspaceSpan(base.DefaultKeyspace)
	for i := range len(splitKeys) + 1 {
		span := rest
		if i < len(splitKeys) {
			span.End = keys.User(base.DefaultKeyspace, []byte(splitKeys[i]))
		}
		rest.Start = span.End
		c.Ranges = append(c.Ranges, catalogue.NewRange(base.DefaultRange+base.RangeID(i), span, base.DefaultKeyspace, 0,
			[]base.NodeID{base.NodeID(1 + i%2)}))
	}
	keyspace := catalogue.Keyspace{ID: base.DefaultKeyspace, Name: "default", Protocol: base.ProtocolRaft}
	if *protocol == base.ProtocolChain.String() {
		keyspace.Protocol = base.ProtocolChain
		c.Ranges = allocator.Replicating(base.ProtocolChain, c.Ranges)
	}
	for i := range c.stores {
		c.start(t, base.NodeID(i+1), system)
	}
	c.Topic = catalogue.NewRange(base.DefaultRange+1000, keys.PartitionSpan(1, 0, 4), 0, 1, []base.NodeID{2})
	all := append([]base.RangeDescriptor{c.Topic}, c.Ranges...)
	for _, d := range append([]base.RangeDescriptor{system}, all...) {
		if err := c.stores[d.Replicas[0].Node-1].CreateReplica(d, base.MaxTimestamp); err != nil {
			t.Fatal(err)
		}
	}
	put := func(key, value []byte) mvcc.Op {
		return mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key), Value: value}
	}
	records := &mvcc.Txn{
		Then: []mvcc.Op{put(catalogue.KeyspaceKey("default"), catalogue.KeyspaceTable.Encode(&keyspace))},
	}
	for i := range all {
		records.Then = append(records.Then, put(catalogue.RangeKey(all[i].Span), catalogue.RangeTable.Encode(&all[i])))
	}
	if _, _, err := c.Routers[0].Txn(t.Context(), base.RequestAttempt{}, records); err != nil {
		t.Fatal(err)
	}
	c.grantLeases()
	return c
}

// grantLeases gives the nodes of chain replicas a lease, as placement would, so that they can serve
// reads locally.
func (c *Cluster) grantLeases() {
	for i := range c.Ranges {
		s := c.stores[c.Ranges[i].Replicas[0].Node-1]
		for c.Ranges[i].Protocol == base.ProtocolChain && !s.Replica(c.Ranges[i].Range).Place.Active {
			<-s.Changes().Urgent // also signalled when a replica becomes active in its chain
		}
		now := s.Clock().Mono()
		s.Learn(store.Cluster{Lease: &store.Lease{Sent: now, Until: now.Add(time.Hour)}})
	}
}

// start starts a node, which holds no replica yet.
func (c *Cluster) start(t testing.TB, id base.NodeID, system base.RangeDescriptor) {
	logs, err := logstore.Open(heldLog{memengine.New(memengine.Options{WAL: true}), &c.logs[id-1]})
	if err != nil {
		t.Fatal(err)
	}
	now, net := clock.NewSystem(), &link{cluster: c, from: id}
	peers := rpc.New(rpc.Options{Node: id, Clock: now, Transport: net})
	c.states[id-1] = memengine.New(memengine.Options{})
	s, err := store.Open(store.Options{
		Machines: store.Machines{
			base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
				return raft.New(raft.Options{Start: s})
			},
			base.ProtocolChain: func(s replication.Start) (replica.Machine, error) {
				return chain.New(chain.Options{Start: s})
			},
		},
		Node:        id,
		Clock:       now,
		Tick:        20 * time.Millisecond,
		Peers:       peers,
		Log:         logs,
		Engine:      c.states[id-1],
		Transport:   net,
		Logger:      slog.New(slog.DiscardHandler),
		Fatal:       func(err error) { t.Errorf("node %d reported a fatal error: %v", id, err) },
		SystemNodes: func() []base.NodeID { return []base.NodeID{1} },
		Recover:     func(h *base.Holder) { c.Txns[id-1].Recover(h) },
		ReleaseKeys: func(lease []byte) { c.Txns[id-1].ReleaseKeys(lease) },
		Decide:      func(r base.RangeID) { c.Txns[id-1].Decide(r) },
	})
	if err != nil {
		t.Fatal(err)
	}
	c.peers[id-1], c.stores[id-1] = peers, s
	c.Routers[id-1] = router.New(router.Options{Store: s, Peers: peers, System: func() base.RangeDescriptor {
		return system
	}})
	c.Txns[id-1] = txn.New(txn.Options{Router: c.Routers[id-1], Store: s, Peers: peers, Number: rand.Uint64,
		Observe: observe.Join(observe.Listener{
			Recovered: func(r observe.Recovery) {
				select {
				case c.Recovered <- r:
				default:
				}
			},
		})})
	c.Watches[id-1] = watch.New(watch.Options{Router: c.Routers[id-1], Store: s})
	c.Leases[id-1] = leases.New(c.Routers[id-1], rand.Uint64)
	s.Learn(store.Cluster{Level: command.Level}) // in a real cluster, placement announces the level
	peers.Start()
	s.Start()
	t.Cleanup(func() {
		c.Routers[id-1].EndWithin(0)
		peers.Close()
		if err := s.Close(); err != nil {
			t.Error(err)
		}
		net.close()
	})
}

// RouterWithTimeout returns an additional router on the first node, with the given timeout.
func (c *Cluster) RouterWithTimeout(timeout time.Duration) *router.Router {
	system := *c.stores[0].Replica(base.SystemRange).Descriptor
	return router.New(router.Options{Store: c.stores[0], Peers: c.peers[0], System: func() base.RangeDescriptor {
		return system
	}, Timeout: timeout})
}

// Store returns the store of a node, which is 0 or 1.
func (c *Cluster) Store(node int) *store.Store { return c.stores[node] }

// WriteAt stores the result of one operation on a key at a past timestamp, bypassing the log. It
// imitates the data of old releases, whose timestamps were not aligned.
func (c *Cluster) WriteAt(t testing.TB, at base.Timestamp, op mvcc.Op) {
	t.Helper()
	i := slices.IndexFunc(c.Ranges, func(d base.RangeDescriptor) bool { return d.Span.Contains(op.Span) })
	batch := c.states[c.Ranges[i].Replicas[0].Node-1].NewBatch(true)
	defer batch.Close()
	_, _, err := mvcc.Apply(batch, mvcc.OneOp(op), mvcc.Commit{At: at})
	if err == nil {
		err = batch.Commit(false)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// Backups returns a backup coordinator that runs on the first node.
func (c *Cluster) Backups() *backups.Backups {
	return backups.New(backups.Options{
		Router: c.Routers[0], Store: c.stores[0], Peers: c.peers[0], Number: rand.Uint64,
	})
}

// link is an in-process transport that delivers the messages of one node.
type link struct {
	cluster *Cluster
	from    base.NodeID
	work    sync.WaitGroup
	mu      sync.Mutex // guards closed
	closed  bool
}

// close waits for the messages in flight. Later messages are dropped.
func (l *link) close() {
	l.mu.Lock()
	l.closed = true
	l.mu.Unlock()
	l.work.Wait()
}

// Send implements transport.Transport.
func (l *link) Send(to base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	if int(to) > len(l.cluster.peers) {
		return false
	}
	frame, d := wire.AppendFrame(nil, msgs), l.cluster.delay.Load()
	held := d != nil && slices.ContainsFunc(msgs, func(m wire.Message) bool { return m.Call != nil && d.holds(m.Call) })
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return false
	}
	l.work.Go(func() {
		if held {
			<-d.released
		}
		if msgs, err := wire.DecodeMessages(frame); err == nil {
			l.cluster.peers[to-1].Receive(l.from, msgs)
		}
	})
	return true
}
