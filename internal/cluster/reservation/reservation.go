// Package reservation gives priority to transactions that have repeatedly lost conflicts. While a
// transaction has reserved keys, other writers of those keys are blocked. Deadlocks are prevented
// by wound-wait: an older transaction preempts the reservation of a younger one.
//
// Reservations exist only in the memory of a range's leader. They end with its term, and last at
// most 3 s. They affect only fairness, never safety: every write is still validated when its
// command is applied. The package performs no I/O and reads no clock.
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
	// MaxDuration is the maximum lifetime of a reservation. It limits the harm if a client abandons
	// its transaction.
	MaxDuration = 3 * time.Second
	// maxReservations limits the number of granted reservations in a range. The same limit applies
	// separately to waiting reservations.
	maxReservations = 1000
	// seniorityMargin is the head start that lets a write ignore a reservation. The write must have
	// begun more than this long before the reserving transaction. A margin is needed because the
	// start times come from clients' request IDs and can be inaccurate.
	seniorityMargin = time.Second
)

// Reservation identifies a transaction and the keys that it reserves.
type Reservation struct {
	// First is the request ID of the transaction's first attempt. It is the same for all attempts,
	// and determines the transaction's age.
	First base.RequestID
	// Request is the request ID of the current attempt. Only that attempt may write the reserved
	// keys.
	Request base.RequestID
	Spans   []base.Span // sorted and non-overlapping
}

// Waiter is a request for a Reservation that has not been granted yet.
type Waiter struct {
	Reservation
	Until clock.Mono
	Done  func(error) // called once; receives nil if the reservation is granted
}

// Table holds the reservations of one range. The zero value is ready for use.
type Table struct {
	granted   []grant
	waiting   []Waiter
	preempted []grant // reservations lost to an older transaction; their owners are not notified
}

type grant struct {
	Reservation
	until clock.Mono
}

// Older reports whether request a began before request b. A zero request ID counts as the youngest.
func Older(a, b base.RequestID) bool {
	return a != base.RequestID{} && (b == base.RequestID{} || byAge(a, b) < 0)
}

// byAge orders request IDs from oldest to youngest.
func byAge(a, b base.RequestID) int {
	return cmp.Or(cmp.Compare(a.Number, b.Number), cmp.Compare(a.Client, b.Client))
}

// Empty reports whether there are no granted, waiting or preempted reservations.
func (t *Table) Empty() bool { return len(t.granted)+len(t.waiting)+len(t.preempted) == 0 }

// Take grants a reservation once none of its keys is reserved by an older transaction. If a younger
// transaction has reserved any of the keys, that transaction loses its reservation (wound-wait).
// Two transactions therefore never wait for each other.
func (t *Table) Take(now clock.Mono, w Waiter) {
	if len(t.waiting) >= maxReservations {
		w.Done(fault.New(fault.Busy, "too many transactions (%d) are waiting to reserve keys in this range",
			len(t.waiting)).
			WithRemedy("back off and retry"))
		return
	}
	t.waiting = append(t.waiting, w)
	t.grantWaiters(now)
}

// grantWaiters grants each waiting reservation that is no longer blocked. It starts with the oldest
// waiter, which may preempt a reservation that also blocks a younger waiter.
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
		return h.First == a.First && h.Request != a.Request // reserved by an earlier attempt of this transaction
	})
	t.granted = append(t.granted, grant{*a, now.Add(MaxDuration)})
	return true
}

// End releases all reservations of the transaction whose first attempt had the given ID.
func (t *Table) End(now clock.Mono, first base.RequestID) {
	t.end(now, func(h *grant) bool { return h.First == first })
}

// Done releases the reservations of an attempt that has committed.
func (t *Table) Done(now clock.Mono, request base.RequestID) {
	t.end(now, func(h *grant) bool { return h.Request == request })
}

// Expire releases the reservations that have reached MaxDuration, and rejects the waiters whose
// deadline has passed.
func (t *Table) Expire(now clock.Mono) {
	if t.Empty() {
		return
	}
	t.end(now, func(h *grant) bool { return h.until <= now })
	t.rejectWaiters(func(w *Waiter) error {
		if w.Until > now {
			return nil
		}
		return fault.New(fault.Locked,
			"cannot reserve the transaction's keys: older transactions have reserved some of them").
			WithRemedy("retry the transaction")
	})
}

// Close drops all reservations and rejects all waiters with cause.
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

// end releases the matching reservations, and then grants the waiting reservations that are no
// longer blocked.
func (t *Table) end(now clock.Mono, matches func(*grant) bool) {
	t.forgetPreempted(matches)
	before := len(t.granted)
	if t.granted = slices.DeleteFunc(t.granted, func(h grant) bool { return matches(&h) }); len(t.granted) < before {
		t.grantWaiters(now)
	}
}

// Allow returns an error if another transaction has reserved a key that the request writes.
//
// There is one exception: a request whose own reservation in this range was preempted ignores the
// reservations of younger transactions. Such a transaction might be waiting for this request in
// another range. Blocking the request could then cause a deadlock.
func (t *Table) Allow(now clock.Mono, request base.RequestID, writes []base.Span) error {
	var first base.RequestID // set only if the request's reservation was preempted
	if i := slices.IndexFunc(t.preempted, func(h grant) bool { return h.Request == request }); i >= 0 {
		first = t.preempted[i].First
	}
	for i := range t.granted {
		h := &t.granted[i]
		if h.Request == request || h.until <= now || Older(first, h.First) || senior(request, h.First) {
			continue
		}
		if overlap(h.Spans, writes) {
			return fault.New(fault.Locked,
				"cannot write the keys yet: another transaction has reserved them after repeated conflicts").
				WithRemedy("retry the request")
		}
	}
	return nil
}

// senior reports whether a write began more than seniorityMargin before a transaction's first
// attempt. Such a write ignores the transaction's reservations. Without this rule, a steady stream
// of reservations would starve ordinary writes.
func senior(write, first base.RequestID) bool {
	return write != base.RequestID{} && first.Since().Millis()-write.Since().Millis() > seniorityMargin.Milliseconds()
}

// touches reports whether s overlaps any span in list, which must be sorted.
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
