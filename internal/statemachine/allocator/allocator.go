// Package allocator decides on which nodes replicas and leaders are placed. Its decisions depend
// only on a View of the cluster and on the time passed in. Package placement builds the View from
// heartbeats and the catalogue, and tells the nodes to carry out the decisions.
//
// Ranges replicated by Raft change their members through learners and joint consensus. Ranges that
// use chain replication (CRAQ) have no elections. For those ranges, the allocator acts as the
// configuration master, and decides each new configuration record.
package allocator

import (
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// View is the placement service's knowledge of the cluster. The service runs on the leader of the
// system range, and uses a new View in each term. Create a View with NewView.
type View struct {
	Settings
	Catalogue *catalogue.Memory
	Since     clock.Mono            // when the current leader's term began, or later if it was slow to start
	DeadAfter time.Duration         // a node counts as dead after this long without a report
	Nodes     map[base.NodeID]*Node // the nodes that have reported in this term
	Moved     map[base.RangeID]Moved
	// Reported holds the descriptors that range leaders have reported but that are not in the
	// catalogue yet. The catalogue either lacks these ranges or has older descriptors for them.
	Reported map[base.RangeID]*base.RangeDescriptor
	// Queued holds the new ranges whose creation the placement service has not started yet, each
	// with the node that will lead it.
	Queued map[base.RangeID]base.NodeID
	// Leases tracks the node leases granted in this term. While a node holds a lease, its chain
	// replicas may serve reads locally.
	Leases *Leases
	Pasts  ChainPasts
	// Switching holds the ranges that are changing their replication protocol.
	Switching map[base.RangeID]ProtocolChange

	small    map[base.RangeID]smallPair // by the ID of the right range
	activity map[base.TopicID]activity  // see Pass.Growing
	swaps    map[base.RangeID]pendingSwap
	calmAt   clock.Mono // see calmDelay
	nextSwap clock.Mono // when the loads will reflect the last swap

	lastWoken base.RangeID // see Pass.Wakes

	lowDisk, silent []base.NodeID // see Impaired

	reports      reports
	usage        usage
	tallies      map[base.NodeID]tally
	owners       map[owner]*ownerTally
	dirty        map[base.RangeID]bool // ranges that may need work; every allocator pass visits them
	lastHosts    map[base.NodeID]*host // the nodes as of the allocator's previous pass
	scanCursor   []byte                // catalogue key at which the scan resumes; nil to start at the beginning
	scanLimit    int                   // how many ranges a pass checks at most, in addition to those in `dirty`
	nodesChanged bool                  // nodes or leaders have changed since the last pass
	// how many more ranges to check at a higher rate after the cluster has changed
	fastScanLeft     int
	catalogueChanges uint64 // value of Catalogue.Changes at the allocator's last pass
}

// Node holds the contents of a node's latest heartbeat.
type Node struct {
	LastHeard     clock.Mono
	CatalogueAsOf base.Timestamp // timestamp of the catalogue version that the node has received
	Process       base.Incarnation
	Number        uint64 // sequence number of the process's latest report
	Capacity      Capacity
	Disk          DiskHealth
	Stopping      bool           // the node is shutting down
	Damaged       []base.RangeID // ranges whose replicas on the node have lost their state; sorted

	holds       map[base.RangeID]bool // ranges that have a replica on the node
	leaders     int                   // number of its replicas that lead their ranges
	active      int                   // number of its replicas that are active in chains
	bytes       uint64                // total size of its replicas
	load        uint64                // operations per second of the ranges that it leads
	needsReview map[base.RangeID]bool // ranges whose state on the node may differ from the catalogue

	overloadedSince clock.Mono // 0 unless its load is far above the average
	pressure        pressure   // why replicas should leave its disk
	shedAt          clock.Mono // when more of them may leave
	refillAt        clock.Mono // see refillDelay
}

// Capacity describes a node's hardware resources. Disk and memory sizes are in bytes.
type Capacity struct {
	DiskTotal   uint64
	DiskFree    uint64
	MemoryLimit uint64
	CPUs        uint32
}

// Reserve returns the number of bytes that a node keeps free on its disk. Even when the node
// accepts no new data, it needs space for flushes and compactions. It also needs space for the logs
// of its follower replicas.
func (c Capacity) Reserve() uint64 {
	const minReserve, maxReserve = 64 << 20, 1 << 30
	return min(max(c.DiskTotal/20, minReserve), maxReserve, c.DiskTotal/4)
}

// LowDisk reports whether the node is low on disk space, meaning that less than Reserve is free.
func (c Capacity) LowDisk() bool { return c.DiskFree < c.Reserve() }

// Replica is the state of a replica, as its node reports it.
type Replica struct {
	Range       base.RangeID
	Replica     base.ReplicaID
	IsLeader    bool           // this replica is the Raft leader or the head of the chain
	Leader      base.ReplicaID // the leader known to this replica; 0 if unknown
	Term        uint64
	Applied     uint64
	Commit      uint64
	Last        uint64 // last log index
	Bytes       uint64 // size of the range's state on disk
	Live        uint64 // live data in bytes: keys with their newest values, or events; 0 if unknown
	ConfigEpoch uint64 // for a chain, the epoch of the installed configuration record
	SpanEpoch   uint64
	NextDueMS   int64 // when the range's next event falls due; 0 if none is pending
	// Next is the replication protocol that the range is switching to, or 0 if there is no switch.
	// It is set only after the replica has persisted the final log entry of the old protocol.
	Next base.Protocol
	// Old is the size in bytes of superseded MVCC versions. GCThreshold is the oldest timestamp
	// that can still be read. Both are 0 if they are unknown.
	Old         uint64
	GCThreshold base.Timestamp
	// Uncounted is set if Live is unknown, as after a split.
	Uncounted bool
	// Load is the operations per second that a leader serves.
	Load uint64
	// Restoring is set while a backup is being restored into the range.
	Restoring bool
	// Asleep is set while the replica of a Raft group hibernates.
	Asleep bool

	// The remaining fields are set only for chain replicas.

	Active    bool   // the replica takes part in its current configuration; false if it is fenced
	Effective bool   // the replica has applied the log entry of the installed configuration
	Saved     uint64 // the log is durable up to this index
	EntrySize uint64 // mean size of the log entries, in bytes
	// WaitsFor is the ID of the replica from which this replica is awaiting a response. If this
	// replica is waiting for its own stalled disk, WaitsFor is its own ID.
	WaitsFor base.ReplicaID
	WaitedMS uint64 // how long the replica has been waiting for WaitsFor, in milliseconds
	// Writes holds the percentage of the chain's writes that arrived at each member's node. Only
	// the head of the chain reports it.
	Writes base.Shares
}

// Alive reports whether a node has sent a heartbeat within DeadAfter.
func (v *View) Alive(id base.NodeID, now clock.Mono) bool {
	n := v.Nodes[id]
	return n != nil && now.Sub(n.LastHeard) <= v.DeadAfter
}

// AllReportedSince reports whether every live node has sent a heartbeat at or after the time
// `since`.
func (v *View) AllReportedSince(since, now clock.Mono) bool {
	for id, n := range v.Nodes {
		if n.LastHeard < since && v.Alive(id, now) {
			return false
		}
	}
	return true
}

// Chained reports whether the node has a replica that is active in a chain. Only such nodes need a
// read lease.
func (n *Node) Chained() bool { return n.active > 0 }

// alive returns the IDs of the live nodes in ascending order.
func (v *View) alive(now clock.Mono) []base.NodeID {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(v.Nodes)), func(id base.NodeID) bool { return !v.Alive(id, now) })
}
