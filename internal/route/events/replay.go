package events

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sort"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Replay selects events that were due when it began, and says how fast they come again.
type Replay struct {
	timeline.Filter                 // States is not used
	Partition       *base.Partition // only this one; nil: all
	Count           int             // most events; 0: all
	Speed           float64         // times as fast as they fell due; 0: at once
	bare            bool            // without ordering keys, headers and payloads
}

// Replay calls found with one piece after another of the selected events, in the order of their due
// times. next is where the replay goes on after the piece; its place is EndOfList after the last
// one. Cancelled events do not come again.
func (g *Gateway) Replay(
	ctx context.Context, topic string, from Mark, r Replay, found func(events []timeline.Listed, next Mark) error,
) error {
	if err := g.begin(ctx, &from); err != nil {
		return err
	}
	l := timeline.List{Filter: r.Filter, Events: r.Count, Bare: r.bare}
	if l.States = timeline.Due; l.ToMS == 0 || l.ToMS > from.EndMS {
		l.ToMS = from.EndMS
	}
	if r.Speed > 0 {
		p := pace{clock: g.store.Clock(), speed: r.Speed, found: found}
		found = func(events []timeline.Listed, next Mark) error { return p.pass(ctx, events, next) }
	}
	return g.List(ctx, topic, r.Partition, from, l, found)
}

// Replay has a group get the selected events again, whatever became of them, and at most rate in a
// second if that is above 0. It calls progress with the number so far, and where to go on behind
// them. After an error, some of the events that follow may come again too.
func (g Groups) Replay(
	ctx context.Context, topic, name string, from Mark, r Replay, rate int, progress func(done uint64, next Mark) error,
) error {
	r.bare = true
	o := deadLetterProposer{Groups: g, rate: rate, progress: func(uint64) error { return nil }}
	return g.onTopic(ctx, topic, func(t *catalogue.Topic) error {
		group, err := g.group(ctx, t, name)
		if err != nil {
			return err
		}
		from.Topic = cmp.Or(from.Topic, t.ID)
		return g.Gateway.Replay(ctx, topic, from, r, func(found []timeline.Listed, next Mark) error {
			for rate > 0 && len(found) > rate { // so that progress is told once a second
				behind := next
				behind.Place = found[rate].Place()
				if err := o.replay(ctx, next.Topic, group.ID, found[:rate]); err != nil {
					return err
				}
				if err := progress(o.done, behind); err != nil {
					return err
				}
				found = found[rate:]
			}
			if err := o.replay(ctx, next.Topic, group.ID, found); err != nil {
				return err
			}
			return progress(o.done, next)
		})
	})
}

// replay has a group get events again.
func (o *deadLetterProposer) replay(ctx context.Context, topic base.TopicID, group base.GroupID, events []timeline.Listed) error {
	byPartition := make(map[base.Partition][]base.Position)
	for i := range events {
		p := events[i].Partition
		byPartition[p] = append(byPartition[p], events[i].Position)
	}
	for _, p := range slices.Sorted(maps.Keys(byPartition)) {
		if err := o.propose(ctx, timeline.DeadLetterOp{
			Partition: base.PartitionID{Topic: topic, Partition: p}, Group: group, Replay: byPartition[p],
		}); err != nil {
			return err
		}
	}
	return nil
}

// pace passes events on in the rhythm in which they fell due.
type pace struct {
	clock   clock.Clock
	speed   float64 // times as fast
	found   func([]timeline.Listed, Mark) error
	began   clock.Mono // when the first event was passed on; 0: none was
	firstMS int64      // its due time
}

func (p *pace) pass(ctx context.Context, events []timeline.Listed, next Mark) error {
	if p.began == 0 && len(events) > 0 {
		p.began, p.firstMS = p.clock.Mono(), events[0].Position.DueMS
	}
	for len(events) > 0 {
		if err := sleep(ctx, p.until(&events[0])); err != nil {
			return err
		}
		n := 1 + sort.Search(len(events)-1, func(i int) bool { return p.until(&events[i+1]) > 0 })
		if n == len(events) {
			break
		}
		behind := next
		behind.Place = events[n].Place()
		if err := p.found(events[:n], behind); err != nil {
			return err
		}
		events = events[n:]
	}
	return p.found(events, next)
}

// until returns how long an event has to wait; it may be negative.
func (p *pace) until(e *timeline.Listed) time.Duration {
	after := float64(e.Position.DueMS-p.firstMS) / p.speed * float64(time.Millisecond)
	return time.Duration(min(after, float64(maxPause))) - p.clock.Mono().Sub(p.began)
}

// maxPause is the longest time between the first event of a replay and a later one: 100 years.
const maxPause = 100 * 365 * 24 * time.Hour
