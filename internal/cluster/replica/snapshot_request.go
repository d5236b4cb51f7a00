package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// SnapshotRequest asks this replica to send a snapshot to another replica, which has never had any
// state. The sender does not have to be the leader. That is safe because the recipient has never
// voted or acknowledged an entry, so it has made no promise that it could break.
type SnapshotRequest struct {
	wire.SnapshotRequest
	Done func(error) // called once, on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (q *SnapshotRequest) Reject(cause error) { q.Done(cause) }

// Deadline implements Item.
func (q *SnapshotRequest) Deadline() clock.Mono { return 0 } // no deadline, because the request never waits

func (q *SnapshotRequest) deliver(r *Replica, _ clock.Mono) {
	config := replication.ConfigurationOf(&r.state.Descriptor)
	to, ok := config.Member(q.Replica)
	if !ok || to.Instance != q.Instance || to.Replica == r.state.Replica {
		q.Reject(fault.New(fault.Invalid, "cannot send a snapshot of range %d to replica %d: that replica is not on "+
			"the requesting node, or is itself the sender",
			r.id, q.Replica).OnRange(r.id))
		return
	}
	if !r.sendState(to) {
		q.Reject(fault.New(fault.Busy,
			"range %d cannot send a snapshot now: it is already sending one, or the node's memory for snapshots is "+
				"exhausted",
			r.id).OnRange(r.id))
		return
	}
	q.Done(nil)
}

// sendState sends a snapshot to a replica that has no state. Its result is that of beginSnapshot.
//
// The snapshot's message has no Raft or chain body, so the receiving store handles it without
// involving the replication protocol.
//
// The snapshot reflects exactly the applied index, because the worker applies no entries while
// sendState runs.
func (r *Replica) sendState(to base.ReplicaDescriptor) bool {
	return r.beginSnapshot(replication.Outgoing{Node: to.Node, Message: replication.Message{
		Range:    r.id,
		From:     r.state.Replica,
		To:       to.Replica,
		Protocol: r.state.Descriptor.Protocol,
		Epoch:    r.status.Epoch,
		Snapshot: &replication.SnapshotMeta{Mark: r.state.Applied},
	}})
}
