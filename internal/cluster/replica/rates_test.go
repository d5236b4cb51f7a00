package replica

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// A range admits its share of one second's rate, rejects the remaining events individually, and
// reports when to retry.
func TestRateLimitRejectsIndividualEvents(t *testing.T) {
	g := newRig(t, topicRange, func(o *Options) { o.State.Policy.RateEvents, o.State.Policy.Partitions = 20, 4 })
	g.serve()
	g.anchored(1000)
	ms := int64(1000)
	send := func(n int, atomic bool) (rejectedEvents int, wait int64) {
		batch := timeline.Batch{Partition: base.PartitionID{Topic: topic}, Events: make([]timeline.NewEvent, n)}
		if atomic {
			batch.Parts = []timeline.Part{{Events: uint32(n), Atomic: true}}
		}
		env, err := command.Encode(command.Header{Kind: command.KindPublish, SpanEpoch: 1},
			&timeline.Publish{Batches: []timeline.Batch{batch}})
		g.must(err)
		p, got := proposal(env)
		g.turn(p)
		ms++
		g.grant(base.TimestampAt(ms))
		g.commit()
		if len(got.result.Published) != n {
			t.Fatalf("%d events are answered %v", n, got)
		}
		for _, a := range got.result.Published {
			if a.Rejection != nil {
				if a.Rejection.Kind != fault.RateLimited {
					t.Fatal(a.Rejection)
				}
				rejectedEvents, wait = rejectedEvents+1, a.Rejection.RetryAfterMS
			}
		}
		return rejectedEvents, wait
	}
	if rejectedEvents, wait := send(15, false); rejectedEvents != 5 || wait < 1 || wait > 100 {
		t.Errorf("%d of 15 are refused for %d ms, want 5", rejectedEvents, wait)
	}
	g.now = g.now.Add(time.Second)
	if rejectedEvents, _ := send(15, true); rejectedEvents != 0 {
		t.Errorf("%d of an atomic part are refused", rejectedEvents)
	}
	if rejectedEvents, wait := send(1, false); rejectedEvents != 1 || wait < 400 || wait > 600 {
		t.Errorf("%d of 1 are refused for %d ms, want about 500", rejectedEvents, wait)
	}
	g.now = g.now.Add(600 * time.Millisecond)
	if rejectedEvents, _ := send(1, false); rejectedEvents != 0 {
		t.Error("the range still refuses events when the time has passed")
	}
}

// Events that the topic does not store consume none of its rate: duplicates, rejected events, and
// events that an earlier attempt of the request published. A repeated import therefore makes
// progress.
func TestRateLimitCountsOnlyAcceptedEvents(t *testing.T) {
	const perSecond = 10
	with := func(n int, f func(i int) timeline.NewEvent) []timeline.NewEvent {
		events := make([]timeline.NewEvent, n)
		for i := range events {
			events[i] = f(i)
		}
		return events
	}
	plain := with(perSecond/2, func(int) timeline.NewEvent { return timeline.NewEvent{} })
	twice := with(perSecond, func(i int) timeline.NewEvent {
		return timeline.NewEvent{MessageID: fmt.Sprint("m", i/2)}
	})
	invalid := with(perSecond, func(int) timeline.NewEvent { return timeline.NewEvent{Replace: true} })
	all := with(3*perSecond, func(i int) timeline.NewEvent { return timeline.NewEvent{MessageID: fmt.Sprint("m", i)} })
	again := []timeline.Part{
		{Request: base.RequestID{Client: 1, Number: base.RequestNumberAt(1000)}, Events: uint32(len(plain))},
	}
	type send struct {
		after  time.Duration
		events []timeline.NewEvent
		parts  []timeline.Part
		late   int // events that come too fast
	}
	for name, sends := range map[string][]send{
		"import": {{0, all, nil, 2 * perSecond}, {time.Second, all, nil, perSecond}, {time.Second, all, nil, 0},
			{0, all, nil, 0}},
		"retried":        {{0, plain, again, 0}, {0, plain, again, 0}, {0, plain, nil, 0}, {0, plain, nil, len(plain)}},
		"refused":        {{0, invalid, nil, 0}, {0, plain, nil, 0}, {0, plain, nil, 0}, {0, plain, nil, len(plain)}},
		"twice in one":   {{0, twice, nil, 0}, {0, plain, nil, 0}, {0, plain, nil, len(plain)}},
		"twice too fast": {{0, plain, nil, 0}, {0, plain, nil, 0}, {0, twice, nil, len(twice)}},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, topicRange, func(o *Options) {
				o.State.Policy.RateEvents, o.State.Policy.Partitions = 2*perSecond, 4
			})
			g.serve()
			g.anchored(1000)
			for i, s := range sends {
				g.now = g.now.Add(s.after)
				batch := timeline.Batch{Partition: base.PartitionID{Topic: topic}, Events: s.events, Parts: s.parts}
				env, err := command.Encode(command.Header{Kind: command.KindPublish, SpanEpoch: 1},
					&timeline.Publish{Batches: []timeline.Batch{batch}})
				g.must(err)
				p, got := proposal(env)
				g.turn(p)
				g.grant(base.TimestampAt(int64(1001 + i)))
				g.commit()
				late := 0
				for _, a := range got.result.Published {
					if a.Rejection != nil && a.Rejection.Kind == fault.RateLimited {
						late++
					}
				}
				// A bit of time passes with each publish, and lets one event pass.
				if late > s.late || late < s.late-2 || got.err != nil || len(got.result.Published) != len(s.events) {
					t.Errorf("publish %d: %d events came too fast, want %d; %v", i, late, s.late, got.err)
				}
			}
		})
	}
}

// Events that a transaction publishes are charged when it commits. While the limit is exhausted,
// prewrites that publish are rejected, and other prewrites are not.
func TestRatesCountEventsOfTransactions(t *testing.T) {
	g := newRig(t, topicRange, func(o *Options) { o.State.Policy.RateEvents, o.State.Policy.Partitions = 20, 4 })
	g.serve()
	g.anchored(1000)
	ms, in := int64(1000), base.PartitionID{Topic: topic}
	anchor := keys.Partition(in)
	prepare := func(id uint64, items ...timeline.Item) error {
		for i := range items {
			items[i].Partition, items[i].Index = in, uint32(i)
		}
		env, err := command.Encode(command.Header{Kind: command.KindPrewrite, SpanEpoch: 1}, &twophase.Prewrite{
			Attempt: base.Attempt{Expires: base.TimestampAt(1 << 40), Random: id}, Primary: anchor, Implicit: true,
			Parts: []twophase.Part{{First: anchor, Last: anchor}}, Items: items,
		})
		g.must(err)
		p, got := proposal(env)
		if g.turn(p); got.done == 0 {
			ms++
			g.grant(base.TimestampAt(ms))
			g.commit()
		}
		return got.result.Outcome(got.err)
	}
	end := func(id uint64, at base.Timestamp) {
		env, err := command.Encode(command.Header{Kind: command.KindResolve, SpanEpoch: 1},
			&twophase.Resolve{Outcomes: []twophase.Outcome{
				{Attempt: base.Attempt{Expires: base.TimestampAt(1 << 40), Random: id}, Anchor: anchor, Committed: at,
					Spans: []base.Span{base.PointSpan(anchor)}, Last: true},
			}})
		g.must(err)
		g.do(env, 0)
	}
	events := make([]timeline.Item, 15)
	for i := range events {
		events[i].Publish = &timeline.NewEvent{}
	}
	for id, committed := range []base.Timestamp{0, base.TimestampAt(1010)} {
		if err := prepare(uint64(id), slices.Clone(events)...); err != nil {
			t.Fatalf("after %d transactions: %v", id, err)
		}
		end(uint64(id), committed)
	}
	ms = 1010
	if f := fault.As(prepare(2, slices.Clone(events)...)); f == nil || f.Kind != fault.RateLimited ||
		f.RetryAfterMS < 400 || f.RetryAfterMS > 600 {
		t.Errorf("15 events were published where 10 may pass, and then %v", f)
	}
	if err := prepare(3, timeline.Item{Cancel: &timeline.Ref{MessageID: "none"}}); fault.KindOf(
		err) != fault.ItemRefused {
		t.Errorf("a part that publishes nothing hears %v", err)
	}
	g.now = g.now.Add(600 * time.Millisecond)
	if err := prepare(4, events...); err != nil {
		t.Errorf("later: %v", err)
	}
}
