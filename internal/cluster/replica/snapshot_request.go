package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// SnapshotRequest asks for a snapshot on behalf of a replica that has never had any state. Any
// replica of the range may send the snapshot, not only the leader. That is safe because the
// requesting replica has never voted or acknowledged an entry, so it cannot have forgotten doing
// so.
type SnapshotRequest struct {
	wire.SnapshotRequest
	Done func(error) // called once, on the worker; it must not block
}

// Reject implements Item.
func (q *SnapshotRequest) Reject(cause error) { q.Done(cause) }

// Deadline implements Item.
func (q *SnapshotRequest) Deadline() clock.Mono { return 0 } // it is handled immediately

func (q *SnapshotRequest) deliver(r *Replica, _ clock.Mono) {
	config := replication.ConfigurationOf(&r.state.Descriptor)
	to, ok := config.Member(q.Replica)
	if !ok || to.Instance != q.Instance || to.Replica == r.state.Replica {
		q.Reject(fault.New(fault.Invalid, "cannot send a snapshot of range %d to replica %d: that replica is not on "+
			"the requesting node, or is itself the sender",
			r.id, q.Replica).OnRange(r.id))
		return
	}
	if r.snap.sending || !r.sendState(to) {
		q.Reject(fault.New(fault.Busy,
			"range %d cannot send a snapshot now: it is already sending one, or the node's memory for snapshots is "+
				"exhausted",
			r.id).OnRange(r.id))
		return
	}
	q.Done(nil)
}

// sendState sends a snapshot to a replica that has no state. It returns false if the node has no
// memory for another snapshot.
//
// The message that accompanies the snapshot has no protocol-specific body. On the receiving node,
// the store therefore handles the message itself, and the replication protocol is not involved. The
// snapshot is exactly at the applied index, because the worker applies nothing until sendState
// returns.
func (r *Replica) sendState(to base.ReplicaDescriptor) bool {
	r.snap.sending = r.env.SendSnapshot(replication.Outgoing{Node: to.Node, Message: replication.Message{
		Range:    r.id,
		From:     r.state.Replica,
		To:       to.Replica,
		Protocol: r.state.Descriptor.Protocol,
		Epoch:    r.status.Epoch,
		Snapshot: &replication.SnapshotMeta{Mark: r.state.Applied},
	}})
	return r.snap.sending
}
