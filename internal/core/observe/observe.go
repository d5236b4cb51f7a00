// Package observe defines the notable events in a node and reports them to listeners: the log, the
// metrics, and tests. The behaviour of a node must not depend on a listener. Components that must
// react to each other use direct calls instead.
package observe

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Listener has a callback for each kind of event in a node. The node's workers invoke the callbacks
// concurrently while they process ranges, so a callback must be fast and must not block. A listener
// sets only the callbacks that it needs. Join combines all listeners into the one Listener that the
// node's components call.
type Listener struct {
	LeadershipWon  func(Leadership) // a local replica became the leader of its range
	LeadershipLost func(Leadership) // a local replica is no longer the leader

	ReplicaCreated    func(Replica)
	ReplicaRemoved    func(Replica)
	SnapshotSent      func(Snapshot) // sending a snapshot succeeded or failed; see Snapshot.Err
	SnapshotInstalled func(Snapshot)
	Repaired          func(Repair)

	RangeSplit func(SplitCause)
	MergeEnded func(merged bool) // the placement service completed or aborted a merge

	ChainChanged      func(Cause) // the placement service reconfigured a chain
	ChainsUnavailable func(int)   // number of chains that have no reachable serving replica

	DiskScarce  func(Space)         // the node stopped accepting data for lack of disk space, or resumed
	DiskFull    func(store string)  // a disk operation failed for lack of space
	DiskSlow    func(SlowOperation) // a disk operation took too long
	WriteStall  func(Stall)         // a store stalled its writes to wait for flushes, or resumed them
	Flushed     func(store string)  // a store wrote a memtable to disk
	FlushFailed func(StoreError)    // a flush or compaction failed, and the store will retry it
	Corrupted   func(StoreError)    // a store found a corrupt file

	Busy func(Share) // a request was rejected because a resource is exhausted
	// a port closed a new connection because the port was full or the client sent nothing
	ConnectionRejected func(Connections)
	ConnectionCut      func(Cut) // the node closed the connection of a stalled or misbehaving client
	PeerRejected       func(PeerConnection)
	PeerBroken         func(PeerConnection) // a peer sent data that cannot be decoded

	Oracle func(OracleEvent)

	Swept          func(Swept)      // a leader on this node applied the retention policy to a partition
	EventsRejected func(Rejected)   // events were rejected by a topic's quota or rate limit
	Settled        func(Settled)    // a leader on this node applied acks and delivery failures
	Planned        func(Planned)    // a leader on this node published or skipped runs of schedules
	Pushed         func(PushResult) // this node has tried to push an event to a URL
	LeasesExpired  func(int)        // number of key leases that a leader on this node has expired
	Collected      func(int64)      // bytes of old versions that MVCC GC deleted from a local replica

	Transacted func(Transaction)   // a transaction that read keys has finished for a client of this node
	Recovered  func(Recovery)      // this node tried to resolve a transaction whose coordinator stalled
	Unlocked   func(time.Duration) // how long a request on this node waited for transaction locks

	LogSynced         func(time.Duration) // how long a group commit with an fsync took
	CommandCommitted  func(time.Duration) // the time from appending a command to applying it, at the leader
	TimestampsFetched func(time.Duration) // how long the oldest request of a batch waited for timestamps
}

// Transaction describes a finished transaction.
type Transaction struct {
	Several  bool // the transaction involved more than one range
	End      End
	Attempts int // more than one if it conflicted with other transactions
	Took     time.Duration
}

// End is the outcome of a transaction.
type End uint8

// These are the outcomes of transactions.
const (
	Committed End = iota
	Conflict      // another transaction wrote a key that this transaction had read
	Unknown       // the deadline expired before the outcome was known
	Failed        // the transaction failed for any other reason
	Ends          // the number of End values
)

// String returns the outcome's label value in metrics.
func (e End) String() string { return [Ends]string{"committed", "conflict", "unknown", "refused"}[e] }

// Recovery is the outcome of an attempt to resolve a transaction that has held its locks for a long
// time.
type Recovery uint8

// These are the possible outcomes when a node tries to recover a stalled transaction.
const (
	RecoveredCommitted Recovery = iota
	RecoveredAborted
	Unanswered // a range did not respond, so the recovery will be retried
	Alive      // the coordinator is still working on the transaction, so it was left alone
	Recoveries // the number of Recovery values
)

// String returns the outcome's label value in metrics.
func (r Recovery) String() string {
	return [Recoveries]string{"committed", "aborted", "unanswered", "alive"}[r]
}

// Swept describes the events that one run of the retention policy deleted from a partition.
type Swept struct {
	Bytes uint64 // total size of the deleted events
	// Dropped counts the events that were deleted while a consumer group still needed them. An
	// event counts once for each such group.
	Dropped uint64
}

// Settled counts the events that consumer groups have acked, failed or dead-lettered.
type Settled struct {
	Acked   int
	Failed  int // events that failed and will be redelivered
	Dead    int // events that moved to the dead-letter queue
	Expired int // events that could not start in time
}

// Planned counts the runs of schedules that a leader has published or skipped.
type Planned struct {
	Published   uint64
	Skipped     uint64 // these runs were too long overdue
	Overlapping uint64 // the previous run was unfinished
}

// PushResult is the result of one attempt to push an event.
type PushResult uint8

// These are the results of pushing an event.
const (
	PushAcked       PushResult = iota
	PushFailed                 // the event was nacked
	PushUnavailable            // the target seemed to be down, or asked for a later retry
	PushResults                // the number of PushResult values
)

// String returns the result's label value in metrics.
func (r PushResult) String() string { return [PushResults]string{"acked", "failed", "unavailable"}[r] }

// Rejected describes events that a leader on this node rejected because their topic reached a
// limit.
type Rejected struct {
	By     Limit
	Events int
}

// Limit identifies one of a topic's limits: its storage quota or its publish rate.
type Limit uint8

// These are the limits that a topic can have.
const (
	Quota  Limit = iota // the storage quota, in bytes
	Rate                // the publish rate, in events or bytes per second
	Limits              // the number of Limit values
)

// String returns the limit's label value in metrics.
func (l Limit) String() string { return [Limits]string{"quota", "rate"}[l] }

// Leadership describes a change of leadership of a range.
type Leadership struct {
	Range  base.RangeID
	Term   uint64
	Leader base.NodeID // the range's current leader; 0 if this node knows of none
}

// Replica is a replica on this node.
type Replica struct {
	Range   base.RangeID
	Replica base.ReplicaID
	Index   uint64 // index of the last applied entry
	Term    uint64
}

// Snapshot describes the transfer of a range's snapshot from one node to another.
type Snapshot struct {
	Range base.RangeID
	Index uint64
	To    base.ReplicaID
	Err   error // the reason why sending failed; nil on success
}

// Repair describes the data that a lagging replica on this node received in order to catch up.
type Repair struct {
	By    Means
	Bytes int
}

// Means is the mechanism by which a replica catches up.
type Means uint8

// These are the catch-up mechanisms.
const (
	BySnapshot Means = iota
	ByLog            // a chain replica receives log entries before it joins the write path
	AllMeans         // the number of Means values
)

// String returns the mechanism's label value in metrics.
func (m Means) String() string { return [AllMeans]string{"snapshot", "log"}[m] }

// Cause is the reason why the placement service reconfigures a chain.
type Cause uint8

// These are the reasons for reconfiguring a chain.
const (
	Command      Cause = iota // a user requested the change
	Unresponsive              // a node is unresponsive or has lost its data
	Leaving                   // the head is about to leave the chain
	Failing                   // a replica is delaying the others, or its node is shutting down
	Restarted                 // a replica has restarted
	Repaired                  // a replica has returned or has caught up
	// Replaced means that the chain gains a replica in place of a missing one, or drops a replica
	// that has been replaced.
	Replaced
	Unfed    // the tail cannot reach a replica that needs to catch up
	Balance  // the head moves to a better-suited node
	Protocol // the range switches to or from chain replication
	Causes   // the number of Cause values
)

// String returns the cause's label value in metrics.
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

// Stall reports that writes to a store have stalled or resumed.
type Stall struct {
	Store   string
	Stalled bool
	Reason  string
}

// StoreError is an error in one of the node's stores. Store is "log" or "state".
type StoreError struct {
	Store string
	Err   error
}

// Share identifies a limited resource. While the resource is exhausted, the node rejects requests.
type Share uint8

// These are the limited resources.
const (
	Memory        Share = iota // the part of the memory budget that is reserved for requests
	Range                      // the limit on concurrent requests to one range
	UserRate                   // the rate limit of a user
	KeyspaceQuota              // the quota of a keyspace
	Polls                      // the limit on open polls and streams over HTTP
	Shares                     // the number of Share values
)

// String returns the resource's label value in metrics.
func (s Share) String() string { return [Shares]string{"memory", "range", "rate", "quota", "polls"}[s] }

// Connections holds the connection counters of a port:
//   - Idle counts the connections that were closed because they sent nothing.
//   - Rejected counts the connections that were closed because the port was at its limit.
//   - Open is the current number of connections, and Limit is the maximum.
//
// Idle and Rejected are totals since the node started.
type Connections struct {
	Port           string
	Idle, Rejected int64
	Open, Limit    int
}

// Cut describes a client connection that the node closed.
type Cut struct {
	Port, Address string
	Reason        string
	Closed        int64 // how many connections the node has cut off on this port so far
}

// PeerConnection describes an incoming peer connection that this node has closed. The field Node is
// 0 if the handshake did not identify the peer.
type PeerConnection struct {
	Address string
	Node    base.NodeID
	Class   string
	Err     error
}

// OracleEvent reports something that happened in the timestamp oracle on this node. Kind determines
// which other fields are set.
type OracleEvent struct {
	Kind   string
	Node   base.NodeID
	Voters int
	By     time.Duration
}

// SplitCause says why the placement service split a range.
type SplitCause string

// These are the causes of splits.
const (
	SplitByCommand SplitCause = "command"
	SplitBySize    SplitCause = "size"
	SplitByLoad    SplitCause = "load"
)

// Join combines the given listeners into one Listener, which forwards every event to each of them
// in order. All callbacks of the combined Listener are non-nil, so callers need no nil checks.
func Join(all ...Listener) *Listener {
	return &Listener{
		LeadershipWon:      join(all, func(l *Listener) func(Leadership) { return l.LeadershipWon }),
		LeadershipLost:     join(all, func(l *Listener) func(Leadership) { return l.LeadershipLost }),
		ReplicaCreated:     join(all, func(l *Listener) func(Replica) { return l.ReplicaCreated }),
		ReplicaRemoved:     join(all, func(l *Listener) func(Replica) { return l.ReplicaRemoved }),
		SnapshotSent:       join(all, func(l *Listener) func(Snapshot) { return l.SnapshotSent }),
		SnapshotInstalled:  join(all, func(l *Listener) func(Snapshot) { return l.SnapshotInstalled }),
		Repaired:           join(all, func(l *Listener) func(Repair) { return l.Repaired }),
		RangeSplit:         join(all, func(l *Listener) func(SplitCause) { return l.RangeSplit }),
		MergeEnded:         join(all, func(l *Listener) func(bool) { return l.MergeEnded }),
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
		Planned:            join(all, func(l *Listener) func(Planned) { return l.Planned }),
		Pushed:             join(all, func(l *Listener) func(PushResult) { return l.Pushed }),
		LeasesExpired:      join(all, func(l *Listener) func(int) { return l.LeasesExpired }),
		Collected:          join(all, func(l *Listener) func(int64) { return l.Collected }),
		Transacted:         join(all, func(l *Listener) func(Transaction) { return l.Transacted }),
		Recovered:          join(all, func(l *Listener) func(Recovery) { return l.Recovered }),
		Unlocked:           join(all, func(l *Listener) func(time.Duration) { return l.Unlocked }),
		LogSynced:          join(all, func(l *Listener) func(time.Duration) { return l.LogSynced }),
		CommandCommitted:   join(all, func(l *Listener) func(time.Duration) { return l.CommandCommitted }),
		TimestampsFetched:  join(all, func(l *Listener) func(time.Duration) { return l.TimestampsFetched }),
	}
}

// join combines one callback from all listeners into a single function. The argument `of` selects
// that callback from a Listener. Listeners that have not set the callback are skipped.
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
