package events

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// into lets so many requests into a range at once.
func (p *publishing) into(n int) {
	p.gates.MaxInFlight, p.gates.MaxWaiting, p.gates.MaxWait = n, 1, time.Minute
}

// begin begins a publish of one event.
func (p *publishing) begin(timeout time.Duration, topic, id string) (o *outcome, ok bool) {
	o = &outcome{}
	ok = p.g.BeginPublish(p.t.Context(), timeout, Batch{Topic: topic, Events: []timeline.NewEvent{{MessageID: id}}},
		func(results []Published, err error) {
			if o.done {
				p.t.Error("told twice")
			}
			*o = outcome{results, err, true}
		})
	synctest.Wait()
	return o, ok
}

// An asynchronous publish completes within its own timeout, whichever requests share its command,
// and reports whether it may have taken effect.
func TestBeginPublishRespondsWithinTimeout(t *testing.T) {
	bubble(t, func(t *testing.T, p *publishing) {
		lets := func(d time.Duration) {
			for range d / time.Millisecond {
				p.now.Advance(time.Millisecond)
				pass(time.Millisecond)
			}
		}
		p.publish(t.Context(), "first")
		long := p.publish(t.Context(), "long")
		short, _ := p.begin(time.Second, "t", "short")
		lets(800 * time.Millisecond)
		ids := p.sent(1) // both: the first command took too long
		if len(slices.Concat(ids...)) != 2 || short.done {
			t.Fatalf("%v were sent; %+v", ids, short)
		}
		lets(100 * time.Millisecond)
		p.failed(short, fault.UnknownOutcome)
		if long.done {
			t.Fatalf("others were told %+v", long)
		}
		p.answer(1, ids)
		p.published(long, 1, ids, "long")

		// The try did nothing, and its time is over before the next.
		short, _ = p.begin(time.Second, "t", "short")
		p.now.Advance(time.Second)
		p.fail(2, fault.New(fault.Unavailable, "the peer is gone"))
		pass(time.Second)
		p.failed(short, fault.Deadline)
		p.sent(2)
		p.answer(0, [][]string{{"first"}})
	})
}

// An asynchronous publish shares a command with other publishes, counts against admission control,
// and gets only its own results.
func TestBeginPublishSharesCommand(t *testing.T) {
	bubble(t, func(t *testing.T, p *publishing) {
		p.into(2)
		begin := func(topic, id string) (*outcome, bool) { return p.begin(5*time.Second, topic, id) }
		if _, ok := begin("unknown", "a"); ok {
			t.Fatal("begun for a topic that is not known")
		}
		one, ok := begin("t", "a")
		if !ok {
			t.Fatal("not begun")
		}
		first := p.sent(0)
		two, _ := begin("t", "known1")
		if _, ok := begin("t", "c"); ok {
			t.Fatal("begun although the range has no room")
		}
		p.answer(0, first)
		p.published(one, 0, first, "a")
		second := p.sent(1)
		p.answer(1, second)
		p.published(two, 1, second, "known1")
		three, ok := begin("t", "d")
		if !ok {
			t.Fatal("the places in the gate were not given back")
		}
		p.fail(2, fault.New(fault.UnknownOutcome, "perhaps"))
		p.failed(three, fault.UnknownOutcome)
	})
}
