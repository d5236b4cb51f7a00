package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/reservation"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// leaderState holds the state that a replica has only while it leads its range, as Raft leader or
// as head of a chain. It is created when the first entry of the term is applied (K3, K4). It is
// discarded when the term ends, so no state leaks into the next term. Only writes that are already
// in the log are tracked for longer; see appendedWrites.
type leaderState struct {
	r *Replica

	fetches timestampFetches
	// awaitingTimestamp holds the writes for which the leader has not yet requested a timestamp
	// from the timestamp oracle.
	awaitingTimestamp []*Proposal
	// timestampRetries counts the writes that are waiting for a new timestamp because their
	// previous timestamp was too low. New reads wait while the count is nonzero.
	timestampRetries int
	// lastTimestamp is the highest write timestamp so far. It includes both the writes appended in
	// this term and the writes applied in earlier terms.
	lastTimestamp base.Timestamp
	// lastTime is the most recent oracle timestamp that this leader has put into a command's Time
	// field. That field is for commands that need the current time but no write timestamp.
	lastTime base.Timestamp
	// readWatermark is the highest timestamp at which a read was admitted in this term. Every later
	// write must have a higher timestamp (K4).
	readWatermark base.Timestamp
	lastSplit     uint64 // index of the last split appended in this term
	groupsIndex   uint64 // see Visible.GroupsIndex
	beganMS       int64  // the range's replicated clock, in ms, at the start of this leadership
	// lead is the lead that the range will have once it has applied its log; see recordLead.
	lead base.Lead

	lazy         lazyQueue
	inFlight     inFlightCommands
	reads        pendingReads
	duties       []duty // those of the next seven that the range needs
	firing       firing
	guards       guards
	sweeps       sweeps
	planner      planner
	expiry       expiry
	tombstones   tombstones
	awaited      awaitedJobs
	rates        rates
	origins      origins
	reservations reservation.Table
	lockWaiters  []lockWaiter         // the lock wait queue, oldest request first
	events       *dispatch.Dispatcher // nil unless the range belongs to a topic
	recording    []Item               // requests that wait until assignments are committed
	oracle       *oracleRole          // nil unless this is the system range

	hold *backupHold // set while a backup has paused writes to the range
	// a KindSweepAttempts command, which deletes old two-phase commit records, is in flight
	sweepingAttempts bool
	raisingLevel     bool // a KindRaiseFeature command for the dispatcher is in flight

	effects command.Effects // side effects of the entries that are being applied
	batch   nextBatch
	round   dispatchRound // the current round of deliveries; a field, so that it needs no allocation
}

// startLeading creates the leader state, after the first entry of the term has been applied.
//
// The new leader does not need to know which reads its predecessors served, so readWatermark starts
// at zero. Every timestamp that it fetches from the oracle is higher than the timestamps of those
// reads (K4).
func (r *Replica) startLeading(now clock.Mono) {
	l := &leaderState{r: r, lastTimestamp: r.state.LastTimestamp, beganMS: r.state.Clock.Millis()}
	l.lead = r.state.Lead
	if len(r.partitions) > 0 {
		l.events = dispatch.New(r.opts.Dispatch)
	}
	l.startDuties(now)
	r.leader = l
	if r.opts.Oracle != nil {
		l.oracle = newOracleRole(l, now)
	}
	r.deliverHeld(now)
}

// restoreFinished resets the in-memory state after a restore from a backup has replaced the range's
// data.
func (r *Replica) restoreFinished(now clock.Mono) {
	r.applier.requestLog = r.opts.RequestLog.Above(r.state.LastTimestamp)
	r.leaseTimers.load(r)
	if l := r.leader; l != nil {
		l.end(r.notLeader())
		r.startLeading(now) // this also makes the leader ignore replies to its earlier timestamp requests
	}
}

// end rejects all requests that are queued in the leader state, and ends its delivery sessions.
func (l *leaderState) end(cause *fault.Error) {
	rejectAll(l.awaitingTimestamp, cause)
	for _, a := range l.fetches.inFlight {
		rejectAll(a.writes, cause)
		rejectAll(a.reads, cause)
	}
	rejectAll(l.reads.awaitingTimestamp, cause)
	rejectAll(l.reads.blocked, cause)
	rejectAll(l.reads.unconfirmed, cause)
	l.reservations.Close(cause)
	rejectAll(l.lockWaiters, cause)
	rejectAll(l.lazy.list, cause)
	if l.hold != nil && !l.hold.drained {
		l.hold.Reject(cause)
	}
	if l.events != nil {
		l.endDeliveries(cause)
	}
	if l.oracle != nil {
		l.oracle.end(cause)
	}
}

// stopLeading discards the leader state and rejects the requests that are not in the log yet.
// Writes that are already in the log keep waiting in r.appended, because they may still commit
// (K3).
func (r *Replica) stopLeading(cause *fault.Error) {
	held, l := r.held, r.leader
	r.held, r.leader = nil, nil
	rejectAll(held, cause)
	if l != nil {
		l.end(cause)
	}
}

// leaderFor returns the leader state for a request that only the leader can serve. If it returns
// nil, the request has already been handled in one of two ways:
//   - It was rejected, because this replica is not the leader.
//   - It was queued, because this replica is campaigning or is not ready to serve yet.
func (r *Replica) leaderFor(q Item) *leaderState {
	// Check the current status before rejecting the request, because r.status can be stale. A
	// message earlier in this iteration of the worker loop might have made the replica a leader or
	// candidate.
	if !r.status.IsLeader {
		if now := r.switching.status(); !now.IsLeader && !now.Campaigning {
			if now.Asleep { // the request may have come here because the leader does not respond
				r.machine.Notice(0, replication.Wake{})
			}
			f := r.notLeader()
			if (r.status.Asleep || now.LeaderUnheard) && r.opts.Silent != nil && r.opts.Silent(f.Leader) {
				f = fault.NotLeaderOf(r.id, 0) // a request to that node would wait for its whole timeout
			}
			q.Reject(f)
			return nil
		}
	}
	if r.leader == nil {
		r.hold(q)
	}
	return r.leader
}

// holds reports whether the range's writes are paused, so that requests that need a log entry must
// wait.
func (r *Replica) holds() bool { return r.pausedBriefly() || r.state.Restoring() }

// pausedBriefly reports whether writes are paused for a leadership transfer, a backup or a merge.
func (r *Replica) pausedBriefly() bool {
	return r.status.Successor != 0 || r.leader != nil && r.leader.hold != nil || r.state.Frozen()
}

// hold queues a request until this replica can serve it. If another replica becomes leader instead,
// the request is rejected without effect.
func (r *Replica) hold(q Item) {
	if len(r.held) >= r.opts.MaxQueued {
		q.Reject(r.busy())
		return
	}
	r.held = append(r.held, q)
}

// deliverHeld retries the requests that were queued because this replica was not ready to serve
// them.
func (r *Replica) deliverHeld(now clock.Mono) {
	held := r.held
	r.held = nil
	for _, q := range held {
		r.Deliver(now, q)
	}
}

// notReady returns the error for a request that timed out before this replica was ready to serve
// it.
func (r *Replica) notReady(Item) *fault.Error {
	switch {
	case r.status.Successor != 0:
		return fault.New(fault.Deadline, "the leadership of range %d is being transferred to another replica",
			r.id).OnRange(r.id)
	case r.state.Restoring():
		return fault.New(fault.Deadline, "range %d is being restored from a backup", r.id).OnRange(r.id).
			WithRemedy(command.RestoringRemedy)
	case r.state.Frozen():
		return fault.New(fault.Deadline, "range %d is waiting for a merge", r.id).OnRange(r.id).
			WithRemedy("see `almanac cluster operators`")
	case r.holds():
		return fault.New(fault.Deadline, "writes to range %d are paused for a backup", r.id).OnRange(r.id)
	}
	return fault.New(fault.Deadline, "range %d has a new leader that is not ready yet", r.id).OnRange(r.id)
}

// hasWork reports whether the leader has work that a later tick or message could unblock. Such work
// is waiting for a timestamp, for a timeout, or for confirmation that this replica is still the
// leader.
func (l *leaderState) hasWork() bool {
	return l.oracle != nil || !l.reservations.Empty() || l.events != nil && l.events.NeedsTicks() ||
		l.reads.len() > 0 || l.shouldFetch()
}

// needsTicks reports whether requests or transactions have deadlines, which only a tick can notice.
// It need not repeat the conditions of hasWork.
func (l *leaderState) needsTicks() bool {
	return len(l.fetches.inFlight)+len(l.awaitingTimestamp)+len(l.lockWaiters) > 0 || !l.r.txnTable.Empty()
}

// tick does the leader's periodic work. For example, it expires key reservations and idle sessions,
// and starts recovery of abandoned transactions.
func (l *leaderState) tick(now clock.Mono) {
	l.origins.tick(now)
	l.prolongWrites(now)
	l.leaveJointConfig(now)
	l.recoverStaleTxns(now)
	l.reservations.Expire(now)
	l.resumeLockWaiters(now)
	if l.events != nil {
		if lastOutage := l.r.opts.LastOutage; lastOutage != nil {
			l.events.Excuse(lastOutage(now))
		}
		if stalled := l.watchTimestamps(now); stalled { // Nacks and results need the oracle's time.
			l.events.Excuse(now)
		}
		l.events.Expire(now, l.r.emit)
		l.proposeDispatchReports(now)
	}
	if l.oracle != nil {
		l.oracle.tick(now)
	}
}

// expire rejects the leader's queued requests whose deadline has passed.
func (l *leaderState) expire(now clock.Mono) {
	noQuorum := func(*ReadIndex) *fault.Error { return l.r.noQuorum() }
	noTimestamp := func(*ReadIndex) *fault.Error { return l.noTimestamp() }
	l.awaitingTimestamp = expire(l.awaitingTimestamp, now, l.expireWrite)
	l.recording = expire(l.recording, now, func(Item) *fault.Error { return l.r.noQuorum() })
	l.lockWaiters = expire(l.lockWaiters, now, func(w lockWaiter) *fault.Error { return w.conflict })
	l.reads.awaitingTimestamp = expire(l.reads.awaitingTimestamp, now, noTimestamp)
	l.reads.blocked = expire(l.reads.blocked, now, noQuorum)
	l.reads.unconfirmed = expire(l.reads.unconfirmed, now, noQuorum)
	for i := range l.fetches.inFlight {
		a := &l.fetches.inFlight[i]
		a.reads = expire(a.reads, now, noTimestamp)
		a.writes = expire(a.writes, now, l.expireWrite)
	}
	if l.oracle != nil {
		l.oracle.expire(now)
	}
}

// work serves the requests that became ready during this iteration of the worker loop, runs the
// duties, and delivers events that are due. It returns true if the worker should run another
// iteration immediately.
func (l *leaderState) work(now clock.Mono) bool {
	l.respondToHold()
	l.resumeReads(now)
	if l.oracle != nil {
		l.oracle.serveWaiting(now)
	}
	for _, d := range l.duties {
		d.run(now)
	}
	more := l.dispatchDue(now) || l.shouldFetch()
	l.batch.endIteration(now, l.events != nil && l.events.HasCredit())
	l.inFlight.noteTime(now)
	return more
}

// applied updates the leader's in-memory state. It runs after a batch of log entries has been
// applied and made visible to readers.
func (l *leaderState) applied(now clock.Mono) {
	l.noteProgress(now)
	appendedAt := l.inFlight.prune(l.r.state.Applied.Index, now, l.r.opts.Observe.CommandCommitted)
	// With no further entry to carry the commit index, the protocol would delay it by some
	// milliseconds, and with it the watches on other replicas.
	if now < l.r.changes.followerWatchesUntil && len(l.inFlight) == 0 {
		l.r.machine.Notice(now, replication.Awaited{Index: l.r.state.Applied.Index})
	}
	l.resumeLockWaiters(now)
	if l.oracle != nil {
		l.oracle.boundApplied(now)
	}
	fx := &l.effects
	for _, d := range l.duties {
		d.applied(now, fx)
	}
	if l.events == nil {
		return
	}
	defer fx.Reset()
	for i := range fx.Groups {
		c := &fx.Groups[i]
		if err := l.events.Changed(l.r.opts.Engine, c); err != nil {
			l.r.fatal(fmt.Errorf("range %d cannot read group %d: %w", l.r.id, c.Group, err))
			return
		}
	}
	l.forwardCancels()
	for _, key := range fx.Unblocked {
		l.events.Unblocked(key)
	}
	for _, p := range fx.Released {
		if err := l.events.Released(l.r.opts.Engine, p); err != nil {
			l.r.fatal(fmt.Errorf("range %d cannot read the groups of partition %v: %w", l.r.id, p, err))
			return
		}
	}
	if fx.GroupsChanged {
		l.groupsIndex = l.r.state.Applied.Index
	}
	if fx.Acked+fx.Failed+fx.Dead+fx.Expired > 0 {
		l.r.opts.Observe.Settled(observe.Settled{
			Acked: fx.Acked, Failed: fx.Failed, Dead: fx.Dead, Expired: fx.Expired,
		})
	}
	// Count the events that transactions have just committed against the rate limit. Events outside
	// transactions were already counted before they were proposed.
	l.rates.events.Take(float64(fx.Committed))
	l.rates.bytes.Take(float64(fx.CommittedBytes))
	if fx.OverQuota > 0 {
		l.r.opts.Observe.EventsRejected(observe.Rejected{By: observe.Quota, Events: fx.OverQuota})
	}
	for _, e := range fx.Published {
		if e.Due {
			l.events.Raised(e.Partition)
			l.batch.appendedAt = appendedAt
		}
	}
}
