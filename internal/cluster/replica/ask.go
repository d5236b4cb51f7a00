package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// SnapshotRequest comes from a replica that never had a state. It forgot no vote and no entry, so
// the state of any replica will do.
type SnapshotRequest struct {
	wire.SnapshotRequest
	Done func(error) // called once, on the worker; it must not block
}

// Reject implements Item.
func (q *SnapshotRequest) Reject(cause error) { q.Done(cause) }

// Deadline implements Item.
func (q *SnapshotRequest) Deadline() clock.Mono { return 0 } // it never waits

func (q *SnapshotRequest) deliver(r *Replica, _ clock.Mono) {
	config := replication.ConfigurationOf(&r.state.Descriptor)
	to, ok := config.Member(q.Replica)
	if !ok || to.Instance != q.Instance || to.Replica == r.state.Replica {
		q.Reject(fault.New(fault.Invalid, "range %d has no other replica %d at that instance",
			r.id, q.Replica).OnRange(r.id))
		return
	}
	if r.snap.sending || !r.sendState(to) {
		q.Reject(fault.New(fault.Busy, "range %d has no room for another snapshot now", r.id).OnRange(r.id))
		return
	}
	q.Done(nil)
}

// sendState sends a snapshot to a replica that has no state. It returns false if there is no room.
// The message has no body, so that no machine takes it: the receiver's store alone does. The engine
// is exactly at the applied mark, as nothing is applied before this returns.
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
