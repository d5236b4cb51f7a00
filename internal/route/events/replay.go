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

// Replay selects the events to replay and the replay speed. Only events that are due when the
// replay starts are included.
type Replay struct {
	timeline.Filter                 // the filter's States field is ignored
	Partition       *base.Partition // the partition to replay; nil means all
	Count           int             // maximum number of events; 0 means no limit
	Speed           float64         // speed relative to the original due times; 0 means no delays
	bare            bool            // omit ordering keys, headers and payloads
}

// Replay passes the selected events to the callback `found`, in batches and in the order of their
// due times. Cancelled events are not replayed. With each batch, the callback receives a
// continuation token. After the last batch, the token's Place is timeline.EndOfList.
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

// Replay delivers the selected events to a group again, even if the group has settled them. A
// positive rate limits the events per second. Replay calls the function progress with the number of
// events so far and a continuation token. After an error, some events beyond the last token may
// also have been replayed.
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
			for rate > 0 && len(found) > rate { // report progress about once per second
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

// replay adds events to a consumer group's retry lists, so that they are delivered again. It
// handles one partition at a time.
func (o *deadLetterProposer) replay(
	ctx context.Context, topic base.TopicID, group base.GroupID, events []timeline.Listed,
) error {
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

// pace throttles a replay. It reproduces the intervals between the events' due times, divided by
// the replay speed.
type pace struct {
	clock   clock.Clock
	speed   float64 // see Replay.Speed
	found   func([]timeline.Listed, Mark) error
	began   clock.Mono // when the first event was forwarded; 0 before that
	firstMS int64      // due time of the first event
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

// until returns the time left until an event should be replayed. The result is negative if that
// time has passed.
func (p *pace) until(e *timeline.Listed) time.Duration {
	after := float64(e.Position.DueMS-p.firstMS) / p.speed * float64(time.Millisecond)
	return time.Duration(min(after, float64(maxPause))) - p.clock.Mono().Sub(p.began)
}

// maxPause caps how long after the first event of a replay a later event is sent. The cap is 100
// years.
const maxPause = 100 * 365 * 24 * time.Hour
