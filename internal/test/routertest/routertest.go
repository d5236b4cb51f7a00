// Package routertest runs two nodes in one process whose default keyspace lies in several ranges,
// for tests of what uses a router. Each range has one replica, and the nodes hold them in turn.
// There is no placement.
//
// With the flag -protocol chain, these tests run on chains.
package routertest

import (
	"flag"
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
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/chain"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

var protocol = flag.String("protocol", "raft", "how the keys replicate: raft or chain")

// Cluster is the two nodes.
type Cluster struct {
	Routers [2]*router.Router
	Txns    [2]*txn.Transactions
	Ranges  []base.RangeDescriptor // of the default keyspace, in key order
	Topic   base.RangeDescriptor   // of topic 1, which has 4 partitions

	// Recovered gets what became of transactions that had locks for long, as long as somebody takes
	// it.
	Recovered chan observe.Recovery

	level  uint32
	stores [2]*store.Store
	peers  [2]*rpc.Peers
	delay  atomic.Pointer[delay]
	logs   [2]sync.RWMutex // who commits to the log of a node reads it
}

// delay keeps back messages between the nodes.
type delay struct {
	holds    func(*wire.Call) bool
	released chan struct{}
}

// Delay keeps back the calls between the nodes that holds chooses, until release is called.
func (c *Cluster) Delay(holds func(*wire.Call) bool) (release func()) {
	d := &delay{holds, make(chan struct{})}
	c.delay.Store(d)
	return sync.OnceFunc(func() {
		c.delay.Store(nil)
		close(d.released)
	})
}

// HoldLog lets a node save nothing to its log until release is called, so nothing new is committed
// in its ranges.
func (c *Cluster) HoldLog(node int) (release func()) {
	c.logs[node].Lock()
	return sync.OnceFunc(c.logs[node].Unlock)
}

// heldLog is the engine of a log that can be held.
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

// New starts a cluster whose default keyspace is cut at some keys, which rise.
func New(t testing.TB, splitKeys ...string) *Cluster {
	t.Helper()
	return NewAt(t, command.Level, splitKeys...)
}

// NewAt starts a cluster whose nodes know that all support the features of a level, and no later
// ones.
func NewAt(t testing.TB, level uint32, splitKeys ...string) *Cluster {
	t.Helper()
	c := &Cluster{level: level, Recovered: make(chan observe.Recovery)}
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

// grantLeases lets chains answer reads at once, as placement does.
func (c *Cluster) grantLeases() {
	for i := range c.Ranges {
		s := c.stores[c.Ranges[i].Replicas[0].Node-1]
		for c.Ranges[i].Protocol == base.ProtocolChain && !s.Replica(c.Ranges[i].Range).Place.Active {
			<-s.Changes().Urgent // which also says that a replica takes part in its chain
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
		Engine:      memengine.New(memengine.Options{}),
		Transport:   net,
		Logger:      slog.New(slog.DiscardHandler),
		Fatal:       func(err error) { t.Errorf("node %d calls itself broken: %v", id, err) },
		SystemNodes: func() []base.NodeID { return []base.NodeID{1} },
		Recover:     func(h *base.Holder) { c.Txns[id-1].Recover(h) },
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
	s.Learn(store.Cluster{Level: c.level}) // placement would say so
	peers.Start()
	s.Start()
	t.Cleanup(func() {
		peers.Close()
		if err := s.Close(); err != nil {
			t.Error(err)
		}
		net.close()
	})
}

// Impatient returns another router of the first node, with a timeout of its own.
func (c *Cluster) Impatient(timeout time.Duration) *router.Router {
	system := *c.stores[0].Replica(base.SystemRange).Descriptor
	return router.New(router.Options{Store: c.stores[0], Peers: c.peers[0], System: func() base.RangeDescriptor {
		return system
	}, Timeout: timeout})
}

// Backups returns the backups of the first node.
func (c *Cluster) Backups() *backups.Backups {
	return backups.New(backups.Options{
		Router: c.Routers[0], Store: c.stores[0], Peers: c.peers[0], Number: rand.Uint64,
	})
}

// link delivers what a node sends.
type link struct {
	cluster *Cluster
	from    base.NodeID
	work    sync.WaitGroup
	mu      sync.Mutex // guards closed
	closed  bool
}

// close waits for the messages under way. What is sent later is lost.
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
