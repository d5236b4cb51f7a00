package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A planned change of orderer costs no request an error. The machine hands over only to a
// replica that can take over at once, and the orderer holds the writes that come meanwhile. When
// the other replica has taken over they are refused with its name, and nothing was done; if it
// does not take over, they are appended here.

// Retire says that the node is about to stop: the replica takes orderership no more, and the oracle
// prepares its move.
type Retire struct{ notice }

func (Retire) deliver(r *Replica, now clock.Mono) {
	r.machine.Notice(now, replication.Retire{})
	if l := r.leader; l != nil && l.oracle != nil {
		l.oracle.oracle.Retire(now)
	}
}

// PeerGone says that a node's process no longer runs, as far as this node can see.
type PeerGone struct {
	notice
	Node base.NodeID
}

func (p PeerGone) deliver(r *Replica, now clock.Mono) {
	if rep, ok := r.state.Descriptor.ReplicaOn(p.Node); ok {
		r.machine.Notice(now, replication.PeerGone{Replica: rep.Replica})
	}
}

// Transfer asks the orderer to hand over to a replica that can take over now. If there is
// none, nothing happens: ask again.
type Transfer struct {
	notice
	To base.ReplicaID // 0: any
	// Prepared leaves the oracle where it is until its successor would hardly have to wait,
	// which takes an election timeout at most.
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
	r.status.Successor = r.machine.Status().Successor // from now on writes are held
}
