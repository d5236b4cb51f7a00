package dispatch

import (
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Batch is a message from a Dispatcher to a session. It carries events, or reports that the session
// has ended.
type Batch struct {
	Session SessionID
	// First is the sequence number of the batch's first delivery. A session numbers its deliveries
	// consecutively from 0, so the gateway can detect a lost batch.
	First      uint64
	Deliveries []wire.Delivery
	End        *fault.Error // if set, the session has ended with this error, and no more batches follow
}

// NextReady returns the earliest due time or retry time of any waiting event, or 0 if no event is
// waiting. The result is in Unix milliseconds, on the timestamp oracle's clock. NextReady ignores a
// consumer group if none of its members has flow-control credits.
func (d *Dispatcher) NextReady() int64 {
	next := int64(math.MaxInt64)
	for _, l := range d.busy {
		if !l.canDeliver() || l.heldBackBy() != wire.NotPaused {
			continue
		}
		if len(l.waiting) > 0 {
			next = min(next, max(1, l.waiting[0].readyMS))
		}
		next = min(next, max(1, l.nextLoad()))
		if l.more && l.nextMS != 0 && l.hasCapacity() {
			next = min(next, l.nextMS)
		}
	}
	if next == math.MaxInt64 {
		return 0
	}
	return next
}

// HasCredit reports whether any session has flow-control credits.
func (d *Dispatcher) HasCredit() bool {
	return slices.ContainsFunc(d.sessions, func(s *session) bool { return s.credit() > 0 })
}

// Pump delivers due events to the sessions that have flow-control credits. It returns true if more
// events are ready.
//
// An event is due once both clockMS and nowMS have reached its due time. clockMS is the range's
// replicated time, and nowMS is the timestamp oracle's time.
//
// Before the first delivery, Pump calls the callback `confirm` to check that the replica is still
// the leader. If `confirm` returns false, the leader lease may have been lost, so Pump delivers
// nothing.
func (d *Dispatcher) Pump(
	now clock.Mono, r storage.Reader, clockMS, nowMS int64, confirm func() bool, emit func(Batch),
) (bool, error) {
	more := false
	for _, l := range d.busy {
		if l.group.Policy.MaxInFlight != 0 {
			// The range reports before it needs a permit, so that its outage stops no other.
			d.openHolder(now, l.group.Group)
		}
		unprepared, err := l.prepare(r, clockMS, nowMS)
		if err != nil {
			return false, err
		}
		more = more || unprepared
	}
	if !d.HasCredit() {
		return more, nil
	}
	// The partitions of a session share its credits. A rotation could fall into step with a
	// member's rhythm, and so starve some of them.
	d.rand.Shuffle(len(d.busy), func(i, j int) { d.busy[i], d.busy[j] = d.busy[j], d.busy[i] })
	bytes := 0
	confirmed := false
	for _, l := range d.busy {
		if !l.ready(nowMS) {
			continue
		}
		if bytes >= d.opts.BatchBytes { // Other ranges get their turn, and gateways can revoke credits.
			more = true
			break
		}
		opts := d.opts
		if l.limited() {
			permits := d.openHolder(now, l.group.Group).permitsFor(now, nowMS, l)
			if permits == 0 {
				continue
			}
			opts.BatchEvents = min(opts.BatchEvents, permits)
		}
		// Events that are picked before the confirmation must be read again, one by one.
		if l.backlogged && !confirmed {
			confirmed = confirm()
			if !confirmed {
				return false, nil
			}
		}
		picked, err := l.pick(r, clockMS, nowMS, opts)
		if err != nil {
			return false, err
		}
		if len(picked) == 0 {
			l.backlogged = false // Reading past blocked events needs no confirmation.
			l.setAsideBacklog()
			// None of the events read so far can be delivered yet, but later events may be ready.
			more = more || l.ready(nowMS)
			continue
		}
		if !confirmed {
			confirmed = confirm()
		}
		if !confirmed {
			for _, p := range picked {
				l.waiting.add(p.item)
			}
			return false, nil
		}
		for i := range picked {
			bytes += picked[i].event.Weight()
		}
		d.deliver(now, nowMS, l, picked, emit)
		if l.limited() {
			d.limits.holderOf(l.group.Group).use(l, picked)
		}
		l.setAsideBacklog()
		more = more || l.ready(nowMS)
	}
	d.busy = slices.DeleteFunc(d.busy, (*partitionDispatcher).clearBusyIfIdle)
	return more, nil
}

// deliver distributes the events in `picked` round-robin among l's sessions. It skips sessions that
// have no flow-control credits.
func (d *Dispatcher) deliver(now clock.Mono, nowMS int64, l *partitionDispatcher, picked []pick, emit func(Batch)) {
	members := l.withCredit()
	even := (len(picked) + members - 1) / members
	for len(picked) > 0 {
		s := l.nextSession()
		share := min(l.creditOf(s), even, len(picked))
		if len(s.untaken) == 0 {
			s.lastProgress = now
		}
		recorded := s.member.ID != 0 && d.recordsBeforeSending(now, l, picked[:share])
		out := Batch{Session: s.id, First: s.sent, Deliveries: make([]wire.Delivery, share)}
		for i, p := range picked[:share] {
			it := p.item
			if it.pos.Compare(l.last) > 0 {
				l.last = it.pos
			}
			it.deliveries++
			del := l.start(it, s, nowMS)
			del.number = s.sent + uint64(i)
			s.untaken = append(s.untaken, del)
			if recorded {
				d.record(it)
			}
			out.Deliveries[i] = wire.Delivery{
				Partition: l.partition, Generation: it.generation(), Attempt: it.deliveries, Failures: it.failures,
				DeadlineMS: l.group.Policy.AckDeadlineMS, Replayed: it.replayed, Event: p.event,
				Unanswered: it.unanswered(), ExpiresInMS: it.expiresInMS(nowMS),
			}
		}
		s.sent += uint64(share)
		picked = picked[share:]
		if recorded || s.emitted < out.First {
			s.emitAfterRecording(out, emit)
		} else {
			s.emit(out, emit)
		}
	}
}

// recordsBeforeSending reports whether the deliveries of a batch must be in the log before a member
// receives them.
func (d *Dispatcher) recordsBeforeSending(now clock.Mono, l *partitionDispatcher, batch []pick) bool {
	// The next leader must know of every delivery that is ordered or occupies a scarce slot.
	if l.ordered() || l.slotsScarce() || now < d.yieldingUntil {
		return true
	}
	// The log must know of a delivery that replaces an unrecorded one, to reject a late nack of
	// that. The next leader must not discard a replaced event that is still running, or give away
	// the slot of a key.
	return slices.ContainsFunc(batch, func(p pick) bool {
		return p.item.deliveries > p.item.recorded || p.item.exclusive || p.item.hasSlot
	})
}

// emitAfterRecording keeps a batch in memory until its deliveries are in the log.
func (s *session) emitAfterRecording(out Batch, emit func(Batch)) {
	bytes := 0
	for i := range out.Deliveries {
		bytes += out.Deliveries[i].Event.Weight()
	}
	s.unemitted += bytes
	s.parent.AfterRecording(func() {
		s.unemitted -= bytes
		s.emit(out, emit)
	})
}

func (s *session) emit(out Batch, emit func(Batch)) {
	s.emitted = max(s.emitted, out.First+uint64(len(out.Deliveries)))
	emit(out)
}
