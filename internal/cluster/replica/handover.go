package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A handover is a planned leadership transfer, and causes no client-visible errors. The replication
// protocol transfers leadership only to a replica that can take over immediately, and the leader
// holds the writes that arrive in the meantime. If the transfer succeeds, the held writes are
// rejected, without effect, with a redirect to the new leader. If it fails, this replica appends
// them.

// Retire notifies the replica that its node is about to stop. The replica no longer accepts
// leadership and, if it runs the oracle, prepares the oracle for a handover.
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
// there is no such replica, nothing happens and the sender must retry.
type Transfer struct {
	notice
	To base.ReplicaID // the new leader; 0 means any suitable replica
	// Prepared delays a transfer of the system range until the oracle's persisted bound is close to
	// the current time, so that the next oracle barely has to wait for it (T3). This takes at most
	// one election timeout.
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
	r.machine.Notice(now, replication.HandOver{To: t.To})
	r.status.Successor = r.machine.Status().Successor // start holding writes immediately
}
