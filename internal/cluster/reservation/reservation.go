// Package reservation lets a transaction that was refused again and again go first. While one has
// the turn on keys, nobody else may write them. Turns belong to the orderer of a range and to its
// term, and last for 3 s at most. The package is pure. No safety rests on it: whoever writes is
// judged when his command is applied, as without turns.
package reservation

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// MaxDuration is how long a turn lasts at most. Its transaction may have left.
	MaxDuration = 3 * time.Second
	// maxReservations is the largest number of turns that a range has or that wait there.
	maxReservations = 1000
	// seniorityMargin is how much earlier than a transaction a write must have begun to ignore its
	// reservation. It allows for the error in the time that clients put into request ids.
	seniorityMargin = time.Second
)

// Reservation is what a transaction wants a turn for.
type Reservation struct {
	// First names the first attempt of the transaction, and so says how old it is. All its attempts
	// have the same.
	First base.RequestID
	// Request names the present attempt. Only that may write the keys.
	Request base.RequestID
	Spans   []base.Span // in order, none overlaps another
}

// Waiter is an Ask that waits.
type Waiter struct {
	Reservation
	Until clock.Mono
	Done  func(error) // called once: with nil if it has the turn
}

// Table are the turns of a range. The zero Turns is ready for use.
type Table struct {
	granted   []grant
	waiting   []Waiter
	preempted []grant // that older transactions have taken away. Those who had them do not know
}

type grant struct {
	Reservation
	until clock.Mono
}

// Older says whether one request began before another one. Those without a name count as new.
func Older(a, b base.RequestID) bool {
	return a != base.RequestID{} && (b == base.RequestID{} || byAge(a, b) < 0)
}

// byAge compares transactions by their first attempts: the older one goes first.
func byAge(a, b base.RequestID) int {
	return cmp.Or(cmp.Compare(a.Number, b.Number), cmp.Compare(a.Client, b.Client))
}

// Empty says whether nobody has a turn and nobody waits for one.
func (t *Table) Empty() bool { return len(t.granted)+len(t.waiting)+len(t.preempted) == 0 }

// Take gives a transaction its turn as soon as no older one has it on any of the keys. It takes
// younger ones' away, so no two transactions wait for each other.
func (t *Table) Take(now clock.Mono, w Waiter) {
	if len(t.waiting) >= maxReservations {
		w.Done(fault.New(fault.Busy, "too many transactions wait for their turn").WithRemedy("back off and try again"))
		return
	}
	t.waiting = append(t.waiting, w)
	t.grantWaiters(now)
}

// grantWaiters gives turns to those that wait, the oldest first. What an older one takes away may let a
// younger one go on.
func (t *Table) grantWaiters(now clock.Mono) {
	slices.SortStableFunc(t.waiting, func(a, b Waiter) int { return byAge(a.First, b.First) })
	t.waiting = slices.DeleteFunc(t.waiting, func(w Waiter) bool {
		granted := t.tryGrant(now, &w.Reservation)
		if granted {
			w.Done(nil)
		}
		return granted
	})
}

func (t *Table) tryGrant(now clock.Mono, a *Reservation) bool {
	other := func(h *grant) bool { return h.until > now && h.First != a.First && overlap(h.Spans, a.Spans) }
	if len(t.granted) >= maxReservations || slices.ContainsFunc(t.granted, func(h grant) bool {
		return other(&h) && byAge(h.First, a.First) < 0
	}) {
		return false
	}
	t.forgetPreempted(func(h *grant) bool { return h.First == a.First })
	t.granted = slices.DeleteFunc(t.granted, func(h grant) bool {
		if other(&h) {
			t.preempted = append(t.preempted, h)
			return true
		}
		return h.First == a.First && h.Request != a.Request // of an earlier attempt
	})
	t.granted = append(t.granted, grant{*a, now.Add(MaxDuration)})
	return true
}

// End gives back all turns of a transaction.
func (t *Table) End(now clock.Mono, first base.RequestID) {
	t.end(now, func(h *grant) bool { return h.First == first })
}

// Done ends the turns of an attempt that has taken effect.
func (t *Table) Done(now clock.Mono, request base.RequestID) {
	t.end(now, func(h *grant) bool { return h.Request == request })
}

// Expire ends turns that have lasted too long, and refuses those whose time to wait is over.
func (t *Table) Expire(now clock.Mono) {
	if t.Empty() {
		return
	}
	t.end(now, func(h *grant) bool { return h.until <= now })
	t.rejectWaiters(func(w *Waiter) error {
		if w.Until > now {
			return nil
		}
		return fault.New(fault.Locked, "older transactions have the turn on these keys").WithRemedy("try again")
	})
}

// Close refuses all that wait.
func (t *Table) Close(cause error) {
	t.granted, t.preempted = nil, nil
	t.rejectWaiters(func(*Waiter) error { return cause })
}

func (t *Table) rejectWaiters(cause func(*Waiter) error) {
	t.waiting = slices.DeleteFunc(t.waiting, func(w Waiter) bool {
		err := cause(&w)
		if err != nil {
			w.Done(err)
		}
		return err != nil
	})
}

func (t *Table) forgetPreempted(matches func(*grant) bool) {
	t.preempted = slices.DeleteFunc(t.preempted, func(h grant) bool { return matches(&h) })
}

// end ends turns, and gives those that waited theirs.
func (t *Table) end(now clock.Mono, matches func(*grant) bool) {
	t.forgetPreempted(matches)
	before := len(t.granted)
	if t.granted = slices.DeleteFunc(t.granted, func(h grant) bool { return matches(&h) }); len(t.granted) < before {
		t.grantWaiters(now)
	}
}

// Allow returns an error if a request may not write now, because another one has the turn on a part
// of that. A younger one does not hold up who has lost his turn here: it may wait for him in
// another range.
func (t *Table) Allow(now clock.Mono, request base.RequestID, writes []base.Span) error {
	var first base.RequestID // of a transaction that has lost its turn
	if i := slices.IndexFunc(t.preempted, func(h grant) bool { return h.Request == request }); i >= 0 {
		first = t.preempted[i].First
	}
	for i := range t.granted {
		h := &t.granted[i]
		if h.Request == request || h.until <= now || Older(first, h.First) || senior(request, h.First) {
			continue
		}
		if overlap(h.Spans, writes) {
			return fault.New(fault.Locked, "a transaction that was refused before has the turn on these keys").
				WithRemedy("try again")
		}
	}
	return nil
}

// senior reports whether a write began long before a transaction. Such a write is not blocked, or a
// queue of reservations that never empties would starve all writes that reserve nothing.
func senior(write, first base.RequestID) bool {
	return write != base.RequestID{} && first.Since().Millis()-write.Since().Millis() > seniorityMargin.Milliseconds()
}

// touches says whether a span overlaps one of a list, which is in order.
func touches(list []base.Span, s base.Span) bool {
	i, _ := slices.BinarySearchFunc(list, s.Start, func(l base.Span, key []byte) int {
		if len(l.End) > 0 && bytes.Compare(l.End, key) <= 0 {
			return -1
		}
		return 1
	})
	return i < len(list) && list[i].Overlaps(s)
}

func overlap(a, b []base.Span) bool {
	return slices.ContainsFunc(b, func(s base.Span) bool { return touches(a, s) })
}
