package replica

import (
	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/load"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Visible is an immutable view of a replica's state, published for other goroutines.
type Visible struct {
	Descriptor    *base.RangeDescriptor
	Replica       base.ReplicaID
	Applied       base.LogMark
	Commit        uint64
	Last          uint64
	Term          uint64
	LastTimestamp base.Timestamp
	Clock         base.Timestamp
	GCThreshold   base.Timestamp
	Leader        base.NodeID // 0 if unknown
	Level         uint32      // the range's feature level
	IsLeader      bool
	Serving       bool
	Asleep        bool // the Raft group hibernates
	// this chain replica was stopped (fenced) and applies no entries; reads must go to another
	// replica
	Fenced     bool
	CommitNode base.NodeID // node to ask for a read index when reading the newest versions; 0 means the leader
	Place      Place
	Oracle     *oracle.Status // set only on the leader of the system range
	// when the next pending event falls due; 0 if there is none or this replica is not the leader
	NextDueMS int64
	// GroupsIndex increases whenever the leader applies a change to a consumer group. It is 0 on a
	// follower, and at the start of a term.
	GroupsIndex uint64
	KeyLeases   int
	Sessions    int
	Dispatch    dispatch.Load // set only on the leader
	// number of writes that this replica has appended to its log and that have no outcome yet
	PendingWrites int
	// Live is the size in bytes of the range's keys and their newest values. It is valid only if
	// Counted is set.
	Live    uint64
	Counted bool
	// Old is the size in bytes of the superseded versions in this replica's store. It is valid only
	// if OldCounted is set.
	Old         int64
	OldCounted  bool
	Locks       uint64        // number of locks that two-phase transactions hold in the range
	LockWaiters int           // commands that are waiting for a lock or a key reservation
	Loading     bool          // the range is being restored from a backup and serves no reads
	Gaps        *command.Gaps // periods between a backup and its restore, for which the range has no history to read
	Closing     bool          // the keyspace is being deleted, so new writes are rejected
	Closed      bool          // the keyspace is being deleted (Closing), and no transaction needs the range any more
	Clean       *Clean        // tracks which keys have writes in flight; unlike the other fields, it is mutable
	// ClosedTimestamp is the timestamp up to which this replica has every change of the keys in its
	// span. No further change can commit at or below it (K6).
	ClosedTimestamp base.Timestamp
	// SpanLocks holds the large deletes that are in progress. Their tombstones are the only
	// versions that can still appear at or below ClosedTimestamp, and reads do not need them.
	SpanLocks mvcc.SpanLocks
	// Next is the replication protocol that the range is switching to, or 0. It becomes set when
	// this replica has durably applied the last log entry under the old protocol. It returns to 0
	// when the switch has completed.
	Next base.Protocol
	// FrozenFor is the span epoch at which the left neighbour will absorb this range, or 0.
	FrozenFor uint64
	Load      *load.Meter // mutable, like Clean
}

// Place describes a replica's position and progress in a chain. It is the zero value if the range
// does not use chain replication.
type Place struct {
	// epoch (version) of the newest chain configuration that the replica has joined or was told to
	// leave
	Epoch     uint64
	Role      base.Role // the replica's role in its latest chain configuration
	Active    bool      // the replica is a working member of the chain configuration that Epoch identifies
	Effective bool      // the replica has applied the log entry for the chain configuration that Epoch identifies
	Saved     uint64    // index of the last durable log entry
	// WaitsFor is the neighbour in the chain that this replica is waiting for, or 0 if it is not
	// waiting. If the replica's own disk is stalled, WaitsFor is the replica's own ID. Place.Since
	// is when the wait began.
	WaitsFor  base.ReplicaID
	Since     clock.Mono
	Writes    base.Shares // how the incoming writes are distributed over the replicas' nodes; set only on the head
	EntrySize uint64      // average size of a log entry, in bytes
}

// Epoch returns the epoch (version) of the newest configuration that the replica has started to
// use.
//
// In a new chain, this can be lower than the epoch in the range descriptor, because the replica has
// yet to persist that epoch. Reporting the descriptor's epoch at that point would mislead the
// placement service. The service would conclude that the replica knows the new configuration but
// takes no part in it.
func (v *Visible) Epoch() uint64 {
	if chained := v.Fenced || v.Place.Role != 0; chained {
		return v.Place.Epoch
	}
	return max(v.Descriptor.ConfigEpoch, v.Place.Epoch)
}

// Visible returns the state that the replica published when its worker last processed it. Any
// goroutine can call this method.
func (r *Replica) Visible() *Visible { return r.visible.Load() }

func (r *Replica) publish() {
	v := Visible{
		Descriptor:    &r.state.Descriptor,
		Replica:       r.state.Replica,
		Applied:       r.state.Applied,
		Commit:        r.status.Commit,
		Last:          r.status.LastIndex,
		Term:          r.status.Term,
		LastTimestamp: r.state.LastTimestamp,
		Clock:         r.state.Clock,
		GCThreshold:   r.state.GCThreshold,
		Leader:        r.leaderNode(),
		Level:         r.state.FeatureLevel,
		IsLeader:      r.status.IsLeader,
		Fenced:        r.status.Fenced,
		CommitNode:    r.state.Descriptor.NodeOf(r.status.Commits),
		Serving:       r.leader != nil,
		Asleep:        r.status.Asleep,
		PendingWrites: len(r.appended.list),
		KeyLeases:     len(r.leaseTimers.byID),
		Clean:         &r.clean,
		FrozenFor:     r.state.FrozenFor,
		Load:          &r.load,
	}
	if st := &r.status; st.Role != 0 || st.Fenced {
		v.Place = Place{
			st.Epoch, st.Role, st.Active, st.Effective, st.Saved, st.WaitsFor, st.Since, base.Shares{}, st.EntrySize,
		}
		if r.leader != nil {
			v.Place.Writes = r.leader.origins.shares
		}
	}
	if r.switching.durable {
		v.Next = r.state.Next
	}
	v.Locks, v.SpanLocks, v.ClosedTimestamp = r.state.Locks, r.state.SpanLocks, r.closedTimestamp()
	v.Loading, v.Gaps = r.state.Restoring(), r.state.Gaps
	v.Closing, v.Closed = r.state.Closing, r.state.Closing && !r.txnTable.Needed()
	if live, counted := r.state.LiveBytes(); counted {
		v.Live, v.Counted = uint64(max(0, live)), true
	}
	v.Old, v.OldCounted = r.state.OldBytes()
	if l := r.leader; l != nil {
		v.NextDueMS, v.LockWaiters, v.GroupsIndex = l.firing.nextDue, len(l.lockWaiters), l.groupsIndex
		if l.events != nil {
			v.Sessions, v.Dispatch = l.events.Sessions(), l.events.Load()
		}
		if l.oracle != nil {
			v.Oracle = l.oracle.status
		}
	}
	old := r.visible.Load()
	if old != nil && *old == v {
		return
	}
	r.opts.Features.Raise(v.Level) // a range reaches a feature level only once all nodes support that level
	changed := v                   // copy, so that v escapes to the heap only when something changed
	r.visible.Store(&changed)
	r.clean.prune(v.Applied.Index)
	if old != nil {
		if d := old.Descriptor; d.SpanEpoch != v.Descriptor.SpanEpoch || d.ConfigEpoch != v.Descriptor.ConfigEpoch ||
			r.state.Next != 0 || old.FrozenFor != v.FrozenFor {
			// The range has changed its span or its members, has frozen, or is switching its
			// replication protocol. The other replicas must act on that too, so send them the
			// commit index promptly.
			r.machine.Notice(0, replication.Awaited{Index: v.Applied.Index})
		}
		r.env.Changed(r.id, old.Serving != v.Serving || old.Next != v.Next || old.Place.Epoch != v.Place.Epoch ||
			old.Place.Active != v.Place.Active || old.Place.Effective != v.Place.Effective ||
			old.GroupsIndex != v.GroupsIndex)
	}
}
