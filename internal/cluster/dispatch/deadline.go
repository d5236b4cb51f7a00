package dispatch

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// deadline returns now plus `ms` milliseconds, rounded up to a multiple of TimerResolution.
func (o *Options) deadline(now clock.Mono, ms int64) clock.Mono {
	at := now.Add(time.Duration(ms) * time.Millisecond)
	if r := clock.Mono(o.TimerResolution); r > 0 {
		at = (at + r - 1) / r * r
	}
	return at
}

// extend sets new ack deadlines for deliveries that the session's application is already
// processing.
func (d *Dispatcher) extend(now clock.Mono, s *session, list []wire.Extension) {
	for _, e := range list {
		l := d.partitionFor(base.PartitionID{Topic: s.topic, Partition: e.Partition}, s.group)
		if l == nil {
			continue
		}
		it := l.items[e.Position]
		if it == nil || it.flight == nil {
			continue
		}
		if it.flight.session == s && it.flight.taken() {
			d.extendDelivery(now, it.flight, e.ByMS, 0)
		}
	}
}

// extendDelivery sets a new ack deadline. An extension that a later one has overtaken must not
// shorten the deadline, because the member relies on that of the later one.
func (d *Dispatcher) extendDelivery(now clock.Mono, del *delivery, ms int64, sequence uint64) {
	deadline := d.opts.deadline(now, ms)
	// The new deadline may equal the one that Resume has set. CorrectDeadlines must not move it
	// then.
	d.resumedDeadlines = slices.DeleteFunc(d.resumedDeadlines, func(r resumedDeadline) bool {
		return r.delivery == del
	})
	if sequence >= del.terms.Sequence || deadline > del.deadline {
		d.expiry.add(deadline, del)
	}
	del.terms.Sequence = max(del.terms.Sequence, sequence)
	del.become(deliveryHeld)
	d.record(del.item)
}

// take starts the ack deadlines of the deliveries that the application has taken from the client's
// prefetch buffer. Those are all deliveries with a number less than the argument `below`.
func (d *Dispatcher) take(now clock.Mono, s *session, below uint64, takers []wire.Taker) {
	below = min(below, s.sent)
	if below > s.taken {
		s.taken = below
		s.progressed(now)
	}
	n := 0
	for ; n < len(s.untaken) && s.untaken[n].number < below; n++ {
		del := s.untaken[n]
		if !del.heldBy(s) {
			continue
		}
		for len(takers) > 0 && takers[0].Below <= del.number {
			takers = takers[1:]
		}
		if len(takers) > 0 && del.member == "" {
			del.member = takers[0].Name
			del.record = min(del.record, recordingUntaken) // an extension may have been recorded without the name
		}
		del.mark.caughtUp = s.window.caughtUp
		del.takenAt = now
		if del.state == deliverySent {
			del.become(deliveryTaken)
			d.startDeadline(now, del)
		}
		if s.member.ID != 0 {
			s.recent = append(s.recent, del)
		}
	}
	if n > 0 {
		clear(s.untaken[:n])
		s.untaken = s.untaken[n:]
	}
}

func (d *Dispatcher) startDeadline(now clock.Mono, del *delivery) {
	w := &del.session.window
	del.mark.progress = w.progress()
	d.expiry.add(d.opts.deadline(now, del.terms.AllowedMS+w.graceMS()), del)
}

// reassignStalled takes prefetched deliveries away from a stalled session, so that another group
// member can process them. A session is stalled if its application has made no progress for longer
// than the ack deadline. Only a refresh can show that, because silence proves nothing. Nothing is
// reassigned unless another member has flow-control credits.
//
// The stalled application still has those events in its buffer, and may process them later. Each
// reassignment is therefore recorded in the log, so that the redelivery gets a different attempt
// number.
func (d *Dispatcher) reassignStalled(s *session) {
	s.untaken = slices.DeleteFunc(s.untaken, func(del *delivery) bool {
		if !del.heldBy(s) {
			return true
		}
		if del.taken() {
			return false // an extension has overtaken the report that the application has the event
		}
		l := del.item.owner
		idle := func(o *session) bool { return o != s && o.idle() }
		stallsAt := d.opts.deadline(s.lastProgress, del.terms.AllowedMS).Add(d.opts.SessionTimeout / 2)
		if s.lastSeen <= stallsAt || !slices.ContainsFunc(l.sessions, idle) {
			return false
		}
		if s.state == sessionActive {
			s.become(sessionStalled)
		}
		d.fail(del.item, timeline.FailureUntaken)
		return true
	})
}

// Excuse tells the dispatcher when an outage last kept members from reconnecting or from reporting
// results; 0 means never. No member loses an event for SessionTimeout after that.
func (d *Dispatcher) Excuse(outage clock.Mono) {
	if outage != 0 {
		d.excusedUntil = max(d.excusedUntil, outage.Add(d.opts.SessionTimeout))
	}
}

// failoverTime returns how much longer than SessionTimeout a delivery outlasts an outage, because
// its member may be waiting for a frozen node.
func (del *delivery) failoverTime() time.Duration {
	if !del.session.member.Polls() {
		return 0
	}
	return membertime.PollerAttempt(time.Duration(del.terms.AllowedMS) * time.Millisecond)
}

// Expire ends every delivery that has missed its ack deadline. It also ends every session that was
// not refreshed in time.
func (d *Dispatcher) Expire(now clock.Mono, emit func(Batch)) {
	defer d.updateLoad()
	if report := d.opts.InvariantBroken; report != nil {
		if err := d.checkInvariants(); err != nil {
			report(err)
		}
	}
	if d.opts.Memory.Full() {
		byID := func(a, b base.PartitionID) int {
			return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
		}
		// Memory is full, so discard the state of idle partitions. The order matters, because the
		// memory that one discard frees can affect whether the next one happens. Sort the
		// partitions to keep the result deterministic.
		for _, p := range slices.SortedFunc(maps.Keys(d.partitions), byID) {
			for _, l := range slices.Clone(d.partitions[p]) {
				d.dropIfIdle(l)
			}
		}
	}
	if now < d.excusedUntil {
		for _, s := range d.sessions {
			d.recordOld(now, s)
		}
		return
	}
	for _, del := range d.expiry.due(now) {
		if !del.inFlight() {
			continue // Two extensions have set the same deadline.
		}
		if del.session.window.queues(del) {
			d.startDeadline(now, del)
			continue
		}
		if until := d.excusedUntil.Add(del.failoverTime()); d.excusedUntil != 0 && now < until {
			d.expiry.add(until, del)
			continue
		}
		d.overdue(now, del)
	}
	for _, s := range slices.Clone(d.sessions) {
		d.recordOld(now, s)
		s.window.tick(now)
		if s.emitted < s.sent { // the application cannot take deliveries that wait to be recorded
			s.lastProgress = now
		}
		d.reassignStalled(s)
		var cause *fault.Error
		switch {
		case s.state == sessionOrphaned:
			cause = fault.New(fault.NotFound, "the session ended because its consumer group was deleted")
		case s.lastSeen.Add(d.opts.SessionTimeout) <= now:
			cause = fault.New(fault.Unavailable, "the consumer's session expired because it was not refreshed for %v",
				d.opts.SessionTimeout)
		default:
			continue
		}
		s.become(sessionAbsent)
		emit(Batch{Session: s.id, End: cause})
	}
	d.expireAbsent(now)
}

// overdue ends a delivery that has missed its ack deadline.
func (d *Dispatcher) overdue(now clock.Mono, del *delivery) {
	s := del.session
	cause := timeline.FailureOverdue
	if del.item.owner.probes(s) || del.state == deliveryPresumed {
		cause = timeline.FailureUntaken
	} else if s.memberMissing(now) {
		cause = timeline.FailureLost
	}
	s.window.missed(now, del)
	d.fail(del.item, cause)
}
