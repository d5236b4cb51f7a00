package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Status describes a machine and its group, as far as the machine knows.
type Status struct {
	Epoch    uint64 // of the installed configuration; a chain shows it once it is saved
	Term     uint64
	IsLeader bool           // this replica orders the range's commands in Term
	Leader   base.ReplicaID // the replica that orders in Term; 0 if unknown
	Standing bool           // this replica was asked to order, and nobody does yet
	// Successor is the replica that this one asked to order in its place, until it is known
	// which one does; 0: none. An orderer appends nothing meanwhile.
	Successor base.ReplicaID
	// LastIndex and LastTerm are the end of the log. At an orderer they include all proposals;
	// elsewhere they are as of the last Ready.
	LastIndex uint64
	LastTerm  uint64
	// TermStart is the index of the first entry of Term, at the orderer; else 0. An
	// orderer serves nothing before it has applied that entry (K4).
	TermStart uint64
	Commit    uint64
	Applied   uint64
	Pending   bool       // Ready has something to return
	Quiescent bool       // ticks change nothing until something else comes
	ReadyAt   clock.Mono // Ready has something to return from then on; 0: only after other calls

	// What placement must know of a chain's replica; zero with other protocols.

	Role      base.Role // in Epoch
	Active    bool      // it takes part in Epoch; once it does not, it never will again
	Fenced    bool      // it takes part in no epoch, and applies nothing more until another one begins
	Effective bool      // it has applied the configuration entry of Epoch
	Saved     uint64    // the end of the log that is durable
	EntrySize uint64    // the average of the log's entries since the start, in bytes
	// Keep is the first index of the log that the next replica may still need from this one; 0:
	// none.
	Keep uint64
	// Commits is the replica that learns first what is committed, and so knows up to where a read
	// of the newest versions must wait; 0: the Leader does.
	Commits base.ReplicaID
	// WaitsFor is the neighbour that owes this replica an answer since Since, or the replica itself
	// if its disk saves nothing; 0: none.
	WaitsFor base.ReplicaID
	Since    clock.Mono
	// LeaseAfter is when the host had shown this status with Epoch. While the node has a lease that
	// answers a later report, the replica may serve reads of the newest versions as its store is,
	// if no entry that it accepted and has not applied touches the keys. 0: it may not.
	LeaseAfter clock.Mono
}

// Reads says how a replica serves a read of the newest versions.
type Reads struct {
	Way     Way
	Index   uint64         // with ReadHere: apply up to it first
	Replica base.ReplicaID // with ReadElsewhere and ReadClean: the one to ask
}

// Way is one of the ways to serve a read.
type Way uint8

// The ways to serve a read.
const (
	ReadNowhere   Way = iota // no replica is known that could serve it
	ReadHere                 // this replica serves it, once it has applied up to Index
	ReadLater                // ask again after the next Step: others are being asked
	ReadElsewhere            // Replica serves it
	// ReadClean: this replica serves it as its store is, if no entry that it accepted and has not
	// applied touches the keys. Else it asks Replica up to where it must apply first.
	ReadClean
)
