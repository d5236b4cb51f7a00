package events_test

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/liveness"
	"github.com/almanacdb/almanac/internal/cluster/placement"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/chain"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var protocol = tier.ProtocolFlag("raft", "how topics replicate: raft or chain")

// createTopic makes a topic that replicates as the flag says.
func (m *member) createTopic(ctx context.Context, req wire.CreateTopic) (*wire.PlacementReply, error) {
	if req.Protocol = base.ProtocolRaft; *protocol == base.ProtocolChain.String() {
		req.Protocol = base.ProtocolChain
	}
	return m.events.CreateTopic(ctx, req)
}

// world is a cluster in one process, with a router, placement and a store on each node, all
// as they run in the product. It lives in a bubble of testing/synctest: time passes only
// when nothing else is to be done, so a minute takes seconds and a duration is exact. The
// order of goroutines within an instant is Go's, and differs between runs.
type world struct {
	t          testing.TB
	bootstrap  catalogue.Bootstrap
	nodes      []*node // by id, from 1
	ended      chan struct{}
	work       sync.WaitGroup // the links
	latency    atomic.Int64   // is added to every message between two nodes, in nanoseconds
	syncDelay  atomic.Int64   // of every sync of a log store, in nanoseconds
	supervised atomic.Bool    // applies to the nodes that start later

	mu        sync.Mutex
	rand      *rand.Rand
	byteTimes map[[2]base.NodeID]time.Duration // of the slow links
	links     map[[2]base.NodeID]chan packet
	frozen    map[base.NodeID]chan struct{} // closed when the node thaws
	lags      base.NodeID                   // gets no entries any more; 0: none
	// loses says whether the network loses a message between two nodes; nil: it loses none.
	loses func(from, to base.NodeID, m *wire.Message) bool
}

type packet struct {
	frame  []byte
	at     time.Time // of arrival
	target *member   // as it was when this was sent
}

// node is a place in the cluster: its disks stay when its process goes.
type node struct {
	world      *world
	id         base.NodeID
	log, state *memengine.Engine
	member     *member // nil: down; guarded by world.mu
	founded    bool    // its first replicas were created
}

// member is one life of a node's process.
type member struct {
	node      *node
	store     *store.Store
	peers     *rpc.Peers
	placement *placement.Placement
	router    *router.Router
	events    *events.Gateway
	stop      context.CancelFunc
	work      sync.WaitGroup
}

// bubbleClock is the bubble's time.
type bubbleClock struct{ start time.Time }

func (c bubbleClock) Mono() clock.Mono {
	return clock.Mono(time.Since(c.start)) + clock.Mono(time.Second)
}
func (c bubbleClock) Coarse() clock.Mono { return c.Mono() }
func (c bubbleClock) WallMS() int64      { return time.Now().UnixMilli() }

// inWorld runs f in a bubble with a cluster of so many nodes, whose members are started and
// have elected nobody yet.
func inWorld(t *testing.T, nodes int, seed uint64, f func(t *testing.T, w *world)) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, nodes, seed)
		defer w.end()
		f(t, w)
	})
}

// newWorld starts a cluster of so many nodes. Its caller ends it.
func newWorld(t testing.TB, nodes int, seed uint64) *world {
	w := &world{
		t: t, ended: make(chan struct{}), rand: rand.New(rand.NewPCG(seed, 1)),
		links: make(map[[2]base.NodeID]chan packet), frozen: make(map[base.NodeID]chan struct{}),
	}
	w.bootstrap.Cluster = base.ClusterID{1}
	for i := range nodes {
		w.bootstrap.Nodes = append(w.bootstrap.Nodes, base.NodeDescriptor{
			Node: base.NodeID(i + 1), Peer: fmt.Sprintf("n%d:1", i+1), Address: fmt.Sprintf("n%d:2", i+1),
		})
	}
	for i := range nodes {
		w.nodes = append(w.nodes, &node{world: w, id: base.NodeID(i + 1),
			log: memengine.New(memengine.Options{WAL: true}), state: memengine.New(memengine.Options{})})
	}
	for _, n := range w.nodes {
		n.start()
	}
	return w
}

func (w *world) end() {
	for _, n := range w.nodes {
		w.thaw(n.id)
		n.kill()
	}
	close(w.ended)
	w.work.Wait()
}

// start begins a life of the node's process.
func (n *node) start() {
	w := n.world
	if n.member != nil {
		return
	}
	logs, err := logstore.Open(slowLog{n.log, w})
	if err != nil {
		w.t.Fatal(err)
	}
	quiet, ranges := slog.New(slog.DiscardHandler), w.bootstrap.Ranges()
	m := &member{node: n}
	now := bubbleClock{time.Now()}
	m.peers = rpc.New(rpc.Options{Node: n.id, Clock: now, Transport: m})
	m.store, err = store.Open(store.Options{
		Machines: store.Machines{
			base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
				return raft.New(raft.Options{Start: s})
			},
			base.ProtocolChain: func(s replication.Start) (replica.Machine, error) {
				return chain.New(chain.Options{Start: s})
			},
		},
		Node: n.id, Clock: now, Peers: m.peers, Log: logs, Engine: n.state, Transport: m, Logger: quiet,
		Supervised:  w.supervised.Load(),
		Fatal:       func(err error) { w.t.Errorf("node %d calls itself broken: %v", n.id, err) },
		SystemNodes: func() []base.NodeID { return []base.NodeID{1, 2, 3}[:min(3, len(w.nodes))] },
	})
	if err != nil {
		w.t.Fatal(err)
	}
	m.placement = placement.New(placement.Options{
		Store: m.store, Peers: m.peers, Logger: quiet, Bootstrap: &w.bootstrap,
	})
	m.router = router.New(router.Options{Store: m.store, Peers: m.peers, System: func() base.RangeDescriptor {
		return ranges[0]
	}})
	m.events = events.New(events.Options{Router: m.router, Store: m.store, Peers: m.peers})
	m.peers.Start()
	m.store.Start()
	m.placement.Start()
	w.mu.Lock()
	n.member = m
	w.mu.Unlock()
	for _, d := range ranges {
		if _, ok := d.ReplicaOn(n.id); ok && !n.founded {
			if err := m.store.CreateReplica(d, base.MaxTimestamp); err != nil {
				w.t.Fatal(err)
			}
		}
	}
	n.founded = true
	ctx, cancel := context.WithCancel(context.Background())
	m.stop = cancel
	m.work.Go(func() { m.heartbeats(ctx) })
}

// kill ends the node's process and drops what its disks had not synced.
func (n *node) kill() {
	w := n.world
	w.mu.Lock()
	m := n.member
	n.member = nil
	w.mu.Unlock()
	if m == nil {
		return
	}
	n.log, n.state = n.log.CrashClone(nil), n.state.CrashClone(nil)
	m.stop()
	m.work.Wait()
	m.events.Close()
	m.placement.Close()
	m.peers.Close()
	_ = m.store.Close()
	for _, other := range w.nodes {
		if at := w.at(other.id); at != nil {
			at.peers.Lost(n.id)
			at.peers.Lost(n.id)
			at.store.PeerGone(n.id)
		}
	}
}

// at returns the member that runs on a node; nil if it is down.
func (w *world) at(id base.NodeID) *member {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.nodes[id-1].member
}

// freeze keeps back all that is sent to a node and by it, until it thaws.
func (w *world) freeze(id base.NodeID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.frozen[id] == nil {
		w.frozen[id] = make(chan struct{})
	}
}

func (w *world) thaw(id base.NodeID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ch := w.frozen[id]; ch != nil {
		close(ch)
		delete(w.frozen, id)
	}
}

// lose has the network lose the messages between two nodes that loses names; nil: none.
func (w *world) lose(loses func(from, to base.NodeID, m *wire.Message) bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.loses = loses
}

// Send implements transport.Transport.
func (m *member) Send(to base.NodeID, class transport.Class, msgs ...wire.Message) bool {
	w, from := m.node.world, m.node.id
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range msgs {
		if wire.Size(&msgs[i]) > transport.MaxMessage {
			return false
		}
	}
	target := w.nodes[to-1].member
	if target == nil || w.nodes[from-1].member != m {
		return false
	}
	if class == transport.ClassReplication && w.lags == to {
		return true
	}
	if w.loses != nil {
		msgs = slices.DeleteFunc(slices.Clone(msgs), func(m wire.Message) bool { return w.loses(from, to, &m) })
	}
	way := [2]base.NodeID{from, to}
	link := w.links[way]
	if link == nil {
		link = make(chan packet, 1<<16)
		w.links[way] = link
		w.work.Go(func() { w.carry(way, link) })
	}
	delay := 100*time.Microsecond + time.Duration(w.rand.Int64N(int64(time.Millisecond)))
	delay += time.Duration(w.latency.Load())
	select {
	case link <- packet{frame: wire.AppendFrame(nil, msgs), at: time.Now().Add(delay), target: target}:
		return true
	default:
		return false
	}
}

// carry delivers what is sent from one node to another, in order.
func (w *world) carry(way [2]base.NodeID, link chan packet) {
	for {
		select {
		case <-w.ended:
			return
		case p := <-link:
			<-time.After(time.Until(p.at))
			w.mu.Lock()
			byteTime := w.byteTimes[way]
			w.mu.Unlock()
			if byteTime > 0 {
				<-time.After(time.Duration(len(p.frame)) * byteTime)
			}
			for _, end := range way {
				w.mu.Lock()
				frozen := w.frozen[end]
				w.mu.Unlock()
				if frozen != nil {
					<-frozen
				}
			}
			if w.at(way[1]) != p.target {
				continue
			}
			msgs, err := wire.DecodeMessages(p.frame)
			if err != nil {
				w.t.Error(err)
			}
			p.target.peers.Receive(way[0], msgs)
		}
	}
}

// heartbeats reports to placement and does what it answers, as package node does.
func (m *member) heartbeats(ctx context.Context) {
	r := &liveness.Reporter{
		Store: m.store, Node: func() base.NodeDescriptor { return m.node.world.bootstrap.Nodes[m.node.id-1] },
		Capacity: func() allocator.Capacity { return allocator.Capacity{} },
	}
	for ctx.Err() == nil {
		if m.node.world.supervised.Load() {
			m.store.WatchDisk()
		}
		m.heartbeat(ctx, r)
		select {
		case <-ctx.Done():
		case <-time.After(300 * time.Millisecond):
		case <-m.store.Changes().Urgent:
		}
	}
}

func (m *member) heartbeat(ctx context.Context, r *liveness.Reporter) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if reply, err := m.router.Heartbeat(ctx, r.Report()); err == nil {
		_ = r.Execute(reply) // what failed comes again
		if reply.Resend {
			m.heartbeat(ctx, r)
		}
	}
}

// well waits until the catalogue stands and every range has a leader and the replicas that it
// aims at, which are where it says and nowhere else.
func (w *world) well() {
	w.t.Helper()
	cause := ""
	for end := time.Now().Add(time.Minute); time.Now().Before(end); <-time.After(50 * time.Millisecond) {
		if cause = w.unwell(); cause == "" {
			return
		}
	}
	w.t.Fatalf("after a minute of peace %s", cause)
}

func (w *world) unwell() string {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	ranges, err := w.at(1).router.Ranges(ctx, catalogue.RangesSpan(), 0)
	if err != nil {
		return fmt.Sprintf("the catalogue cannot be read: %v", err)
	}
	for _, n := range w.nodes {
		held := make(map[base.RangeID]bool)
		for _, v := range w.at(n.id).store.Replicas() {
			held[v.Descriptor.Range] = true
		}
		for _, d := range ranges {
			if _, ok := d.ReplicaOn(n.id); ok != held[d.Range] {
				return fmt.Sprintf("node %d holds a replica of range %d: %v", n.id, d.Range, held[d.Range])
			}
			delete(held, d.Range)
		}
		if len(held) > 0 {
			return fmt.Sprintf("node %d holds ranges %v, which the catalogue does not", n.id, held)
		}
	}
	for _, d := range ranges {
		if w.leader(d.Range) == 0 {
			return fmt.Sprintf("range %d has no leader", d.Range)
		}
		want := 3
		if len(w.nodes) < want {
			want = 1 // (R6)
		}
		// the system range gets five (R6)
		if n := len(d.Replicas); n != want && (d.Range != base.SystemRange || n != 5) {
			return fmt.Sprintf("range %d has %d replicas", d.Range, n)
		}
	}
	return ""
}

// leader returns the node that leads a range; 0 if none does. All nodes are up.
func (w *world) leader(id base.RangeID) base.NodeID {
	for _, n := range w.nodes {
		if v := w.at(n.id).store.Replica(id); v != nil && v.Serving {
			return n.id
		}
	}
	return 0
}
