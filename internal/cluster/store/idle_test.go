package store

import (
	"log/slog"
	"math"
	"runtime"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// still is a cluster of three nodes without goroutines or load, whose time passes when a test
// says so.
type still struct {
	clock *clock.Manual
	nodes [3]*stillNode
}

type stillNode struct {
	c     *still
	id    base.NodeID
	logs  *logstore.Store
	store *Store
	peers *rpc.Peers
	in    []packet
	// stalled says that the disk stands still.
	stalled bool
	// stuck says that the workers take no turns, as when the state store makes writes wait.
	stuck bool
}

// Send implements transport.Transport.
func (n *stillNode) Send(to base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	other := n.c.nodes[to-1]
	other.in = append(other.in, packet{n.id, wire.AppendFrame(nil, msgs)})
	return true
}

// newStill returns a cluster with the system range and a number of ranges that hold events. All
// ranges have a leader.
func newStill(t testing.TB, ranges int, opts func(*Options)) *still {
	c := &still{clock: clock.NewManual(1_800_000_000_000)}
	for i := range c.nodes {
		n := &stillNode{c: c, id: base.NodeID(i + 1)}
		c.nodes[i] = n
		logs, err := logstore.Open(memengine.New(memengine.Options{WAL: true}))
		if err != nil {
			t.Fatal(err)
		}
		n.logs = logs
		n.peers = rpc.New(rpc.Options{Node: n.id, Clock: c.clock, Transport: n})
		o := Options{
			Machines: Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
				return raft.New(raft.Options{Start: s})
			}},
			Node: n.id, Clock: c.clock, Log: logs, Engine: memengine.New(memengine.Options{}), Transport: n,
			Peers:  n.peers,
			Logger: slog.New(slog.DiscardHandler), Fatal: func(err error) { t.Fatal(err) },
			After:       func(_ time.Duration, f func()) { f() },
			SystemNodes: func() []base.NodeID { return []base.NodeID{1, 2, 3} },
		}
		if opts != nil {
			opts(&o)
		}
		if n.store, err = Open(o); err != nil {
			t.Fatal(err)
		}
	}
	c.create(t, descriptor(base.SystemRange, base.SystemKeyspace, 1, 2, 3))
	for i := range ranges {
		d := descriptor(base.RangeID(10+i), 0, base.NodeID(i%3+1), base.NodeID((i+1)%3+1), base.NodeID((i+2)%3+1))
		d.Topic = base.TopicID(1 + i/3)
		d.Span = keys.PartitionSpan(d.Topic, base.Partition(i%3), base.Partition(i%3+1))
		c.create(t, d)
	}
	c.pass(5 * time.Second)
	for _, v := range c.nodes[0].store.Replicas() {
		if v.Leader == 0 {
			t.Fatalf("range %d has no leader", v.Descriptor.Range)
		}
	}
	return c
}

func (c *still) create(t testing.TB, d base.RangeDescriptor) {
	for _, n := range c.nodes {
		if err := n.store.CreateReplica(d, base.MaxTimestamp); err != nil {
			t.Fatal(err)
		}
	}
}

// pass lets time pass in small steps.
func (c *still) pass(d time.Duration) {
	const step = 5 * time.Millisecond
	for ; d > 0; d -= step {
		c.clock.Advance(step)
		for busy := true; busy; {
			busy = false
			for _, n := range c.nodes {
				busy = n.run() || busy
			}
		}
	}
}

// run does what the node can do now. It returns false if that was nothing.
func (n *stillNode) run() (busy bool) {
	in := n.in
	n.in = nil
	for _, p := range in {
		msgs, err := wire.DecodeMessages(p.frame)
		if err != nil {
			panic(err)
		}
		n.peers.Receive(p.from, msgs)
	}
	for _, w := range n.store.Workers() {
		for !n.stuck && (w.Pending() || w.NextWake() <= n.c.clock.Mono()) {
			w.Iterate()
			busy = true
		}
	}
	if n.store.Committer().Pending() && !n.stalled {
		n.store.Committer().Commit()
		busy = true
	}
	return busy || len(in) > 0
}

// BenchmarkIdleRanges measures the work that one node does per simulated second for idle ranges, a
// third of which it leads.
func BenchmarkIdleRanges(b *testing.B) {
	const ranges = 1500
	c := newStill(b, ranges, nil)
	b.ReportAllocs()
	b.ResetTimer()
	for range b.N {
		c.pass(time.Second)
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/ranges/3, "ns/replica")
}

// TestMemoryOfIdleRanges compares the heap with few and with many idle ranges.
func TestMemoryOfIdleRanges(t *testing.T) {
	tier.Long(t)
	const few, many, most = 100, 1100, 25 << 10
	heap := func(ranges int) (bytes int) {
		c := newStill(t, ranges, nil)
		runtime.GC()
		runtime.GC() // frees what finalizers and pools held
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		runtime.KeepAlive(c)
		return int(m.HeapAlloc)
	}
	each := (heap(many) - heap(few)) / (many - few) / 3
	t.Logf("%d bytes for each replica", each)
	if each > most {
		t.Errorf("an idle replica takes %d bytes, more than %d", each, most)
	}
}

// TestLogsOfManyRangesShareMemory writes to a thousand ranges while one node's disk is stalled. The
// node stays within its memory pools, and catches up afterwards.
func TestLogsOfManyRangesShareMemory(t *testing.T) {
	tier.Long(t)
	const ranges, size = 1000, 4 << 10
	unsaved, recent := admission.NewPool(1<<20), admission.NewPool(1<<20)
	c := newStill(t, ranges, func(o *Options) {
		if o.Node != 3 {
			return
		}
		o.Unsaved = unsaved
		o.Machines = Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
			return raft.New(raft.Options{Start: s, Cache: recent})
		}}
	})
	slow := c.nodes[2]
	slow.stalled = true
	written, refused := 0, 0
	for range 3 {
		for _, v := range c.nodes[0].store.Replicas() {
			d := v.Descriptor
			if d.Topic == 0 || v.Leader == slow.id {
				continue
			}
			c.nodes[v.Leader-1].store.Propose(0, d.Range, publishEnvelope(t, d, size), 0,
				func(_ command.Result, err error) {
					if err != nil {
						refused++
					} else {
						written++
					}
				})
		}
		c.pass(500 * time.Millisecond)
		held := int64(0)
		for _, v := range slow.store.Replicas() {
			if v.Descriptor.Topic != 0 {
				held += slow.unsavedBytes(t, v)
			}
		}
		if held > unsaved.Limit() || recent.Used() > recent.Limit() {
			t.Fatalf("%d bytes are not saved, %d are recent", held, recent.Used())
		}
	}
	if refused > 0 || written*size < 4*int(unsaved.Limit()) || unsaved.Used() < unsaved.Limit()/2 {
		t.Fatalf("%d writes were done and %d refused, with %d bytes unsaved at the slow node",
			written, refused, unsaved.Used())
	}
	slow.stalled = false
	c.pass(10 * time.Second)
	for _, v := range c.nodes[0].store.Replicas() {
		if w := slow.store.Replica(v.Descriptor.Range); w.Applied.Index < v.Applied.Index {
			t.Errorf("range %d: applied %d, and %d at the slow node",
				v.Descriptor.Range, v.Applied.Index, w.Applied.Index)
		}
	}
	if unsaved.Used() != 0 || recent.Used() > 16<<10 { // the system range is never idle
		t.Errorf("idle ranges hold %d unsaved bytes and %d recent ones", unsaved.Used(), recent.Used())
	}
}

// unsavedBytes returns the size of the entries that a replica has only in memory. It reads them
// from the leader's log.
func (n *stillNode) unsavedBytes(t *testing.T, v *replica.Visible) (bytes int64) {
	r := v.Descriptor.Range
	saved := n.logs.Log(r).Last()
	if saved == v.Last {
		return 0
	}
	entries, err := n.c.nodes[v.Leader-1].logs.Log(r).Entries(saved+1, v.Last+1, math.MaxInt)
	if err != nil {
		t.Fatal(err)
	}
	for i := range entries {
		bytes += int64(entries[i].Size())
	}
	return bytes
}

// publishEnvelope returns a command that publishes an event of a size in a range.
func publishEnvelope(t *testing.T, d *base.RangeDescriptor, size int) []byte {
	part, _ := keys.DecodePartition(d.Span.Start)
	env, err := command.Encode(command.Header{Kind: command.KindPublish, SpanEpoch: 1},
		&timeline.Publish{Batches: []timeline.Batch{
			{Partition: part, Events: []timeline.NewEvent{{Payload: make([]byte, size)}}}}})
	if err != nil {
		t.Fatal(err)
	}
	return env
}

// Entries that wait for a worker count as unsaved, so a node with stuck workers does not accumulate
// unlimited entries from leaders.
func TestEntriesDoNotPileUpBeforeAWorker(t *testing.T) {
	tier.Long(t)
	const ranges, size = 60, 1 << 20
	unsaved := admission.NewPool(4 << 20)
	c := newStill(t, ranges, func(o *Options) {
		if o.Node == 3 {
			o.Unsaved = unsaved
		}
	})
	slow := c.nodes[2]
	slow.stuck = true
	for _, v := range c.nodes[0].store.Replicas() {
		if d := v.Descriptor; d.Topic != 0 && v.Leader != slow.id {
			c.nodes[v.Leader-1].store.Propose(0, d.Range, publishEnvelope(t, d, size), 0,
				func(command.Result, error) {})
		}
	}
	c.pass(100 * time.Millisecond)
	if used := unsaved.Used(); used < unsaved.Limit()/2 || used > unsaved.Limit() {
		t.Errorf("%d bytes wait, in a share of %d", used, unsaved.Limit())
	}
	slow.stuck = false
	c.pass(10 * time.Second)
	for _, v := range c.nodes[0].store.Replicas() {
		if w := slow.store.Replica(v.Descriptor.Range); w.Applied.Index < v.Applied.Index {
			t.Errorf("range %d: applied %d, and %d at the slow node",
				v.Descriptor.Range, v.Applied.Index, w.Applied.Index)
		}
	}
	// Entries that no replica takes keep no room: those of a range that is not here, and those that
	// wait when their replica goes.
	entries := []base.Entry{{Index: 99, Term: 9, Data: make([]byte, size)}}
	handlers{slow.store, slow.peers}.replicated(&replication.Message{Range: 999, Entries: entries})
	slow.store.worker(10).Do(func(w *scheduler.Worker) { w.Remove(10) })
	handlers{slow.store, slow.peers}.replicated(&replication.Message{Range: 10, Entries: entries})
	if slow.run(); unsaved.Used() != 0 {
		t.Errorf("%d bytes are taken in the end", unsaved.Used())
	}
}
