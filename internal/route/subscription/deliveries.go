package subscription

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A delivery arrives in the subscription's buffer. It leaves that for the client, or returns to the
// group if the client has no credit for it, or if its session ends.

// prefetchHold is how long the gateway buffers a delivery while the client has no flow-control
// credit. After that time, the gateway returns the delivery to the consumer group, so that another
// member can process the event.
const prefetchHold = 20 * time.Millisecond

// sessionSink receives the deliveries of one session. Deliveries may still arrive after the session
// has ended.
type sessionSink struct {
	owner *rangeSubscription
	id    uint64
}

// Deliver implements sessions.Sink.
func (k *sessionSink) Deliver(first uint64, deliveries []wire.Delivery) {
	r := k.owner
	s := r.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(deliveries) == 0 || !r.machine.Expects(k.id, first) {
		return
	}
	kept := s.buffer.add(r, first, deliveries, s.now())
	r.machine.Deliver(first, len(deliveries), kept)
	r.pokeIfReturning()
	r.noteUsedCredits()
	if r.throttle != nil {
		r.throttle.window++
	}
	r.memory = memoryAvailable
	if kept < len(deliveries) {
		r.memory = memoryExhausted
	}
	if s.isPolled() && s.buffer.hasLargeEvents() {
		r.dropWithheldCredits()
	}
	if s.credit == 0 {
		s.returnSurplusSoon()
	}
	s.poke()
}

// End implements sessions.Sink.
func (k *sessionSink) End(*fault.Error) {
	r := k.owner
	r.sub.mu.Lock()
	defer r.sub.mu.Unlock()
	if r.machine.End(k.id) {
		r.poke()
	}
}

// pass hands the first n buffered deliveries to the named client. The caller must hold mu, and
// later free their memory.
func (s *Subscription) pass(n int, name string) []wire.Delivery {
	out := make([]wire.Delivery, n)
	for i := range out {
		q := &s.buffer.queue[i]
		r := q.from
		out[i] = q.delivery
		r.machine.Pass(q.number, &q.delivery, name)
		// The room in the buffer may let the range send credits that it has withheld.
		if r.throttle != nil || r.machine.HasUnsentCredits(r.limit()) {
			r.poke()
		}
	}
	s.buffer.dropFirst(n)
	return out
}

// returnSurplusSoon schedules returnSurplus. The caller must hold mu.
func (s *Subscription) returnSurplusSoon() {
	hold := prefetchHold
	if s.status.limited {
		hold = 0 // A delivery occupies a part of the limit.
	} else if s.isPolled() {
		// Once the polls have stopped, the clients of other nodes must not wait.
		hold -= min(s.now().Sub(s.polls.idleSince), hold)
	}
	time.AfterFunc(hold, s.returnSurplus)
}

// returnSurplus returns buffered deliveries to the consumer group if the client has granted no
// credit for them within prefetchHold.
func (s *Subscription) returnSurplus() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.credit > 0 {
		return
	}
	now := s.now()
	pollsHaveStopped := s.isPolled() && now.Sub(s.polls.idleSince) >= prefetchHold
	returnsAll := s.status.limited || pollsHaveStopped
	b := &s.buffer
	n := 0
	for ; n < len(b.queue); n++ {
		q := &b.queue[n]
		if !returnsAll && now.Sub(q.at) < prefetchHold {
			break
		}
		b.free(q.bytes)
		q.from.giveBack(q.number)
	}
	b.dropFirst(n)
}

// giveBack returns a buffered delivery to the group. The range then has an event again, so a poll
// must ask it before it passes on to a later group. The caller must hold sub.mu.
func (r *rangeSubscription) giveBack(number uint64) {
	r.machine.Return(number)
	if r.supply == supplyIdle {
		r.supply = supplyDrained
	}
	r.poke()
}

// discardBuffered returns the range's buffered deliveries to the group, because its session ends.
// The caller must hold sub.mu.
func (r *rangeSubscription) discardBuffered() {
	b := &r.sub.buffer
	b.queue = slices.DeleteFunc(b.queue, func(q queued) bool {
		if q.from != r {
			return false
		}
		b.free(q.bytes)
		r.machine.Discard(q.number)
		return true
	})
}
