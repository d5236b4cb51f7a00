// Package allocator decides where replicas and leaders go. Its functions depend only on what
// placement knows of the cluster and on the time. The package does not know how placement learns
// that, and how nodes carry out what it decides.
package allocator

import (
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// View is what placement knows of the cluster in a term. NewView makes it.
type View struct {
	Settings
	Catalogue *catalogue.Memory
	Since     clock.Mono            // when the term began
	DeadAfter time.Duration         // how long a living node may be silent
	Nodes     map[base.NodeID]*Node // that have reported in this term
	Moved     map[base.RangeID]Moved
	// Told has what orderers told of ranges that the catalogue does not know or knows with lower
	// epochs.
	Told map[base.RangeID]*base.RangeDescriptor
	// Leases are those of this term. While a node holds one, its replicas of chains answer reads by
	// themselves.
	Leases *Leases
	Pasts  ChainPasts
	// Passing are the ranges that change their protocols.
	Passing map[base.RangeID]ProtocolChange

	reports          reports
	tallies          map[base.NodeID]tally
	dirty            map[base.RangeID]bool // ranges that have something to do, or may have
	lastHosts        map[base.NodeID]*host // of the last look
	scanCursor       []byte                // the record at which the next look goes on; nil: the first
	scanLimit        int                   // how many ranges a look sees besides the open ones, at most
	nodesChanged     bool                  // nodes or leaders have changed since the last look
	fastScanLeft     int                   // so many ranges are still to be seen that fast, because something has changed
	catalogueChanges uint64                // of the catalogue, as of the last look
}

// Node is what a node last reported.
type Node struct {
	LastHeard clock.Mono
	Knows     base.Timestamp // as of when the node knows the catalogue
	Process   base.Incarnation
	Number    uint64 // of the process's report
	Capacity  Capacity
	Stopping  bool // its process ends soon

	holds       map[base.RangeID]bool // ranges of which it has a replica
	leaders     int                   // replicas that order their ranges
	active      int                   // replicas that take part in chains
	bytes       uint64                // of its replicas
	needsReview map[base.RangeID]bool // ranges of which the node may have another state than the catalogue
}

// Capacity is the size of a node's disk and memory, and the free space on the disk, in bytes.
type Capacity struct {
	DiskTotal   uint64
	DiskFree    uint64
	MemoryLimit uint64
	CPUs        uint32
}

// Reserve returns the part of the disk that a node keeps free, in bytes. A node that takes no
// new data still writes there: flushes, compactions, and the logs of ranges that others order.
func (c Capacity) Reserve() uint64 {
	const minReserve, maxReserve = 64 << 20, 1 << 30
	return min(max(c.DiskTotal/20, minReserve), maxReserve, c.DiskTotal/4)
}

// Scarce says that only the reserve is left of the disk, or less.
func (c Capacity) Scarce() bool { return c.DiskFree < c.Reserve() }

// Replica is the state of a replica, as its node reports it.
type Replica struct {
	Range       base.RangeID
	Replica     base.ReplicaID
	IsLeader    bool           // this replica orders the range's commands
	Leader      base.ReplicaID // the orderer, as far as this replica knows; 0: unknown
	Term        uint64
	Applied     uint64
	Commit      uint64
	Last        uint64 // last log index
	Bytes       uint64 // of the range's state on disk
	Live        uint64 // of its keys and their newest values, or of its events; 0 if unknown
	ConfigEpoch uint64 // under a chain: of the installed record
	SpanEpoch   uint64
	NextDueMS   int64 // when the range's next event falls due; 0 if none is pending
	// Next is the protocol by which the range goes on. The replica has reached the end of the log,
	// and a crash does not undo that. 0: there is no end.
	Next base.Protocol
	// Old is the bytes of versions that newer ones have replaced, and Horizon is where the range's
	// history begins. Both are 0 if unknown, and below command.HistoryLevel.
	Old         uint64
	GCThreshold base.Timestamp

	// What follows is zero but for replicas of chains.

	Active    bool           // it takes part in the installed record; else it is fenced
	Effective bool           // it has applied the configuration entry of that record
	Saved     uint64         // the log is durable up to this index
	EntrySize uint64         // the average of the log's entries, in bytes
	WaitsFor  base.ReplicaID // the replica that keeps it from going on; itself if its disk saves nothing
	WaitedMS  uint64         // for how long it has waited
	Writes    base.Shares    // of the head
}

// Alive says whether a node reported lately.
func (v *View) Alive(id base.NodeID, now clock.Mono) bool {
	n := v.Nodes[id]
	return n != nil && now.Sub(n.LastHeard) <= v.DeadAfter
}

// LastHeard says whether all living nodes have reported since then.
func (v *View) LastHeard(since, now clock.Mono) bool {
	for id, n := range v.Nodes {
		if n.LastHeard < since && v.Alive(id, now) {
			return false
		}
	}
	return true
}

// Chained says whether the node has replicas that take part in chains. Only then a lease is of use
// to it.
func (n *Node) Chained() bool { return n.active > 0 }

// alive returns the nodes that reported lately, by id.
func (v *View) alive(now clock.Mono) []base.NodeID {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(v.Nodes)), func(id base.NodeID) bool { return !v.Alive(id, now) })
}
