package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Status describes a replica's replication state and its view of the range.
type Status struct {
	// Epoch is the version number of the replica's current membership configuration. A chain
	// replica reports a new epoch only after persisting it.
	Epoch       uint64
	Term        uint64
	IsLeader    bool           // this replica is the Raft leader or chain head in Term
	Leader      base.ReplicaID // the leader in Term; 0 if unknown
	Campaigning bool           // this replica was asked to campaign, and there is no leader yet
	// Successor is the target of this replica's leadership transfer, or 0 if there is none. It
	// stays set until the new leader is known. A leader accepts no proposals while it is set.
	Successor base.ReplicaID
	// LastIndex and LastTerm identify the last log entry. On a leader, they also cover proposals
	// that have not yet been passed to the host in a Ready. On other replicas, they are updated
	// only with each Ready.
	LastIndex uint64
	LastTerm  uint64
	// TermStart is the index of the leader's first log entry in the current term. It is 0 on other
	// replicas. A leader serves no requests until it has applied that entry (K4).
	TermStart uint64
	Commit    uint64
	Applied   uint64
	Pending   bool       // Ready has something to return
	Quiescent bool       // the replica is idle: ticks have no effect until it receives some other input
	ReadyAt   clock.Mono // when delayed work becomes due and Ready should be called; 0 if there is none

	// The remaining fields describe a replica under chain replication, mainly for the placement
	// service. They are zero under Raft.

	Role base.Role // the replica's role in the configuration that Epoch identifies
	// Active is true while the replica participates in Epoch. A replica that becomes inactive stays
	// inactive for the rest of that epoch.
	Active bool
	// Fenced is true if the replica currently takes part in no chain configuration. It then applies
	// no more entries until it receives a configuration with a new epoch.
	Fenced    bool
	Effective bool   // the replica has applied the configuration entry of Epoch
	Saved     uint64 // the log is durable up to this index
	EntrySize uint64 // mean size in bytes of the entries appended since startup
	// Keep is the first log index that the next replica in the chain may still need, or 0 if there
	// is no next replica. The host must keep the log from this index on.
	Keep uint64
	// Commits identifies the replica that is the first to learn of each commit. In a chain, this is
	// the tail. That replica can provide the read index for a read of the newest versions. If
	// Commits is 0, use Leader instead.
	Commits base.ReplicaID
	// WaitsFor is the neighbour whose response this replica is waiting for, and Since is when the
	// wait began. WaitsFor is this replica's own ID if its disk is stalled, and 0 if it is not
	// waiting.
	WaitsFor base.ReplicaID
	Since    clock.Mono
	// LeaseAfter determines whether the node's read lease applies to this replica. The node obtains
	// a lease with a heartbeat, and the lease applies only if that heartbeat was sent after
	// LeaseAfter. By that time, the host had published a status with the current Epoch. If
	// LeaseAfter is 0, no lease applies.
	//
	// While a lease applies, the replica may read the newest version of a key from its local store,
	// unless an unapplied log entry touches that key.
	LeaseAfter clock.Mono
}

// Reads describes how a replica serves a read of the newest versions.
type Reads struct {
	Way     Way
	Index   uint64         // if Way is ReadHere: the log index that the replica must apply before it reads
	Replica base.ReplicaID // for ReadElsewhere and ReadClean, the replica to contact
}

// Way is one of the ways to serve a read.
type Way uint8

// The ways to serve a read.
const (
	ReadNowhere   Way = iota // no known replica can serve the read
	ReadHere                 // this replica serves the read once it has applied up to Index
	ReadLater                // a leadership check or an election is in progress; retry after the next Step
	ReadElsewhere            // the replica named in Reads.Replica serves the read
	// ReadClean means that this replica serves the read from its local store if the keys are clean.
	// Keys are clean if no unapplied log entry touches them. For other keys, this replica first
	// gets a read index from the replica named in Reads.Replica.
	ReadClean
)
