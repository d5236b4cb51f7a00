package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A handover is a planned leadership transfer, and causes no client-visible errors. The replication
// protocol transfers leadership only to a replica that can take over immediately. The old leader
// queues the writes that arrive during the transfer. If the transfer succeeds, the queued writes
// are rejected without effect and redirected to the new leader. If the transfer fails, the old
// leader appends them.

// Retire notifies the replica that its node is about to stop. From then on, the replica declines
// leadership. If the replica runs the timestamp oracle, it also prepares the oracle for a move to
// another node.
type Retire struct{ notice }

func (Retire) deliver(r *Replica, now clock.Mono) {
	r.machine.Notice(now, replication.Retire{})
	if l := r.leader; l != nil && l.oracle != nil {
		l.oracle.oracle.Retire(now)
	}
}

// PeerGone notifies the replica that another node's process appears to have exited.
type PeerGone struct {
	notice
	Node base.NodeID
}

func (p PeerGone) deliver(r *Replica, now clock.Mono) {
	if rep, ok := r.state.Descriptor.ReplicaOn(p.Node); ok {
		r.machine.Notice(now, replication.PeerGone{Replica: rep.Replica})
	}
}

// Transfer asks the leader to transfer leadership to a replica that can take over immediately. If
// there is no such replica, nothing happens, and the caller must send another Transfer later.
type Transfer struct {
	notice
	To base.ReplicaID // the new leader; 0 means any suitable replica
	// Prepared delays the transfer so that the new leader can issue timestamps sooner. It applies
	// only to the system range, whose leader runs the timestamp oracle.
	//
	// The oracle persists an upper bound on the timestamps that it issues. The next leader must
	// wait until its clock passes that bound (T3). If Prepared is set, the transfer waits until the
	// bound is close to the current time, which takes at most one window of the oracle.
	Prepared bool
}

func (t Transfer) deliver(r *Replica, now clock.Mono) {
	if !r.status.IsLeader || r.status.Successor != 0 {
		return
	}
	if l := r.leader; t.Prepared && l != nil && l.oracle != nil && !l.oracle.oracle.Retire(now) {
		l.oracle.pendingTransfer = &t
		return
	}
	// The successor takes over only once it has the entries that this appends.
	if r.leader != nil && !r.leader.yield(now) {
		return
	}
	r.handOver(now, t.To)
}

func (r *Replica) handOver(now clock.Mono, to base.ReplicaID) {
	r.machine.Notice(now, replication.HandOver{To: to})
	// Update Successor right away. While it is nonzero, this replica queues new writes instead of
	// appending them.
	r.status.Successor = r.machine.Status().Successor
}
