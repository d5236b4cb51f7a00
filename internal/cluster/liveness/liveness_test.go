package liveness

import (
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/chain"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

type nowhere struct{}

func (nowhere) Send(base.NodeID, transport.Class, ...wire.Message) bool { return false }

// node is a node without goroutines, whose ranges have no other replicas.
type node struct {
	Reporter
	clock *clock.Manual
}

func newNode(t *testing.T, ranges int) *node {
	n := &node{clock: clock.NewManual(1_800_000_000_000)}
	logs, err := logstore.Open(memengine.New(memengine.Options{WAL: true}))
	if err != nil {
		t.Fatal(err)
	}
	n.Store, err = store.Open(store.Options{
		Machines: store.Machines{
			base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
				return raft.New(raft.Options{Start: s})
			},
			base.ProtocolChain: func(s replication.Start) (replica.Machine, error) {
				return chain.New(chain.Options{Start: s})
			},
		},
		Node: 1, Clock: n.clock, Log: logs, Engine: memengine.New(memengine.Options{}), Transport: nowhere{},
		Peers:  rpc.New(rpc.Options{Node: 1, Clock: n.clock, Transport: nowhere{}}),
		Logger: slog.New(slog.DiscardHandler), Fatal: func(err error) { t.Fatal(err) },
		After: func(_ time.Duration, f func()) { f() },
	})
	if err != nil {
		t.Fatal(err)
	}
	n.Node, n.Capacity = func() base.NodeDescriptor { return base.NodeDescriptor{Node: 1} }, func() allocator.Capacity {
		return allocator.Capacity{}
	}
	for i := range ranges {
		d := base.RangeDescriptor{
			Range: base.RangeID(10 + i), Topic: 1, Span: keys.PartitionSpan(1, base.Partition(i), base.Partition(i+1)),
			SpanEpoch: 1, ConfigEpoch: 1,
			NextReplica: 2, Protocol: base.ProtocolRaft,
			Replicas: []base.ReplicaDescriptor{{Node: 1, Replica: 1, Role: base.RoleVoter}},
		}
		if err := n.Store.CreateReplica(d, base.MaxTimestamp); err != nil {
			t.Fatal(err)
		}
	}
	n.pass(5 * time.Second)
	return n
}

// pass lets time pass.
func (n *node) pass(d time.Duration) {
	for ; d > 0; d -= 50 * time.Millisecond {
		n.clock.Advance(50 * time.Millisecond)
		n.work()
	}
}

// work does what the node can do now.
func (n *node) work() {
	for _, w := range n.Store.Workers() {
		for w.Pending() || w.NextWake() <= n.clock.Mono() {
			w.Iterate()
			n.Store.Committer().Commit()
		}
	}
}

// advance has a range change.
func (n *node) advance(t *testing.T, id base.RangeID) {
	t.Helper()
	env, err := command.Encode(command.Header{Kind: command.KindAdvance, Time: base.TimestampAt(1_800_000_000_000)},
		nil)
	if err != nil {
		t.Fatal(err)
	}
	n.Store.Propose(0, id, env, 0, func(_ command.Result, err error) {
		if err != nil {
			t.Error(err)
		}
	})
	n.pass(time.Second)
}

// remove removes a replica. The clock stands meanwhile: else the machine would decide how much time
// passes.
func (n *node) remove(t *testing.T, id base.RangeID) {
	t.Helper()
	done := make(chan error)
	go func() { done <- n.Store.RemoveReplica(id, 1) }()
	for {
		select {
		case err := <-done:
			if err != nil {
				t.Fatal(err)
			}
			return
		default:
			n.work()
		}
	}
}

// TestReportSkipsIdleRanges checks that a heartbeat examines only the replicas that have changed or
// whose size estimates have expired.
func TestReportSkipsIdleRanges(t *testing.T) {
	const ranges = 50
	n := newNode(t, ranges)
	if b := n.Report(); !b.Full || len(b.Replicas) != ranges {
		t.Fatalf("the first report names %d replicas of %d", len(b.Replicas), ranges)
	}
	n.pass(time.Second)
	if list := n.due(); len(list) > 0 {
		t.Errorf("a report looks at %d ranges at rest", len(list))
	}
	n.advance(t, 17)
	if b := n.Report(); b.Full || len(b.Replicas) != 1 || b.Replicas[0].Range != 17 || len(b.Gone) > 0 {
		t.Errorf("one range has changed, and the report is %+v", b)
	}
	n.remove(t, 20)
	if b := n.Report(); len(b.Replicas) > 0 || !slices.Equal(b.Gone, []base.RangeID{20}) {
		t.Errorf("one replica is gone, and the report is %+v", b)
	}
	n.pass(10 * time.Second)
	if n.sent = n.clock.Mono(); len(n.due()) != ranges-1 {
		t.Error("no report looks whether the sizes of ranges at rest have changed")
	}
}

func TestNodeAssumesMinLevelUntilAResponseReportsTheLevel(t *testing.T) {
	n := newNode(t, 0)
	check := func(level uint32, known bool) {
		t.Helper()
		if n.Store.Level() != level || n.Store.LevelKnown() != known {
			t.Errorf("the level is %d (known: %t), want %d (%t)", n.Store.Level(), n.Store.LevelKnown(), level, known)
		}
	}
	hear := func(level uint32) {
		t.Helper()
		if err := n.Execute(&wire.HeartbeatReply{Level: level}); err != nil {
			t.Fatal(err)
		}
	}
	check(command.MinLevel, false)
	hear(0)
	check(command.MinLevel, false)
	hear(command.MinLevel)
	check(command.MinLevel, true)
	hear(command.Level)
	check(command.Level, true)
}

// An instruction to create a range whose keys another local range still owns has no effect and is
// not an error, because placement repeats it.
func TestExecuteIgnoresPrematureCreate(t *testing.T) {
	n := newNode(t, 1)
	d := *n.Store.Replica(10).Descriptor
	d.Range = 30
	if err := n.Execute(&wire.HeartbeatReply{AsOf: base.MaxTimestamp, Create: []base.RangeDescriptor{d}}); err != nil ||
		n.Store.Replica(30) != nil {
		t.Errorf("the order ended with: %v", err)
	}
}

// A replica that has not yet saved its first epoch of a chain must not report that it is inactive
// in that epoch. Placement would exclude it and grant its node a lease. This applies both to a new
// chain and to one created by a split.
func TestReportOmitsChainEpochUntilSaved(t *testing.T) {
	n := newNode(t, 0)
	n.Store.Learn(store.Cluster{Level: command.Level})
	d := base.RangeDescriptor{
		Range: 10, Topic: 1, Span: keys.PartitionSpan(1, 0, 4), SpanEpoch: 1, ConfigEpoch: base.FirstEpoch,
		Term:        base.FirstEpoch,
		NextReplica: 2, Protocol: base.ProtocolChain,
		Replicas: []base.ReplicaDescriptor{{Node: 1, Replica: 1, Role: base.RoleServing}},
	}
	says := func(id base.RangeID) allocator.Replica {
		n.reported = nil
		for _, r := range n.Report().Replicas {
			if r.Range == id {
				return r
			}
		}
		return allocator.Replica{}
	}
	// begins has a replica begin and save nothing yet, and then all that it wants to.
	begins := func(id base.RangeID, epoch uint64) {
		t.Helper()
		for range 1000 {
			for _, w := range n.Store.Workers() {
				w.Iterate()
			}
			if n.Store.Replica(id) != nil {
				break
			}
			n.Store.Committer().Commit()
		}
		if r := says(id); r.Replica != 1 || r.Active || r.ConfigEpoch >= epoch {
			t.Errorf("range %d: before its first epoch is saved, the replica says %+v", id, r)
		}
		n.pass(time.Second)
		if r := says(id); !r.Active || r.ConfigEpoch != epoch {
			t.Errorf("range %d: after that it says %+v", id, r)
		}
	}
	if err := n.Store.CreateReplica(d, base.MaxTimestamp); err != nil {
		t.Fatal(err)
	}
	begins(10, base.FirstEpoch)
	split := &command.Split{Key: keys.PartitionSpan(1, 2, 4).Start, Right: 20, ConfigEpoch: base.FirstEpoch}
	env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: 1}, split)
	if err != nil {
		t.Fatal(err)
	}
	n.Store.Propose(0, 10, env, 0, func(res command.Result, err error) {
		if err != nil || res.Rejection != nil {
			t.Errorf("%+v, %v", res, err)
		}
	})
	begins(20, base.FirstEpoch+1)
}
