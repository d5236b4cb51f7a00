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
)

// leaderState is all that a replica has only while it orders its range. It is made when the
// first entry of the term is applied (K3, K4) and dropped when the term ends, so nothing of
// one term reaches into the next. Writes that were appended outlive it: see appendedWrites.
type leaderState struct {
	r *Replica

	fetches           timestampFetches
	awaitingTimestamp []*Proposal    // no timestamp was asked for yet
	timestampRetries  int            // writes that need another timestamp and are not appended yet
	lastTimestamp     base.Timestamp // highest stamp appended in this term, or applied before it
	lastTime          base.Timestamp // of the last command that needed only a time
	readWatermark     base.Timestamp // highest timestamp at which a read was allowed in this term
	lastSplit         uint64         // index of the last split appended in this term
	beganMS           int64          // the range's clock when the term began here

	lazy         lazyQueue
	inFlight     inFlightCommands
	reads        pendingReads
	firing       firing
	guards       guards
	sweeps       sweeps
	rates        rates
	origins      origins
	reservations reservation.Table
	lockWaiters  []lockWaiter         // the oldest first
	events       *dispatch.Dispatcher // on a topic's range
	oracle       *oracleRole          // on the system range

	hold             *backupHold // for a backup; nil: there is none
	sweepingAttempts bool        // a Sweep of transactions is not answered yet

	effects command.Effects // of the entries that are being applied
	// dispatchConfirmSince is when hand-out first asked whether this replica still orders, for the
	// batch that waits for the answer; 0: none does.
	dispatchConfirmSince clock.Mono
}

// startLeading makes the orderer of the term whose first entry was just applied. Nothing is
// promised yet: later fetches of timestamps exceed every promise of earlier terms (K4).
func (r *Replica) startLeading(now clock.Mono) {
	l := &leaderState{r: r, lastTimestamp: r.state.LastTimestamp, beganMS: r.state.Clock.Millis()}
	l.sweeps.leader, l.guards.leader = l, l
	// an earlier orderer may have been ahead
	l.firing = firing{leader: l, leadMS: firstLeadMS, clockPassedAt: now.Add(milliseconds(MaxLeadMS + 1))}
	if len(r.partitions) > 0 {
		l.events = dispatch.New(r.opts.Dispatch)
	}
	r.leader = l
	if r.opts.Oracle != nil {
		l.oracle = newOracleRole(l, now)
	}
	r.deliverHeld(now)
}

// restoreFinished begins anew with what a backup has brought, as after a snapshot.
func (r *Replica) restoreFinished(now clock.Mono) {
	r.applier.requestLog = r.opts.RequestLog.Above(r.state.LastTimestamp)
	if l := r.leader; l != nil {
		l.end(r.notLeader())
		r.startLeading(now) // no stamp that was asked for before counts any more
	}
}

// end refuses all requests that only this orderer could have served.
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
		l.events.EndAll(cause, l.r.emit)
	}
	if l.oracle != nil {
		l.oracle.end(cause)
	}
}

// stopLeading drops the orderer. Its writes stay among the appended writes, because they may still
// be committed (K3).
func (r *Replica) stopLeading(cause *fault.Error) {
	held, l := r.held, r.leader
	r.held, r.leader = nil, nil
	rejectAll(held, cause)
	if l != nil {
		l.end(cause)
	}
}

// leaderFor returns the orderer for a request that needs one; nil if the request was refused
// because another replica orders, or held because this one can't serve yet.
func (r *Replica) leaderFor(q Item) *leaderState {
	if !r.status.IsLeader { // a message of this turn may have changed that
		if now := r.switching.status(); !now.IsLeader && !now.Standing {
			q.Reject(r.notLeader())
			return nil
		}
	}
	if r.leader == nil {
		r.hold(q)
	}
	return r.leader
}

// holds says whether this replica holds the requests that need an entry in the log: another one is
// about to order, a backup is being made, or the range is being restored from one.
func (r *Replica) holds() bool {
	return r.status.Successor != 0 || r.leader != nil && r.leader.hold != nil || r.state.Restoring()
}

// hold keeps a request until this replica can serve it, or until another one can: then it is
// refused, and nothing was done.
func (r *Replica) hold(q Item) {
	if len(r.held) >= r.opts.MaxQueued {
		q.Reject(r.busy())
		return
	}
	r.held = append(r.held, q)
}

// deliverHeld takes up the requests that were held.
func (r *Replica) deliverHeld(now clock.Mono) {
	held := r.held
	r.held = nil
	for _, q := range held {
		r.Deliver(now, q)
	}
}

// notReady says why a request was held until its deadline.
func (r *Replica) notReady(Item) *fault.Error {
	switch {
	case r.status.Successor != 0:
		return fault.New(fault.Deadline, "range %d is being handed over to another replica", r.id).OnRange(r.id)
	case r.state.Restoring():
		return fault.New(fault.Deadline, "range %d is being restored from a backup", r.id).OnRange(r.id).
			WithRemedy(command.RestoringRemedy)
	case r.holds():
		return fault.New(fault.Deadline, "range %d is held for a backup", r.id).OnRange(r.id)
	}
	return fault.New(fault.Deadline, "range %d has a new leader that is not ready yet", r.id).OnRange(r.id)
}

// hasWork says whether something waits for a lease, or for the time.
func (l *leaderState) hasWork() bool {
	return l.oracle != nil || l.guards.notified || !l.reservations.Empty() || l.events != nil && l.events.Sessions() > 0 ||
		l.reads.len() > 0 || l.shouldFetch()
}

// tick follows the time: sessions that fell silent, and the oracle's status and its move.
func (l *leaderState) tick(now clock.Mono) {
	l.origins.tick(now)
	l.leaveJointConfig(now)
	l.recoverStaleTxns(now)
	l.reservations.Expire(now)
	l.resumeLockWaiters(now)
	if l.events != nil {
		l.events.Expire(now, l.r.emit)
		l.proposeDispatchReports()
		l.guards.tick()
	}
	if l.oracle != nil {
		l.oracle.tick(now)
	}
}

// expire refuses the requests whose callers stopped waiting.
func (l *leaderState) expire(now clock.Mono) {
	noQuorum := func(*ReadIndex) *fault.Error { return l.r.noQuorum() }
	noTimestamp := func(*ReadIndex) *fault.Error { return l.noTimestamp() }
	l.awaitingTimestamp = expire(l.awaitingTimestamp, now, l.expireWrite)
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

// work serves the requests that this turn unblocked and hands out events that are due. True
// means that there is more to do at once.
func (l *leaderState) work(now clock.Mono) bool {
	l.respondToHold()
	l.resumeReads(now)
	if l.oracle != nil {
		l.oracle.serveWaiting(now)
	}
	return l.dispatchDue(now) || l.sweeps.work(now) || l.shouldFetch()
}

// applied takes note of a batch that has become visible.
func (l *leaderState) applied(now clock.Mono) {
	l.inFlight.prune(l.r.state.Applied.Index)
	l.resumeLockWaiters(now)
	if l.oracle != nil {
		l.oracle.boundApplied(now)
	}
	if l.events == nil {
		return
	}
	l.firing.applied(now, l.r.state.Clock)
	fx := &l.effects
	defer fx.Reset()
	for i := range fx.Groups {
		c := &fx.Groups[i]
		if err := l.events.Changed(l.r.opts.Engine, c); err != nil {
			l.r.fatal(fmt.Errorf("range %d cannot read group %d: %w", l.r.id, c.Group, err))
			return
		}
	}
	l.forwardCancels()
	for _, p := range fx.Released {
		if err := l.events.Released(l.r.opts.Engine, p); err != nil {
			l.r.fatal(fmt.Errorf("range %d cannot read the groups of partition %v: %w", l.r.id, p, err))
			return
		}
		l.guards.noteRemoved()
	}
	l.sweeps.applied(now)
	if fx.Acked+fx.Failed+fx.Dead > 0 {
		l.r.opts.Observe.Settled(observe.Settled{Acked: fx.Acked, Failed: fx.Failed, Dead: fx.Dead})
	}
	// Events of transactions count when they are published. Those of plain commands have been
	// counted.
	l.rates.events.tokens -= float64(fx.Committed)
	l.rates.bytes.tokens -= float64(fx.CommittedBytes)
	if fx.OverQuota > 0 {
		l.r.opts.Observe.EventsRejected(observe.Rejected{By: observe.Quota, Events: fx.OverQuota})
	}
	for _, e := range fx.Published {
		if e.Due {
			l.events.Raised(e.Partition)
		}
		l.firing.notePending(e.Partition, e.PendingMS)
		if e.Guarded {
			l.guards.noteAdded()
		}
	}
}
