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

// orderer is all that a replica has only while it orders its range. It is made when the
// first entry of the term is applied (K3, K4) and dropped when the term ends, so nothing of
// one term reaches into the next. Writes that were appended outlive it: see appendedWrites.
type orderer struct {
	r *Replica

	asks      asks
	unstamped []*Proposal    // no timestamp was asked for yet
	restamped int            // writes that need another timestamp and are not appended yet
	lastStamp base.Timestamp // highest stamp appended in this term, or applied before it
	lastTime  base.Timestamp // of the last command that needed only a time
	promised  base.Timestamp // highest timestamp at which a read was allowed in this term
	lastSplit uint64         // index of the last split appended in this term
	beganMS   int64          // the range's clock when the term began here

	lazy     lazy
	underWay underWay
	reads    reads
	firing   firing
	guards   guards
	sweeps   sweeps
	rates    rates
	origins  origins
	turns    reservation.Table
	parked   []parked             // the oldest first
	events   *dispatch.Dispatcher // on a topic's range
	oracle   *oracleRole          // on the system range

	hold       *hold // for a backup; nil: there is none
	forgetting bool  // a Sweep of transactions is not answered yet

	effects command.Effects // of the entries that are being applied
	// handOutSince is when hand-out first asked whether this replica still orders, for the
	// batch that waits for the answer; 0: none does.
	handOutSince clock.Mono
}

// startOrdering makes the orderer of the term whose first entry was just applied. Nothing is
// promised yet: later fetches of timestamps exceed every promise of earlier terms (K4).
func (r *Replica) startOrdering(now clock.Mono) {
	o := &orderer{r: r, lastStamp: r.state.LastTimestamp, beganMS: r.state.Clock.Millis()}
	o.sweeps.o, o.guards.o = o, o
	// an earlier orderer may have been ahead
	o.firing = firing{o: o, leadMS: firstLeadMS, passed: now.Add(milliseconds(MaxLeadMS + 1))}
	if len(r.partitions) > 0 {
		o.events = dispatch.New(r.opts.Dispatch)
	}
	r.orderer = o
	if r.opts.Oracle != nil {
		o.oracle = newOracleRole(o, now)
	}
	r.deliverHeld(now)
}

// opened begins anew with what a backup has brought, as after a snapshot.
func (r *Replica) opened(now clock.Mono) {
	r.applier.tries = r.opts.RequestLog.Above(r.state.LastTimestamp)
	if o := r.orderer; o != nil {
		o.end(r.notLeader())
		r.startOrdering(now) // no stamp that was asked for before counts any more
	}
}

// end refuses all requests that only this orderer could have served.
func (o *orderer) end(why *fault.Error) {
	refuseAll(o.unstamped, why)
	for _, a := range o.asks.underWay {
		refuseAll(a.writes, why)
		refuseAll(a.reads, why)
	}
	refuseAll(o.reads.unstamped, why)
	refuseAll(o.reads.blocked, why)
	refuseAll(o.reads.unconfirmed, why)
	o.turns.Close(why)
	refuseAll(o.parked, why)
	refuseAll(o.lazy.list, why)
	if o.hold != nil && !o.hold.still {
		o.hold.Reject(why)
	}
	if o.events != nil {
		o.events.EndAll(why, o.r.emit)
	}
	if o.oracle != nil {
		o.oracle.end(why)
	}
}

// stopOrdering drops the orderer. Its writes stay among the appended writes, because they may still
// be committed (K3).
func (r *Replica) stopOrdering(why *fault.Error) {
	held, o := r.held, r.orderer
	r.held, r.orderer = nil, nil
	refuseAll(held, why)
	if o != nil {
		o.end(why)
	}
}

// ordering returns the orderer for a request that needs one; nil if the request was refused
// because another replica orders, or held because this one can't serve yet.
func (r *Replica) ordering(q Item) *orderer {
	if !r.status.IsLeader { // a message of this turn may have changed that
		if now := r.life.status(); !now.IsLeader && !now.Standing {
			q.Reject(r.notLeader())
			return nil
		}
	}
	if r.orderer == nil {
		r.hold(q)
	}
	return r.orderer
}

// holds says whether this replica holds the requests that need an entry in the log: another one is
// about to order, a backup is being made, or the range is being restored from one.
func (r *Replica) holds() bool {
	return r.status.Successor != 0 || r.orderer != nil && r.orderer.hold != nil || r.state.Restoring()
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

// stirred says whether something waits for a lease, or for the time.
func (o *orderer) stirred() bool {
	return o.oracle != nil || o.guards.told || !o.turns.Empty() || o.events != nil && o.events.Sessions() > 0 ||
		o.reads.len() > 0 || o.wantsStamps()
}

// tick follows the time: sessions that fell silent, and the oracle's status and its move.
func (o *orderer) tick(now clock.Mono) {
	o.origins.tick(now)
	o.settleMembers(now)
	o.endOld(now)
	o.turns.Expire(now)
	o.unpark(now)
	if o.events != nil {
		o.events.Expire(now, o.r.emit)
		o.report()
		o.guards.tick()
	}
	if o.oracle != nil {
		o.oracle.tick(now)
	}
}

// expire refuses the requests whose callers stopped waiting.
func (o *orderer) expire(now clock.Mono) {
	noMajority := func(*ReadIndex) *fault.Error { return o.r.noMajority() }
	noStamp := func(*ReadIndex) *fault.Error { return o.noStamp() }
	o.unstamped = expire(o.unstamped, now, o.giveUp)
	o.parked = expire(o.parked, now, func(w parked) *fault.Error { return w.why })
	o.reads.unstamped = expire(o.reads.unstamped, now, noStamp)
	o.reads.blocked = expire(o.reads.blocked, now, noMajority)
	o.reads.unconfirmed = expire(o.reads.unconfirmed, now, noMajority)
	for i := range o.asks.underWay {
		a := &o.asks.underWay[i]
		a.reads = expire(a.reads, now, noStamp)
		a.writes = expire(a.writes, now, o.giveUp)
	}
	if o.oracle != nil {
		o.oracle.expire(now)
	}
}

// work serves the requests that this turn unblocked and hands out events that are due. True
// means that there is more to do at once.
func (o *orderer) work(now clock.Mono) bool {
	o.answerHold()
	o.answerReads(now)
	if o.oracle != nil {
		o.oracle.answer(now)
	}
	return o.handOut(now) || o.sweeps.work(now) || o.wantsStamps()
}

// applied takes note of a batch that has become visible.
func (o *orderer) applied(now clock.Mono) {
	o.underWay.prune(o.r.state.Applied.Index)
	o.unpark(now)
	if o.oracle != nil {
		o.oracle.boundApplied(now)
	}
	if o.events == nil {
		return
	}
	o.firing.applied(now, o.r.state.Clock)
	fx := &o.effects
	defer fx.Reset()
	for i := range fx.Groups {
		c := &fx.Groups[i]
		if err := o.events.Changed(o.r.opts.Engine, c); err != nil {
			o.r.fatal(fmt.Errorf("range %d cannot read group %d: %w", o.r.id, c.Group, err))
			return
		}
	}
	o.cancelled()
	for _, p := range fx.Released {
		if err := o.events.Released(o.r.opts.Engine, p); err != nil {
			o.r.fatal(fmt.Errorf("range %d cannot read the groups of partition %v: %w", o.r.id, p, err))
			return
		}
		o.guards.gone()
	}
	o.sweeps.applied(now)
	if fx.Acked+fx.Failed+fx.Dead > 0 {
		o.r.opts.Observe.Settled(observe.Settled{Acked: fx.Acked, Failed: fx.Failed, Dead: fx.Dead})
	}
	// Events of transactions count when they are published. Those of plain commands have been
	// counted.
	o.rates.events.left -= float64(fx.Committed)
	o.rates.bytes.left -= float64(fx.CommittedBytes)
	if fx.OverQuota > 0 {
		o.r.opts.Observe.EventsRejected(observe.Rejected{By: observe.Quota, Events: fx.OverQuota})
	}
	for _, e := range fx.Published {
		if e.Due {
			o.events.Raised(e.Partition)
		}
		o.firing.comes(e.Partition, e.PendingMS)
		if e.Guarded {
			o.guards.come()
		}
	}
}
