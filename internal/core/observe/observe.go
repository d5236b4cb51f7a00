// Package observe defines the events that can happen in a node, and tells them to everybody who
// wants to know: the log, the metrics, and tests. Nothing in a node may depend on a listener.
// If one part must react to another, that one calls it directly.
package observe

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Listener has a function for each kind of event in a node. Workers call its functions in the
// middle of a turn, several at a time, so a function must neither block nor take long. A listener
// sets the functions that it needs; Join makes the Listener that a node's parts call.
type Listener struct {
	LeadershipWon  func(Leadership) // a replica here orders its range
	LeadershipLost func(Leadership) // it no longer does

	ReplicaCreated    func(Replica)
	ReplicaRemoved    func(Replica)
	SnapshotSent      func(Snapshot) // or not, see its Err
	SnapshotInstalled func(Snapshot)
	Repaired          func(Repair)

	ChainChanged      func(Cause) // placement wrote the next record of a chain
	ChainsUnavailable func(int)   // so many chains wait for a node that surely has all data

	DiskScarce  func(Space)         // the node takes no new data, or does again
	DiskFull    func(store string)  // an operation found no space
	DiskSlow    func(SlowOperation) // one operation took too long
	WriteStall  func(Stall)         // writes to a store wait for flushes, or go on
	Flushed     func(store string)  // a store wrote a memtable to disk
	FlushFailed func(StoreError)    // a flush or a compaction, which the store tries again
	Corrupted   func(StoreError)    // a store's file does not have the bytes that were written

	Busy               func(Share)       // a request was refused because a share is used up
	ConnectionRejected func(Connections) // a port has too many, or one sent nothing
	ConnectionCut      func(Cut)         // a client did not do its part
	PeerRejected       func(PeerConnection)
	PeerBroken         func(PeerConnection) // it sent something that does not parse

	Oracle func(OracleEvent)

	Swept          func(Swept)    // an orderer here swept a partition
	EventsRejected func(Rejected) // a topic's limits did not allow them
	Settled        func(Settled)  // an orderer here applied acks and failures
	Collected      func(int64)    // a replica here deleted so many bytes of old versions of keys

	Transacted func(Transaction)   // a client of this node has the answer to a transaction that rests on earlier reads
	Recovered  func(Recovery)      // this node ended a transaction whose coordinator was silent, or tried to
	Unlocked   func(time.Duration) // a request of this node waited so long for locks of transactions
}

// Transaction is a transaction that is over.
type Transaction struct {
	Several  bool // ranges took part
	End      End
	Attempts int // more than one if others were in its way
	Took     time.Duration
}

// End is how a transaction ended.
type End uint8

// The ends.
const (
	Committed End = iota
	Conflict      // somebody wrote what it had read
	Unknown       // its time was over
	Failed        // for another reason
	Ends          // how many there are
)

// String returns the end's name in metrics.
func (e End) String() string { return [Ends]string{"committed", "conflict", "unknown", "refused"}[e] }

// Recovery is what became of a transaction that had locks for long.
type Recovery uint8

// The outcomes of recoveries.
const (
	RecoveredCommitted Recovery = iota
	RecoveredAborted
	Unanswered // a range did not answer, so a node tries again
	Alive      // the coordinator still works on it, so it was left alone
	Recoveries // how many there are
)

// String returns the outcome's name in metrics.
func (r Recovery) String() string {
	return [Recoveries]string{"committed", "aborted", "unanswered", "alive"}[r]
}

// Swept is what went when a partition was swept.
type Swept struct {
	Bytes   uint64 // of events that retention deleted
	Dropped uint64 // events that a group had not settled, counted for each group
}

// Settled is what became of events in their groups.
type Settled struct {
	Acked  int
	Failed int // the group tries them again
	Dead   int // the group gave them up
}

// Rejected are events that an orderer here refused.
type Rejected struct {
	By     Limit
	Events int
}

// Limit is a limit of a topic.
type Limit uint8

// The limits.
const (
	Quota  Limit = iota // of bytes that it holds
	Rate                // of events or bytes in a second
	Limits              // how many there are
)

// String returns the limit's name in metrics.
func (l Limit) String() string { return [Limits]string{"quota", "rate"}[l] }

// Leadership is a replica's role in a term of its range.
type Leadership struct {
	Range  base.RangeID
	Term   uint64
	Leader base.NodeID // the range's leader now; 0 if nobody here knows one
}

// Replica is a replica on this node.
type Replica struct {
	Range   base.RangeID
	Replica base.ReplicaID
	Index   uint64 // of the last entry that it has applied
	Term    uint64
}

// Snapshot is a range's state as of an index of its log, on its way between nodes.
type Snapshot struct {
	Range base.RangeID
	Index uint64
	To    base.ReplicaID
	Err   error // why it was not sent
}

// Repair is data that a replica here got because it lacked it.
type Repair struct {
	By    Means
	Bytes int
}

// Means is a way to get data that a replica lacks.
type Means uint8

// The means.
const (
	BySnapshot Means = iota
	ByLog            // of a chain's replica that its writes do not pass through yet
	AllMeans         // how many there are
)

// String returns the name of the means in metrics.
func (m Means) String() string { return [AllMeans]string{"snapshot", "log"}[m] }

// Cause is why a chain gets another record.
type Cause uint8

// The causes.
const (
	Command      Cause = iota // somebody wants it
	Unresponsive              // a node does not answer, or has lost its data
	Leaving                   // the head is about to leave
	Failing                   // a replica holds up the others, or its node stops
	Restarted                 // a replica has started
	Repaired                  // a replica is back, or has the data that it lacked
	Replaced                  // a replica is missing, or has a successor
	Unfed                     // the tail does not reach a replica that lacks data
	Balance                   // another node should be the head
	Protocol                  // the range becomes a chain, or ceases to be one
	Causes                    // how many there are
)

// String returns the name of the cause in metrics.
func (c Cause) String() string {
	return [Causes]string{
		"command", "silent", "leaving", "failing", "restarted", "repaired", "replaced", "unfed", "balance", "protocol",
	}[c]
}

// Space is the free space on the disk of the data directory, in bytes.
type Space struct {
	Scarce        bool
	Free, Reserve uint64
}

// SlowOperation is an operation on a store's file that took too long.
type SlowOperation struct {
	Store, Path, Operation string
	Took                   time.Duration
}

// Stall says whether writes to a store wait.
type Stall struct {
	Store   string
	Stalled bool
	Reason  string
}

// StoreError is an error that a store met. Store is "log" or "state".
type StoreError struct {
	Store string
	Err   error
}

// Share is a resource that may have no room for a request.
type Share uint8

// The shares.
const (
	Memory Share = iota // the share of the memory budget for requests
	Range               // more requests for one range than it can answer
	Shares              // how many there are
)

// String returns the share's name in metrics.
func (s Share) String() string { return [Shares]string{"memory", "range"}[s] }

// Connections are a port's connections: those closed since the node began because they sent
// nothing or found no room, and those open.
type Connections struct {
	Port           string
	Idle, Rejected int64
	Open, Limit    int
}

// Cut is a client's connection that the node closed.
type Cut struct {
	Port, Address string
	Reason        string
	Closed        int64 // how many were, since the node began
}

// PeerConnection is a connection of another node that this one closed. Node is 0 if the
// handshake did not say it.
type PeerConnection struct {
	Address string
	Node    base.NodeID
	Class   string
	Err     error
}

// OracleEvent is an event of the oracle on this node. Its kind determines which fields are set.
type OracleEvent struct {
	Kind   string
	Node   base.NodeID
	Voters int
	By     time.Duration
}

// Join returns a Listener that passes everything on to all of the given ones, in order.
// Each of its functions is set, also if nobody listens.
func Join(all ...Listener) *Listener {
	return &Listener{
		LeadershipWon:      join(all, func(l *Listener) func(Leadership) { return l.LeadershipWon }),
		LeadershipLost:     join(all, func(l *Listener) func(Leadership) { return l.LeadershipLost }),
		ReplicaCreated:     join(all, func(l *Listener) func(Replica) { return l.ReplicaCreated }),
		ReplicaRemoved:     join(all, func(l *Listener) func(Replica) { return l.ReplicaRemoved }),
		SnapshotSent:       join(all, func(l *Listener) func(Snapshot) { return l.SnapshotSent }),
		SnapshotInstalled:  join(all, func(l *Listener) func(Snapshot) { return l.SnapshotInstalled }),
		Repaired:           join(all, func(l *Listener) func(Repair) { return l.Repaired }),
		ChainChanged:       join(all, func(l *Listener) func(Cause) { return l.ChainChanged }),
		ChainsUnavailable:  join(all, func(l *Listener) func(int) { return l.ChainsUnavailable }),
		DiskScarce:         join(all, func(l *Listener) func(Space) { return l.DiskScarce }),
		DiskFull:           join(all, func(l *Listener) func(string) { return l.DiskFull }),
		DiskSlow:           join(all, func(l *Listener) func(SlowOperation) { return l.DiskSlow }),
		WriteStall:         join(all, func(l *Listener) func(Stall) { return l.WriteStall }),
		Flushed:            join(all, func(l *Listener) func(string) { return l.Flushed }),
		FlushFailed:        join(all, func(l *Listener) func(StoreError) { return l.FlushFailed }),
		Corrupted:          join(all, func(l *Listener) func(StoreError) { return l.Corrupted }),
		Busy:               join(all, func(l *Listener) func(Share) { return l.Busy }),
		ConnectionRejected: join(all, func(l *Listener) func(Connections) { return l.ConnectionRejected }),
		ConnectionCut:      join(all, func(l *Listener) func(Cut) { return l.ConnectionCut }),
		PeerRejected:       join(all, func(l *Listener) func(PeerConnection) { return l.PeerRejected }),
		PeerBroken:         join(all, func(l *Listener) func(PeerConnection) { return l.PeerBroken }),
		Oracle:             join(all, func(l *Listener) func(OracleEvent) { return l.Oracle }),
		Swept:              join(all, func(l *Listener) func(Swept) { return l.Swept }),
		EventsRejected:     join(all, func(l *Listener) func(Rejected) { return l.EventsRejected }),
		Settled:            join(all, func(l *Listener) func(Settled) { return l.Settled }),
		Collected:          join(all, func(l *Listener) func(int64) { return l.Collected }),
		Transacted:         join(all, func(l *Listener) func(Transaction) { return l.Transacted }),
		Recovered:          join(all, func(l *Listener) func(Recovery) { return l.Recovered }),
		Unlocked:           join(all, func(l *Listener) func(time.Duration) { return l.Unlocked }),
	}
}

// join returns a function that calls one function of each Listener, where it is set.
func join[E any](all []Listener, of func(*Listener) func(E)) func(E) {
	var callbacks []func(E)
	for i := range all {
		if f := of(&all[i]); f != nil {
			callbacks = append(callbacks, f)
		}
	}
	return func(e E) {
		for _, f := range callbacks {
			f(e)
		}
	}
}
