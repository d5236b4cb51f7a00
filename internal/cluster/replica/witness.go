package replica

import (
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A round confirms a leader because a quorum had not voted in a higher term when it handled the
// round. If the caller has a replica of the range, the leader's response can be that round: the
// caller checks its own term when the response arrives. Of three voters, those two are a quorum, so
// the confirmation needs no further message, and no clock.

// witness publishes a replica's term to other goroutines. Visible would be too late for that,
// because a vote may leave the node before the iteration that cast it has ended.
type witness struct {
	replica base.ReplicaID
	term    atomic.Uint64 // 0 if the replica has stopped
}

// Witness returns the replica's ID and term, or the zero value. The replica has cast no vote in a
// higher term. Any goroutine can call this method.
func (r *Replica) Witness() wire.Witness {
	term := r.witness.term.Load()
	if term == 0 {
		return wire.Witness{}
	}
	return wire.Witness{Replica: r.witness.replica, Term: term}
}

// confirmFrom returns the send time of the earliest round that can confirm a request which arrived
// at `since`. If this replica and the request's witness are a quorum, any round of the term does.
func (r *Replica) confirmFrom(since clock.Mono, w wire.Witness) clock.Mono {
	if w.Replica != 0 && w.Term == r.machine.Status().Term && r.isQuorumWith(w.Replica) {
		return 0
	}
	return since
}

// isQuorumWith reports whether this replica and one other are a majority of the range's voters.
// A chain has no voters.
func (r *Replica) isQuorumWith(other base.ReplicaID) bool {
	margin := 0
	for _, m := range r.state.Descriptor.Replicas {
		switch {
		case m.Role.Joint():
			return false
		case m.Role != base.RoleVoter:
		case m.Replica == r.state.Replica || m.Replica == other:
			margin++
		default:
			margin--
		}
	}
	return margin > 0
}
