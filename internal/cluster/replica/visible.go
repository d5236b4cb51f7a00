package replica

import (
	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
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
	Fenced        bool        // this chain replica has stopped applying entries; send reads elsewhere
	CommitNode    base.NodeID // node that gives the read index for reads of the newest versions; 0 means the leader
	Place         Place
	Oracle        *oracle.Status // set only on the leader of the system range
	NextDueMS     int64          // next due time of an event; 0 if none is pending or this is not the leader
	Sessions      int
	Dispatch      dispatch.Load // set only on the leader
	PendingWrites int           // writes appended by this replica whose outcome is not known yet
	// Live is the size in bytes of the range's keys and their newest values. It is valid only if
	// Counted is set.
	Live    uint64
	Counted bool
	// Old is the size in bytes of the superseded versions in this replica's store. It is valid only
	// if OldCounted is set.
	Old         int64
	OldCounted  bool
	Locks       uint64         // number of locks that two-phase transactions hold in the range
	LockWaiters int            // commands that are waiting for a lock or a key reservation
	Settled     base.Timestamp // data up to this timestamp is applied on this replica and cannot change
	Loading     bool           // the range is being restored from a backup and serves no reads
	Gaps        *command.Gaps  // unreadable timestamp intervals, each from a backup to its restore
	Closing     bool           // the keyspace is being deleted, so new writes are rejected
	Closed      bool           // Closing is set, and no transaction needs the range any more
	Clean       *Clean         // tracks which keys have writes in flight; unlike the other fields, it is mutable
	// Next is the replication protocol that the range is switching to. It is set once this replica
	// has durably applied the final entry of the old protocol's log. It is 0 before that, and after
	// the switch has completed.
	Next base.Protocol
}

// Place describes a replica's position and progress in a chain. It is the zero value if the range
// does not use chain replication.
type Place struct {
	Epoch     uint64    // latest chain configuration epoch that the replica accepted or was told to leave
	Role      base.Role // the replica's role in its latest chain configuration
	Active    bool      // the replica participates in the configuration of Epoch
	Effective bool      // the replica has applied the configuration entry of Epoch
	Saved     uint64    // index of the last durable log entry
	// WaitsFor is the chain neighbour from which this replica is awaiting a response, or 0 if the
	// replica is not waiting. If the replica's own disk is stalled, WaitsFor is the replica itself.
	// The field Since is when the wait began.
	WaitsFor  base.ReplicaID
	Since     clock.Mono
	Writes    base.Shares // on the head, the share of writes arriving through each replica's node
	EntrySize uint64      // average size of a log entry, in bytes
}

// Epoch returns the latest configuration epoch that the replica has started. In a new chain, the
// replica may not have persisted the epoch in the range descriptor yet, and Epoch then returns a
// lower one. Returning the descriptor's epoch too early would mislead the placement service: it
// would conclude that the replica has that epoch but does not participate in it.
func (v *Visible) Epoch() uint64 {
	if chained := v.Fenced || v.Place.Role != 0; chained {
		return v.Place.Epoch
	}
	return max(v.Descriptor.ConfigEpoch, v.Place.Epoch)
}

// Visible returns the replica's state as of the last iteration of the worker loop that processed
// it. Any goroutine may call it.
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
		PendingWrites: len(r.appended.list),
		Clean:         &r.clean,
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
	v.Locks, v.Settled = r.state.Locks, r.txnTable.ClosedTimestamp(v.LastTimestamp)
	v.Loading, v.Gaps = r.state.Restoring(), r.state.Gaps
	v.Closing, v.Closed = r.state.Closing, r.state.Closing && !r.txnTable.Needed()
	if live, counted := r.state.LiveBytes(); counted {
		v.Live, v.Counted = uint64(max(0, live)), true
	}
	v.Old, v.OldCounted = r.state.OldBytes()
	if l := r.leader; l != nil {
		v.NextDueMS, v.LockWaiters = l.firing.nextDue, len(l.lockWaiters)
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
	r.opts.Features.Raise(v.Level) // all nodes support any feature level that a range has reached
	changed := v                   // copy, so that v escapes to the heap only when something changed
	r.visible.Store(&changed)
	r.clean.prune(v.Applied.Index)
	if old != nil {
		if d := old.Descriptor; d.SpanEpoch != v.Descriptor.SpanEpoch || d.ConfigEpoch != v.Descriptor.ConfigEpoch ||
			r.state.Next != 0 {
			// The range has split, has changed its members, or is switching its replication
			// protocol. The other replicas must act on that too, so send them the commit index
			// promptly.
			r.machine.Notice(0, replication.Awaited{Index: v.Applied.Index})
		}
		r.env.Changed(r.id, old.Serving != v.Serving || old.Next != v.Next || old.Place.Epoch != v.Place.Epoch ||
			old.Place.Active != v.Place.Active || old.Place.Effective != v.Place.Effective)
	}
}
