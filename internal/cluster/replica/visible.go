package replica

import (
	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Visible describes a replica to other goroutines. It is immutable.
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
	Level         uint32      // its feature level
	IsLeader      bool
	Serving       bool
	Fenced        bool        // it applies nothing more for now: reads go to another node
	Commits       base.NodeID // knows up to where reads of the newest versions must wait; 0: the Leader does
	Place         Place
	Oracle        *oracle.Status // on the system range's orderer
	NextDueMS     int64          // 0 if nothing is pending, or this is not the orderer
	Sessions      int
	Dispatch      dispatch.Load // of the orderer
	Unanswered    int           // writes that were appended here and whose fate is not known yet
	// Live is the bytes of its keys and of their newest values, if they are Counted.
	Live    uint64
	Counted bool
	// Old is the bytes of the versions in this store that newer ones have replaced, if they are
	// counted.
	Old         int64
	OldCounted  bool
	Locks       uint64         // of transactions over several ranges, on its keys
	LockWaiters int            // commands that wait here for such a transaction, or for one that goes first
	Settled     base.Timestamp // what is committed up to here is applied here, and no longer changes
	Loading     bool           // it is being restored from a backup, and nobody reads it
	Gaps        *command.Gaps  // reads of these times are refused
	Closing     bool           // it takes no new writes, because its keyspace is being deleted
	Closed      bool           // and no transaction needs it any more
	Clean       *Clean         // changes without another Visible
	// Next is the protocol by which the range goes on. This replica waits for that, and a crash
	// does not undo it. 0: it does not.
	Next base.Protocol
}

// Place is what a replica knows of its place in a chain; zero with other protocols.
type Place struct {
	Epoch     uint64    // of the latest record or fence that it took
	Role      base.Role // in that record
	Active    bool      // it takes part in that epoch
	Effective bool      // it has applied the configuration of that epoch
	Saved     uint64    // the end of the log that is durable
	// the neighbour that owes it an answer since Since, or itself if its disk saves nothing; 0:
	// none
	WaitsFor  base.ReplicaID
	Since     clock.Mono
	Writes    base.Shares // of the head's writes
	EntrySize uint64      // the average of the log's entries, in bytes
}

// Epoch returns the latest epoch of the range's configuration that the replica has begun. The
// descriptor of a new chain names the one that it is about to begin: until that is saved, nobody
// may think that the replica takes no part in it.
func (v *Visible) Epoch() uint64 {
	if chained := v.Fenced || v.Place.Role != 0; chained && !plant.On(plant.EpochNotBegun) {
		return v.Place.Epoch
	}
	return max(v.Descriptor.ConfigEpoch, v.Place.Epoch)
}

// Visible describes the replica as of its last turn.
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
		Commits:       r.state.Descriptor.NodeOf(r.status.Commits),
		Serving:       r.leader != nil,
		Unanswered:    len(r.appended.list),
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
	v.Locks, v.Settled = r.state.Locks, r.txnTable.Settled(v.LastTimestamp)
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
	r.opts.Features.Raise(v.Level) // ranges use only what all nodes support
	changed := v                   // only this copy is allocated
	r.visible.Store(&changed)
	r.clean.prune(v.Applied.Index)
	if old != nil {
		if d := old.Descriptor; d.SpanEpoch != v.Descriptor.SpanEpoch || d.ConfigEpoch != v.Descriptor.ConfigEpoch ||
			r.state.Next != 0 {
			r.machine.Notice(0, replication.Awaited{Index: v.Applied.Index}) // others have something to do too
		}
		r.env.Changed(r.id, old.Serving != v.Serving || old.Next != v.Next || old.Place.Epoch != v.Place.Epoch ||
			old.Place.Active != v.Place.Active || old.Place.Effective != v.Place.Effective)
	}
}
