package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Status describes a replica's replication state and its view of the range.
type Status struct {
	Epoch       uint64 // the installed configuration's epoch; a chain reports it only once it is durable
	Term        uint64
	IsLeader    bool           // this replica is the Raft leader or chain head in Term
	Leader      base.ReplicaID // the leader in Term; 0 if unknown
	Campaigning bool           // this replica was asked to campaign, and there is no leader yet
	// Successor is the target of this replica's leadership transfer, or 0 if there is none. It
	// stays set until the new leader is known. A leader accepts no proposals while it is set.
	Successor base.ReplicaID
	// LastIndex and LastTerm identify the last log entry. On a leader they include all proposals.
	// On other replicas they are as of the last Ready.
	LastIndex uint64
	LastTerm  uint64
	// TermStart is the index of the first entry of Term on the leader, and 0 on other replicas. A
	// leader serves no requests until it has applied that entry (K4).
	TermStart uint64
	Commit    uint64
	Applied   uint64
	Pending   bool       // Ready has something to return
	Quiescent bool       // ticks have no effect until other input arrives
	ReadyAt   clock.Mono // when a timer makes Ready return work; 0 if none is set

	// The remaining fields describe a chain replica, mainly for placement. They are zero under
	// Raft.

	Role      base.Role // the replica's role in Epoch
	Active    bool      // it participates in Epoch; once it stops, it never resumes in that epoch
	Fenced    bool      // it participates in no epoch, and applies nothing more until a new one begins
	Effective bool      // it has applied the configuration entry of Epoch
	Saved     uint64    // the log is durable up to this index
	EntrySize uint64    // mean size in bytes of the entries appended since startup
	// Keep is the first log index that the successor may still need from this replica, or 0 if
	// there is none. The host must not truncate it.
	Keep uint64
	// Commits is the replica that is first to learn the commit index (the tail), and can therefore
	// provide the read index for a read of the newest versions. 0 means Leader.
	Commits base.ReplicaID
	// WaitsFor is the neighbour whose response this replica has been waiting for since the time
	// Since. It is the replica itself if its disk is stalled, and 0 if it is not waiting.
	WaitsFor base.ReplicaID
	Since    clock.Mono
	// LeaseAfter is the time by which the host had published a status with Epoch. A node lease
	// covers this replica only if it was obtained by a later heartbeat. Under such a lease, the
	// replica may read the newest versions from its local store, provided that no unapplied entry
	// in its log touches the keys. 0 means that it may not.
	LeaseAfter clock.Mono
}

// Reads describes how a replica serves a read of the newest versions.
type Reads struct {
	Way     Way
	Index   uint64         // for ReadHere, the index to apply before reading
	Replica base.ReplicaID // for ReadElsewhere and ReadClean, the replica to contact
}

// Way is one of the ways to serve a read.
type Way uint8

// The ways to serve a read.
const (
	ReadNowhere   Way = iota // no known replica can serve the read
	ReadHere                 // this replica serves the read once it has applied up to Index
	ReadLater                // a confirmation or election is pending; retry after the next Step
	ReadElsewhere            // Replica serves the read
	// ReadClean means that this replica serves the read from its local store if the keys are clean,
	// that is, if no unapplied entry in its log touches them. Otherwise it first gets a read index
	// from Replica.
	ReadClean
)
