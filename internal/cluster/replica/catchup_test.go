package replica

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// writeFor writes durable entries while the given time passes, and returns the log's first index.
func (g *rig) writeFor(d time.Duration) uint64 {
	g.t.Helper()
	for range 2 {
		g.now = g.now.Add(d / 2)
		g.fill(20)
		g.must(g.eng.Flush())
		g.fill(1)
	}
	return g.logs.Log(userRange).First()
}

func (g *rig) protocolSendsSnapshot() {
	g.m.early = []replication.Outgoing{{Message: replication.Message{
		Range: userRange, From: 101, To: 102, Body: []byte{1}, Snapshot: &replication.SnapshotMeta{},
	}}}
	g.fill(2)
}

// sentSnapshot returns a leader that has just sent a snapshot to replica 102.
func sentSnapshot(t *testing.T, ok bool, change ...func(*Options)) *rig {
	g := newRig(t, userRange, change...)
	g.serve()
	g.protocolSendsSnapshot()
	g.turn(SnapshotSent{To: 102, OK: ok})
	return g
}

func TestCatchUpKeepsTheLogAfterASnapshot(t *testing.T) {
	backlog := admission.NewPool(1 << 20)
	g := sentSnapshot(t, true, func(o *Options) { o.Backlog = backlog })
	if first := g.writeFor(20 * time.Second); first != 11 || backlog.Used() == 0 {
		t.Fatalf("during the installation, the log begins at %d, with a backlog of %d", first, backlog.Used())
	}
	g.m.acked = map[base.ReplicaID]uint64{102: 20}
	if first := g.writeFor(20 * time.Second); first != 21 {
		t.Fatalf("the follower has entry 20, and the log begins at %d", first)
	}
	if first := g.writeFor(time.Minute); first < 100 || backlog.Used() != 0 {
		t.Errorf("the follower is gone, but the log begins at %d, with a backlog of %d", first, backlog.Used())
	}
}

func TestCatchUpKeepsTheLogOnlyWhileAFollowerAdvances(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	for acked := uint64(12); acked < 15; acked++ {
		g.m.acked = map[base.ReplicaID]uint64{102: acked}
		if first := g.writeFor(time.Second); first != acked+1 {
			t.Fatalf("the follower has entry %d, and the log begins at %d", acked, first)
		}
	}
	if first := g.writeFor(2 * time.Second); first < 100 {
		t.Errorf("the follower is gone, but the log begins at %d", first)
	}
}

func TestCatchUpGivesUp(t *testing.T) {
	for name, start := range map[string]func(*testing.T) *rig{
		"failed transfer": func(t *testing.T) *rig { return sentSnapshot(t, false) },
		"little disk space": func(t *testing.T) *rig {
			return sentSnapshot(t, true, func(o *Options) { o.SpareDisk = func() uint64 { return 1000 } })
		},
		"many entries on the node": func(t *testing.T) *rig {
			return sentSnapshot(t, true, func(o *Options) { o.Backlog = admission.NewPool(5) })
		},
		"recipient serves behind another predecessor": func(t *testing.T) *rig {
			g := sentSnapshot(t, true)
			g.writeFor(time.Second)
			g.r.state.Descriptor.Replicas[1].Role = base.RoleServing
			g.r.state.Descriptor.ConfigEpoch++
			return g
		},
		"log much larger than the range": func(t *testing.T) *rig {
			g := sentSnapshot(t, true)
			g.r.trunc.bytes += 2 * minBacklogBytes
			return g
		},
	} {
		t.Run(name, func(t *testing.T) {
			if first := start(t).writeFor(time.Second); first < 20 {
				t.Errorf("the log still begins at %d", first)
			}
		})
	}
}

// A damaged replica gets its snapshot before placement takes it out of the chain.
func TestCatchUpKeepsTheLogForARepairedReplicaUntilItServesAgain(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.fill(20)
	r := g.r
	r.state.Descriptor.Replicas[1].Role = base.RoleServing
	r.catchUp.snapshotBegan(r, 102, true)
	r.catchUp.snapshotEnded(g.now, 102, true, r.state.Applied.Index)
	later := g.now.Add(5 * followerTimeout)
	all := r.state.Applied.Index
	if to := r.catchUp.limit(later, r, all); to != r.opts.Log.First()-1 {
		t.Errorf("before the replica has returned, the log may be truncated up to %d", to)
	}
	r.state.Descriptor.ConfigEpoch += 4
	if to := r.catchUp.limit(later, r, all); to != all {
		t.Errorf("after the replica has returned, the log may be truncated only up to %d of %d", to, all)
	}
}

func TestCatchUpAllowsALargerBacklogInALargerRange(t *testing.T) {
	g := sentSnapshot(t, true)
	g.r.trunc.bytes += 2 * minBacklogBytes
	g.r.state.Old += minBacklogBytes
	if first := g.writeFor(time.Second); first != 11 {
		t.Errorf("the log begins at %d", first)
	}
}

// Raft believes that a new replica needs the entries since it was added, which may be gone.
func TestCatchUpDoesNotRepeatARequestedSnapshot(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	to, _ := g.r.state.Descriptor.ReplicaOn(2)
	g.turn(&SnapshotRequest{SnapshotRequest: wire.SnapshotRequest{Replica: 102, Instance: to.Instance}, Done: g.must})
	g.turn(SnapshotSent{To: 102, OK: true})
	for attempt := range 2 { // if the protocol insists, the follower has not installed the first
		g.protocolSendsSnapshot()
		if len(g.env.sent) != 1+attempt {
			t.Fatalf("%d snapshots were sent after %d requests of the protocol", len(g.env.sent), 1+attempt)
		}
	}
}

func TestLearnerIsNotPromotedWhileItLacksLargeEntries(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	add, _ := g.change([]base.ReplicaDescriptor{{Node: 4, Replica: 104, Role: base.RoleLearner}})
	g.turn(add)
	g.fill(4)
	g.r.trunc.bytes += 10 * truncateBytes
	applied := g.r.state.Applied.Index
	for _, acked := range []uint64{0, applied - 3, applied} {
		g.m.acked = map[base.ReplicaID]uint64{104: acked}
		promote, o := g.change(nil, base.RoleVoter, base.RoleVoter, base.RoleOutgoing, base.RoleIncoming)
		if g.turn(promote); (o.kind() == fault.Busy) != (acked < applied) {
			t.Errorf("with entry %d of %d, the promotion returned %v", acked, applied, o)
		}
	}
}

// A leader can fall asleep while the learner's snapshot is in flight. It then sends no heartbeats,
// so it would never learn that the learner has caught up.
func TestRejectedPromotionWakesTheLeader(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	add, _ := g.change([]base.ReplicaDescriptor{{Node: 4, Replica: 104, Role: base.RoleLearner}})
	g.turn(add)
	g.fill(4)
	g.r.trunc.bytes += 10 * truncateBytes
	g.m.notices = nil
	promote, o := g.change(nil, base.RoleVoter, base.RoleVoter, base.RoleOutgoing, base.RoleIncoming)
	g.turn(promote)
	if o.kind() != fault.Busy || !slices.Contains(g.m.notices, replication.Notice(replication.Wake{})) {
		t.Errorf("the promotion returned %v, and the protocol got the notices %v", o, g.m.notices)
	}
}
