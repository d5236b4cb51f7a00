// Package replica implements one replica of one range. It connects the replication protocol (Raft
// or chain replication) to the state machine that applies the log. The leader replica also assigns
// timestamps to writes, serves read index requests, and delivers events when they fall due. The
// leader of the system range runs the timestamp oracle.
//
// A replica has no goroutine of its own. One scheduler worker owns the replica and calls it in a
// loop. Each iteration of that loop writes its data to the log store in one asynchronous batch.
// This package calls such a batch a save.
package replica

import (
	"cmp"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/load"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Machine is a replication protocol, such as Raft, that keeps the logs of a range's replicas
// identical. The rest of this package is independent of the protocol. A Machine performs no I/O,
// and only the worker that owns the replica calls it.
type Machine interface {
	// Step handles a message from another replica. An error means that the message was ignored.
	// Either the message belongs to another configuration epoch, or no correct replica could have
	// sent it.
	Step(now clock.Mono, m replication.Message) error
	// Notice passes a local event to the Machine, such as a tick or a request to transfer
	// leadership.
	Notice(now clock.Mono, n replication.Notice)
	// Propose appends an entry to the leader's log, and returns the entry's index and term. If it
	// fails with NotLeader or Busy, it has appended nothing. The caller must not modify `data`
	// afterwards.
	Propose(t base.EntryType, data []byte) (base.LogMark, error)
	// Ready returns the work that has accumulated since the last call: entries to save, messages to
	// send and entries to apply. It returns false if there is no work. The host may call Ready
	// again before earlier log writes complete.
	Ready(now clock.Mono) (replication.Ready, bool)
	// Saved reports that the oldest in-flight log write is durable.
	Saved(now clock.Mono)
	// Applied tells the Machine that the caller has applied all entries up to the given log
	// position. The caller may report the entries of one Ready in several steps. It may also call
	// Ready again before it has reported all of them.
	Applied(mark base.LogMark)
	// Confirm checks that this replica was still the leader at or after the time `since`. It
	// accepts two kinds of evidence:
	//   - The leader lease, unless byRound is true.
	//   - A round of messages that began at or after `since`, and that a quorum has acknowledged.
	//
	// If Confirm returns false, such a round is in progress. The caller should call Confirm again
	// after the next Step.
	Confirm(now, since clock.Mono, byRound bool) bool
	// Reads returns the procedure that this replica must follow to read the newest versions of
	// keys. The argument `since` is the time at which the read arrived.
	Reads(now, since clock.Mono) replication.Reads
	// Acknowledged returns the last index that another replica is known to have, or 0 if this
	// replica does not send entries to it.
	Acknowledged(base.ReplicaID) uint64
	Status() replication.Status
	// Stop releases the Machine's memory to the node's memory pools. The caller must not use the
	// Machine afterwards.
	Stop()
}

// Env gives a replica access to the services of its node. Its methods do not block; results arrive
// later as mailbox items.
type Env interface {
	// Timestamps requests n timestamps from the oracle. The replica later receives a TimestampGrant
	// item that carries the given token.
	Timestamps(r base.RangeID, n int, token uint64)
	// OracleAnchor returns the most recent clock reading that this node has received from the
	// timestamp oracle. It also returns the local time at which that reading arrived.
	OracleAnchor() (ms int64, at clock.Mono, ok bool)
	// MedianClock returns a lower bound on the median of the voters' wall clocks, in Unix
	// milliseconds. It is only a guess unless placement has reported it.
	MedianClock() (earliestMS int64, reported bool)
	// Samples asks the given nodes for their wall-clock time. The replica receives the responses in
	// its mailbox, as ClockSample items.
	Samples(r base.RangeID, nodes []base.NodeID)
	// SendSession sends deliveries to a gateway.
	SendSession(r base.RangeID, out dispatch.Batch)
	// SendPermits sends a message about a limited group to the leader of another range. It may lose
	// the message.
	SendPermits(*wire.Permits)
	// SendSnapshot streams a snapshot of the range's current state to another replica, and then
	// sends the message `out`. The result arrives later in the mailbox, as a SnapshotSent item. If
	// the node has no memory for another snapshot, SendSnapshot returns false and no such item
	// follows.
	//
	// Within an iteration of the worker loop, the replica calls SendSnapshot before it applies any
	// entries.
	SendSnapshot(out replication.Outgoing) bool
	// DurableApplied returns the highest applied index that would survive a crash.
	DurableApplied(r base.RangeID) (uint64, error)
	// ClaimSplit prepares this node for a split of range r. It reserves the new range's ID and
	// keys. The reservation is local to this node and lasts until EndSplit.
	//
	// The result `ok` is false if another operation has already reserved the ID or the keys. The
	// caller must then retry in a later iteration of the worker loop. The result `removed` is true
	// if this node's replica of the new range was removed before the split could create it.
	ClaimSplit(r base.RangeID, s *command.Split) (removed, ok bool)
	// EndSplit releases the reservation made by ClaimSplit, and starts the new range's replica. The
	// argument `first` is that replica's initial state, which the caller must already have written
	// to the engine. If `first` is nil, EndSplit starts no replica. If `lead` is true, the replica
	// campaigns for leadership immediately.
	// The new replica must receive `inherited` as its first item.
	EndSplit(right base.RangeID, first *command.State, lead bool, inherited Item)
	// StopNeighbour stops the replica that is frozen for a merge into range r. The replica of r
	// later receives a NeighbourStopped item. If the result is false, no such item follows, and the
	// caller must retry in a later iteration of the worker loop.
	StopNeighbour(r base.RangeID) bool
	// Recover starts recovery of a transaction that has held a lock in this range for too long.
	Recover(*base.Holder)
	// Decide starts evaluating the guards (conditions on keys) of the range's due events.
	Decide(base.RangeID)
	// ReleaseKeys starts to delete the keys of an ending key lease, or to prune the list of keys of
	// a live one.
	ReleaseKeys(leaseKey []byte)
	// Changed tells the node that the replica has published a new status (a Visible). The flag
	// `serving` is true if the placement service must learn of the new status promptly. The replica
	// sets the flag in these cases:
	//   - It has started or stopped serving as leader.
	//   - It has made progress in reconfiguring a chain or in switching the replication protocol.
	Changed(r base.RangeID, serving bool)
	// Fatal stops the node, because its state can no longer be trusted.
	Fatal(err error)
}

// Installer is a received snapshot whose files have been staged and verified.
type Installer interface {
	// Install atomically installs the snapshot together with stateRecord, the range's encoded
	// state, and with the remnant of a replica that the range absorbs. All become visible and
	// durable.
	Install(stateRecord []byte, remnants ...*command.State) error
	// Abort drops the staged files.
	Abort()
}

// Options configure a replica.
type Options struct {
	State            *command.State
	Node             base.NodeID // the node this replica is on
	Machine          Machine
	Log              *logstore.Log
	Engine           engine.Engine
	Env              Env
	ProtocolSwitcher ProtocolSwitcher
	Lease            func() (sent, until clock.Mono) // returns the node's lease; see replication.Start
	Steady           clock.Steady
	Oracle           *oracle.Oracle // nil except on the system range
	Dispatch         dispatch.Options
	Features         *Features // shared by all replicas of the node
	// Progress is shared by all replicas of the node. If it is nil, no deadline is prolonged.
	Progress *Progress
	// RequestLog is shared by the replicas of one worker, and speeds up request deduplication. If
	// it is nil, every request searches the store for an earlier attempt.
	RequestLog *mvcc.RequestLog
	Logger     *slog.Logger
	Observe    *observe.Listener
	// KeepEntries is how many applied entries stay in the log for slow followers.
	KeepEntries uint64
	// Backlog limits the number of further entries that the node's logs keep for followers that are
	// catching up. Nil means no limit.
	Backlog *admission.Pool
	// SpareDisk returns the node's free disk space above its reserve, in bytes. It may be nil.
	SpareDisk func() uint64
	// Unsaved limits the memory for log entries that have not been written to disk yet. All
	// replicas of the node share it. Nil means no limit.
	Unsaved *admission.Pool
	// Watches is the memory pool for the recent changes of watched ranges, and for the timers of
	// key leases. Nil means no limit.
	Watches *admission.Pool
	// LowDisk reports whether the node has too little disk space to accept new data. It may be nil.
	LowDisk func() bool
	// DiskSpeed decides when a slow disk makes the node give up leadership. It may be nil.
	DiskSpeed DiskSpeed
	// InContact reports whether the node's heartbeats reach placement, and thus the system range.
	// It is nil if the node sends none; the range then never sleeps.
	InContact func() bool
	// LastOutage returns the latest time at which the node was out of contact or its disk was
	// stalled, or 0. It may be nil.
	LastOutage func(now clock.Mono) clock.Mono
	// Silent reports whether placement receives no heartbeats from a node. It may be nil.
	Silent func(base.NodeID) bool
	// TimeJumps is set on a development node; see command.Local.
	TimeJumps bool
	// MaxQueued limits the length of each queue of waiting requests. For example, one queue holds
	// the requests that wait for a timestamp.
	MaxQueued int
}

// Replica is one replica of a range. It implements scheduler.Replica.
type Replica struct {
	opts       Options
	id         base.RangeID
	state      *command.State
	partitions []base.PartitionID // empty unless the range belongs to a topic
	machine    Machine
	env        Env

	status replication.Status
	leader *leaderState // nil unless this replica leads and has applied its term's first entry
	held   []Item       // requests that wait until the leader is ready; see Replica.hold

	applier     applier
	txnTable    twophase.TxnTable // the transactions that hold locks in this range
	appended    appendedWrites    // writes that are in the log but whose outcome is not known yet
	newest      []*ReadIndex      // reads that are waiting to be served, and that need the newest versions
	waits       []*Wait           // requests that wait for entries to be applied
	changes     changeFeed        // serves the watches of the range's keys
	leaseTimers leaseTimers
	// readClosed is the highest timestamp of a read index request for all keys whose index this
	// replica has applied. See closedTimestamp.
	readClosed base.Timestamp
	token      uint64 // ID of the most recent request to the timestamp oracle
	// savesBegun counts the log writes that this replica has started, and savesEnded counts those
	// that have completed. The difference is the number in flight.
	savesBegun, savesEnded uint64
	unsaved                unsaved
	race                   saveRace

	switching switchState
	merging   merging
	load      load.Meter
	snap      snapshots
	trunc     truncation
	catchUp   catchUp
	ticks     uint64
	visible   atomic.Pointer[Visible]
	witness   witness
	clean     Clean
	size      atomic.Pointer[size]
	// broken is set after a storage failure. The in-memory state may then be ahead of the store, so
	// the replica serves no more requests.
	broken bool
}

var _ scheduler.Replica = (*Replica)(nil)

// New returns a replica. The replica stays inactive until it is added to a worker.
func New(o Options) *Replica {
	o.KeepEntries = cmp.Or(o.KeepEntries, 4096)
	o.MaxQueued = cmp.Or(o.MaxQueued, 16384)
	r := &Replica{opts: o, id: o.State.Descriptor.Range, state: o.State, machine: o.Machine, env: o.Env}
	r.opts.Machine = nil // drop this reference, so that the machine can be freed after a protocol switch
	r.partitions = partitionsOf(&o.State.Descriptor)
	r.applier.r, r.unsaved.share, r.clean.lease, r.clean.steady = r, o.Unsaved, o.Lease, o.Steady
	r.applier.requestLog = o.RequestLog.Above(r.state.LastTimestamp)
	r.status = r.machine.Status()
	r.witness.replica = r.state.Replica
	r.switching = switchState{r: r, durable: r.state.Next != 0}
	r.rebuildTxnTable()
	r.leaseTimers.load(r)
	r.publish()
	return r
}

// Range implements scheduler.Replica.
func (r *Replica) Range() base.RangeID { return r.id }

func (r *Replica) leaderNode() base.NodeID {
	if r.status.IsLeader {
		return r.opts.Node
	}
	return r.state.Descriptor.NodeOf(r.status.Leader)
}

// notLeader returns a NotLeader error that names the leader's node. During a leadership transfer,
// the leader may be unknown. The error then names the node that is taking over.
func (r *Replica) notLeader() *fault.Error {
	node := r.leaderNode()
	if node == 0 {
		node = r.state.Descriptor.NodeOf(r.status.Successor)
	}
	return fault.NotLeaderOf(r.id, node)
}

// fatal stops the node (S6). It first marks this replica as broken, so that the replica serves no
// more requests.
func (r *Replica) fatal(err error) {
	r.broken = true
	r.env.Fatal(err)
}

// Deliver implements scheduler.Replica. The item must implement this package's Item.
func (r *Replica) Deliver(now clock.Mono, item scheduler.Item) bool {
	if r.broken {
		item.Reject(fault.New(fault.Stopped, "the storage of range %d failed on this node", r.id).OnRange(r.id).
			WithRemedy("check the node's log for the cause"))
		return false
	}
	_, message := item.(*Message) // most messages are heartbeats or heartbeat responses, which create no work
	if !message {
		r.evacuate(now)
	}
	item.(Item).deliver(r, now)
	return !message || r.hasWork()
}

// hasWork reports whether the replica may have work to do after a tick or a message. For an idle
// range, the result is usually false, so the worker can skip the replica.
func (r *Replica) hasWork() bool {
	st := r.machine.Status()
	return st.Pending || st.Asleep != r.status.Asleep || r.trunc.due ||
		r.leader != nil && r.leader.hasWork() || len(r.held)+len(r.newest)+len(r.waits)+len(r.applier.queue) > 0
}

// Tick implements scheduler.Replica.
func (r *Replica) Tick(now clock.Mono) bool {
	if r.broken {
		r.expire(now)
		return false
	}
	r.ticks++
	r.machine.Notice(now, replication.Tick{})
	// Check here whether the replica has become eligible to serve reads locally. An idle chain
	// replica has no other chance to find out, because the worker calls it only for ticks.
	if r.status.Active {
		r.status.LeaseAfter = r.switching.status().LeaseAfter
		r.clean.accept(&r.status, r.state.Applied.Index, nil)
	}
	r.expire(now)
	r.leaseTimers.startUndated(now)
	r.checkDisk(now)
	if r.leader != nil {
		r.leader.tick(now)
		r.leader.offerSleep(now)
	}
	r.trunc.due = r.ticks%8 == 0 && r.trunc.worthwhile(r)
	return r.hasWork()
}

// Quiescent implements scheduler.Replica.
func (r *Replica) Quiescent() bool {
	return !r.broken && r.machine.Status().Quiescent && len(r.appended.list) == 0 && !r.trunc.worthwhile(r) &&
		r.changes.recent == nil && (r.leader == nil || !r.leader.needsTicks())
}

// expire rejects the queued requests whose deadline has passed.
func (r *Replica) expire(now clock.Mono) {
	r.held = expire(r.held, now, r.notReady)
	r.appended.expire(now, r.id)
	r.newest = expire(r.newest, now, func(*ReadIndex) *fault.Error { return r.noQuorum() })
	r.waits = expire(r.waits, now, func(*Wait) *fault.Error { return r.noQuorum() })
	r.expireChangeRequests(now)
	if r.leader != nil {
		r.leader.expire(now)
	}
}

// Wake implements scheduler.Replica.
func (r *Replica) Wake(now clock.Mono) clock.Mono {
	if r.broken {
		return 0
	}
	if r.leader == nil {
		return r.status.ReadyAt
	}
	return earliest(r.status.ReadyAt, r.leader.nextWake(now))
}

// nextWake returns when the leader next has something to do, or 0 for never.
func (l *leaderState) nextWake(now clock.Mono) clock.Mono {
	at := earliest(l.holdEnds(), l.lazy.deadline, l.nextDuty(now), l.nextDispatchAt(now), l.fetches.retryAt)
	if l.oracle != nil {
		at = earliest(at, l.oracle.oracle.NextWake(now))
	}
	return at
}

func earliest(times ...clock.Mono) clock.Mono {
	var first clock.Mono
	for _, t := range times {
		if t != 0 && (first == 0 || t < first) {
			first = t
		}
	}
	return first
}

// Notify implements scheduler.Replica.
func (r *Replica) Notify(now clock.Mono) {
	l := r.leader
	if l == nil {
		return
	}
	if l.oracle != nil {
		l.oracle.step(now)
	}
	if ends := l.holdEnds(); ends != 0 && ends <= now {
		l.endHold(now)
	}
	if l.lazy.deadline != 0 && l.lazy.deadline <= now {
		l.appendLazy()
	}
}

// Collect implements scheduler.Replica.
func (r *Replica) Collect(now clock.Mono, t *scheduler.Iteration) {
	if r.broken {
		return
	}
	r.noteRole(now)
	if r.switching.next != nil {
		r.switching.saveNext(t)
		return
	}
	if r.leader != nil {
		r.leader.fetchTimestamps(now)
	}
	if r.trunc.due {
		r.trunc.due = false
		r.trunc.truncate(now, r, t)
	}
	rd, ok := r.machine.Ready(now)
	r.clean.accept(&r.status, r.state.Applied.Index, rd.Entries)
	r.unsaved.begin(rd.Save)
	if !ok {
		return
	}
	if rd.Snapshot != nil {
		r.install(now, t, rd.Snapshot)
		if r.broken {
			return
		}
	}
	r.applier.add(rd.Committed)
	r.snap.drop() // discard a received snapshot that the replication protocol did not accept
	if len(rd.Entries) > 0 {
		t.Batch.Append(r.opts.Log, rd.Entries)
		bytes := r.trunc.grew(rd.Entries)
		if r.status.Role == base.RoleSyncing {
			r.opts.Observe.Repaired(observe.Repair{By: observe.ByLog, Bytes: bytes})
		}
	}
	if rd.HardState.Term != 0 && (rd.MustSync || len(rd.Entries) > 0) {
		t.Batch.SetHardState(r.opts.Log, rd.HardState)
	}
	if rd.MustSync {
		t.MustSync()
	}
	if rd.Save {
		t.NotifySaved(r)
		r.savesBegun++
		r.race.begin(now, r.savesBegun, rd.Entries)
	}
	r.send(now, t, &rd)
}

func (r *Replica) send(now clock.Mono, t *scheduler.Iteration, rd *replication.Ready) {
	for i := range rd.Early {
		out := &rd.Early[i]
		if out.Message.Snapshot != nil {
			r.sendSnapshot(now, out)
			continue
		}
		r.setUrgency(out)
		t.SendEarly(out)
	}
	for i := range rd.Late {
		r.setUrgency(&rd.Late[i])
		t.SendLate(&rd.Late[i])
	}
}

// setUrgency makes the system range's messages take the control connection (O2). That range has few
// entries, and the oracle stops if they wait (T3).
func (r *Replica) setUrgency(out *replication.Outgoing) {
	if r.id == base.SystemRange {
		out.Urgent = true
	}
}

// Saved implements scheduler.Replica.
func (r *Replica) Saved(now clock.Mono) {
	r.savesEnded++
	r.race.end(r.savesEnded)
	r.unsaved.end()
	switch {
	case r.broken:
	case r.switching.save != 0 && r.savesEnded == r.switching.save:
		r.switching.begin(now)
	default:
		r.machine.Saved(now)
	}
}

// Finish implements scheduler.Replica.
func (r *Replica) Finish(now clock.Mono) bool {
	if r.broken {
		return false
	}
	r.applier.run(now)
	if r.broken {
		return false
	}
	r.releaseNeighbour()
	r.noteRole(now)
	more := r.leader != nil && r.leader.work(now)
	r.readNewest(now)
	r.waits = slices.DeleteFunc(r.waits, r.completeWait)
	r.publish()
	r.serveChanges()
	return more || r.machine.Status().Pending
}

// noteRole refreshes r.status, and creates or discards the leader state if the term or the role has
// changed.
func (r *Replica) noteRole(now clock.Mono) {
	was := r.status
	r.status = r.switching.status()
	r.witness.term.Store(r.status.Term) // Collect comes here before it sends any vote
	began := r.status.IsLeader && (!was.IsLeader || was.Term != r.status.Term)
	if was.IsLeader && (began || !r.status.IsLeader) {
		r.stopLeading(r.notLeader())
		r.opts.Observe.LeadershipLost(observe.Leadership{Range: r.id, Term: r.status.Term, Leader: r.leaderNode()})
	}
	if began {
		r.opts.Observe.LeadershipWon(observe.Leadership{Range: r.id, Term: r.status.Term, Leader: r.opts.Node})
	}
	switch {
	case !r.status.IsLeader && !r.status.Campaigning && len(r.held) > 0: // this replica did not win the election
		rejectAll(r.held, r.notLeader())
		r.held = nil
	case !r.status.IsLeader:
	case r.leader == nil && !r.switching.sealed() && r.status.TermStart > 0 &&
		r.state.Applied.Index >= r.status.TermStart:
		r.startLeading(now)
	case r.leader != nil && was.Successor != 0 && r.status.Successor == 0:
		r.deliverHeld(now) // the leadership transfer failed, so serve the waiting requests
	}
}

// Stop implements scheduler.Replica.
func (r *Replica) Stop() {
	cause := fault.New(fault.Stopped, "range %d was stopped on this node", r.id).OnRange(r.id)
	r.witness.term.Store(0)
	r.stopLeading(cause)
	r.appended.failAmbiguous(math.MaxUint64, r.id)
	rejectAll(r.newest, cause)
	rejectAll(r.waits, cause)
	r.newest, r.waits = nil, nil
	rejectAll(r.changes.waiting, cause)
	r.changes.waiting = nil
	r.dropRecentChanges()
	r.leaseTimers.drop()
	r.snap.drop()
	if s := r.merging.snapshot; s != nil {
		s.Files.Abort()
	}
	r.unsaved.drop()
	r.catchUp.account(r, 0)
	r.machine.Stop()
}
