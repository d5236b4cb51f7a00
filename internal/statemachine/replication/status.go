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
	IsLeader    bool           // this replica is the Raft leader or the chain's head in the current term
	Leader      base.ReplicaID // the leader in Term; 0 if unknown
	Campaigning bool           // this replica was asked to campaign, and there is no leader yet
	// Successor is the replica to which this replica is transferring leadership, or 0 if there is
	// none. It stays set until the new leader is known. A leader accepts no proposals while
	// Successor is set.
	Successor base.ReplicaID
	// LastIndex and LastTerm identify the last log entry. A leader updates them as soon as it
	// accepts a proposal, before a Ready returns the new entry. Other replicas update them only
	// when they produce a Ready.
	LastIndex uint64
	LastTerm  uint64
	// TermStart is the index of the leader's first log entry in the current term. It is 0 on other
	// replicas. A leader serves no requests until it has applied that entry (K4).
	TermStart uint64
	Commit    uint64
	Applied   uint64
	Pending   bool       // a call of Ready would return work
	Quiescent bool       // the replica is idle: ticks have no effect until it receives some other input
	Asleep    bool       // the replica has accepted the notice Sleep, or follows a leader that has
	Idle      bool       // the replica is a Raft leader that might accept the notice Sleep
	ReadyAt   clock.Mono // when to call Ready for work that was postponed; 0 if there is no such work
	// LeaderUnheard is true on a Raft follower that has had no recent message from its leader.
	LeaderUnheard bool
	// LeaseUntil is when a Raft leader's lease expires, or 0 if the replica has none.
	LeaseUntil clock.Mono

	// The remaining fields describe a replica under chain replication, mainly for the placement
	// service. They are zero under Raft.

	Role base.Role // the replica's role in the current configuration epoch
	// Active is true while the replica participates in the current configuration epoch. A replica
	// that becomes inactive stays inactive until a new epoch begins.
	Active bool
	// Fenced is true if the replica has stopped participating in its chain. A fenced replica
	// applies no more entries until it receives a configuration with a new epoch.
	Fenced    bool
	Effective bool   // the replica has applied the log entry that holds the current configuration
	Saved     uint64 // the log is durable up to this index
	EntrySize uint64 // mean size in bytes of the entries appended since startup
	// Keep is the first log index that the next replica in the chain may still need, or 0 if no
	// next replica takes part in writes. The host must keep the log from this index on.
	Keep uint64
	// Commits is the replica that decides when entries are committed. In a chain, this is the tail.
	// Ask that replica for a read index in order to read the newest versions. If Commits is 0, ask
	// the leader instead.
	Commits base.ReplicaID
	// WaitsFor is the chain neighbour from which this replica awaits a response, or 0 if it is not
	// waiting. If the replica is waiting for its own stalled disk, WaitsFor is its own ID. The
	// field Since is when the wait began.
	WaitsFor base.ReplicaID
	Since    clock.Mono
	// LeaseAfter determines whether this replica may use its node's read lease. A node obtains each
	// lease by sending a heartbeat. The replica may use the lease only if that heartbeat was sent
	// after LeaseAfter. This ensures that the replica's current Epoch was published before the
	// heartbeat was sent. If LeaseAfter is 0, the replica may not use any lease.
	//
	// With a lease, the replica may read a key's newest version from its local store, unless an
	// unapplied log entry touches that key.
	LeaseAfter clock.Mono
}

// Reads describes how a replica serves a read of the newest versions.
type Reads struct {
	Way     Way
	Index   uint64         // if Way is ReadHere: the log index that the replica must apply before it reads
	Replica base.ReplicaID // for ReadElsewhere and ReadClean, the replica to contact
}

// Way specifies where and how a read can be served.
type Way uint8

// These values specify where and how a read can be served.
const (
	ReadNowhere   Way = iota // no known replica can serve the read
	ReadHere                 // this replica serves the read once it has applied up to Index
	ReadLater                // a leadership check or an election is in progress; retry after the next Step
	ReadElsewhere            // the replica named in Reads.Replica serves the read
	// ReadClean means that this replica reads clean keys from its local store. A key is clean if no
	// unapplied log entry touches it. To read other keys, this replica first asks the replica
	// Reads.Replica for a read index.
	ReadClean
)
