package events

import (
	"context"
	"errors"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// errNotYet stops a listing at an event that is due by the timestamp oracle's clock, but cannot be
// returned yet. Either the range's own replicated clock has not reached the event's due time, or
// the event's guard (its condition on keys) has not been evaluated.
var errNotYet = errors.New(
	"the next event cannot be returned yet: the range clock has not reached its due time, or its guard is undecided")

// Follow tails a topic. It finds the matching events that have fallen due since the previous call,
// and passes them to the callback `found` in the order of their due times. The parameter `from` is
// the continuation token that the previous call returned; a zero token starts at the current time.
// Successive calls return each event exactly once.
//
// One token for the whole topic is enough, even though each range has its own clock and a publish
// in flight may have a due time in the past. Follow reads at a fresh timestamp from the oracle.
// Each range first raises its read watermark to that timestamp, which means that it writes nothing
// more at or below the timestamp (K4). Any later publish gets a higher timestamp, and so cannot be
// due earlier. The set of events that are due before the timestamp is therefore final.
func (g *Gateway) Follow(
	ctx context.Context, topic string, from Mark, r Replay, found func(events []timeline.Listed, next Mark) error,
) (Mark, error) {
	if g.store.Level() < command.FollowLevel {
		return from, fault.New(fault.Unavailable,
			"cannot follow a topic until all nodes are known to support this feature").
			WithRemedy("retry shortly; if the error persists, upgrade all nodes to this version")
	}
	now, err := g.router.FreshTimestamp(ctx)
	if err != nil {
		return from, err
	}
	end := timeline.Place{DueMS: now.Millis()}
	if from.Place == (timeline.Place{}) && r.FromMS == 0 {
		from.Place = end
	}
	if from.Place.Compare(end) > 0 { // the caller's token is in the future; do not move it back
		end = from.Place
	}
	l := timeline.List{Filter: r.Filter, Events: r.Count}
	if l.States = timeline.Pending | timeline.Due; l.ToMS == 0 || l.ToMS > now.Millis() {
		l.ToMS = now.Millis()
	}
	err = g.list(ctx, topic, r.Partition, from, l, now, func(events []timeline.Listed, next Mark) error {
		if next.Place == timeline.EndOfList {
			next.Place = end
		}
		var early error
		if i := slices.IndexFunc(events, func(e timeline.Listed) bool {
			return e.State == timeline.Pending || e.Undecided()
		}); i >= 0 {
			next.Place, events, early = events[i].Place(), events[:i], errNotYet
		}
		next.EndMS = 0 // unlike a replay, following has no end time
		if err := found(events, next); err != nil {
			return err
		}
		from = next
		return early
	})
	if err == errNotYet {
		err = nil
	}
	return from, err
}
