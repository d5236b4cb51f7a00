package reservation

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/property"
)

func point(k byte) base.Span { return base.PointSpan([]byte{'a' + k}) }

// Transactions reserve keys in random order. At most one holds a key at a time, each waiter is
// notified exactly once, no transaction waits for a younger one, and the table is empty at the end.
func TestReservationsAreExclusiveUnderRandomOrder(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		const clients, keys = 5, 6
		var ts Table
		now := clock.Mono(time.Hour)
		type ask struct {
			Reservation
			answers int
			err     error
		}
		last := make([]*ask, clients) // of each transaction
		attempt := uint64(0)
		writes := func(a *ask, k byte) bool { return ts.Allow(now, a.Request, []base.Span{point(k)}) == nil }
		rt.Repeat(map[string]func(*rapid.T){
			"ask": func(rt *rapid.T) {
				n := rapid.IntRange(0, clients-1).Draw(rt, "client")
				if last[n] != nil && last[n].answers == 0 {
					return
				}
				attempt++
				a := &ask{
					Reservation: Reservation{
						First:   base.RequestID{Client: 9, Number: uint64(n + 1)},
						Request: base.RequestID{Client: 9, Number: 100 + attempt},
					},
				}
				for k := range byte(keys) {
					if rapid.Bool().Draw(rt, "key") {
						a.Spans = append(a.Spans, point(k))
					}
				}
				last[n] = a
				ts.Take(now, Waiter{Reservation: a.Reservation, Until: now.Add(time.Second), Done: func(err error) {
					a.answers++
					a.err = err
				}})
			},
			"end": func(rt *rapid.T) {
				n := rapid.IntRange(0, clients-1).Draw(rt, "client")
				if last[n] != nil && last[n].answers > 0 {
					ts.End(now, last[n].First)
					last[n] = nil
				}
			},
			"time": func(rt *rapid.T) {
				now = now.Add(time.Duration(rapid.IntRange(1, 1500).Draw(rt, "ms")) * time.Millisecond)
				ts.Expire(now)
			},
			"": func(rt *rapid.T) {
				for n, a := range last {
					if a == nil {
						continue
					}
					if a.answers > 1 {
						rt.Fatalf("transaction %d was answered %d times", n, a.answers)
					}
					if a.answers == 1 {
						continue
					}
					older := slices.ContainsFunc(ts.granted, func(h grant) bool {
						return h.First.Number < a.First.Number && overlap(h.Spans, a.Spans)
					})
					if !older {
						rt.Fatalf("transaction %d waits for nobody older", n)
					}
				}
				for k := range byte(keys) {
					free := writes(&ask{}, k)
					lost := func(a *ask) bool {
						return slices.ContainsFunc(ts.preempted, func(h grant) bool { return h.Request == a.Request })
					}
					if can := slices.DeleteFunc(slices.Clone(last), func(a *ask) bool {
						return a == nil || lost(a) || !writes(a, k)
					}); !free && len(can) > 1 {
						rt.Fatalf("%d transactions may write key %d", len(can), k)
					}
				}
			},
		})
		ts.Expire(now.Add(2 * MaxDuration))
		for n, a := range last {
			if a != nil && a.answers != 1 {
				rt.Fatalf("transaction %d was answered %d times", n, a.answers)
			}
		}
		ts.Expire(now.Add(4 * MaxDuration))
		if !ts.Empty() {
			rt.Fatalf("left: %+v", ts)
		}
	})
}

// Transactions reserve keys in several ranges, one after another, and then write to all of them.
// All finish although no reservation expires. A preempted transaction does not know that it was
// preempted, and must not wait for a younger one that is waiting for it in another range.
func TestReservationsDoNotDeadlockAcrossRanges(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		ranges, left := make([]Table, 2), 4
		type transaction struct {
			Reservation
			has  int  // ranges that gave it the turn
			asks bool // it waits for an answer
		}
		all := make([]*transaction, left)
		for n := range all {
			id := base.RequestID{Client: 1, Number: uint64(n + 1)}
			all[n] = &transaction{Reservation: Reservation{First: id, Request: id, Spans: []base.Span{point(0)}}}
		}
		for step := 0; left > 0; step++ {
			if step > 10_000 {
				rt.Fatalf("%d transactions wait for one another: %+v", left, ranges)
			}
			n := step % len(all) // in the end all get on
			if step < 100 {
				n = rapid.IntRange(0, len(all)-1).Draw(rt, "transaction")
			}
			switch x := all[n]; {
			case x == nil || x.asks:
			case x.has < len(ranges):
				x.asks = true
				ranges[x.has].Take(0, Waiter{Reservation: x.Reservation, Until: 1, Done: func(error) {
					x.has++
					x.asks = false
				}})
			case ranges[0].Allow(0, x.Request, x.Spans) == nil && ranges[1].Allow(0, x.Request, x.Spans) == nil:
				for i := range ranges {
					ranges[i].End(0, x.First)
				}
				all[n] = nil
				left--
			}
		}
	})
}

func TestLimits(t *testing.T) {
	var ts Table
	var last error
	for i := range uint64(2*maxReservations + 1) {
		a := Reservation{
			First: base.RequestID{Number: 1 + i}, Request: base.RequestID{Number: 1 + i},
			Spans: []base.Span{{Start: fmt.Append(nil, i), End: fmt.Append(nil, i, "!")}},
		}
		ts.Take(0, Waiter{Reservation: a, Until: 1, Done: func(err error) { last = err }})
	}
	if fault.KindOf(last) != fault.Busy || len(ts.granted) != maxReservations || len(ts.waiting) != maxReservations {
		t.Errorf("%d have a turn and %d wait, after %v", len(ts.granted), len(ts.waiting), last)
	}
	cause := fault.New(fault.NotLeader, "another one orders")
	if ts.Close(cause); last != cause || !ts.Empty() {
		t.Errorf("who waited heard %v", last)
	}
}
