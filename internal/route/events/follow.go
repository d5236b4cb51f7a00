package events

import (
	"context"
	"errors"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// errNotYet ends a list at an event for which the oracle's time has come, and not yet the clock of
// its range, or whose guard is not decided.
var errNotYet = errors.New("the next event is about to fall due")

// Follow calls found with the selected events that have fallen due since a mark, in the order of
// their due times, and returns the mark from which the next call goes on. The zero mark is the
// present. So one call after the other gives each event once.
//
// One place in the order of the whole topic is enough for that, although each range has a clock of
// its own, and publishes that are under way may be due at a time that has passed. Follow takes a
// timestamp of the oracle, and each range first promises to write nothing at or below it any more
// (K4). A publish with a later stamp is due later too. So what is due before the timestamp is
// complete, and follows no more.
func (g *Gateway) Follow(
	ctx context.Context, topic string, from Mark, r Replay, found func(events []timeline.Listed, next Mark) error,
) (Mark, error) {
	if g.store.Level() < command.FollowLevel {
		return from, fault.New(fault.Unavailable,
			"not every node of the cluster is known to be able to follow a topic").
			WithRemedy("try again in a moment; if it stays so, run this version on all nodes")
	}
	now, err := g.router.FreshTimestamp(ctx)
	if err != nil {
		return from, err
	}
	end := timeline.Place{DueMS: now.Millis()}
	if from.Place == (timeline.Place{}) && r.FromMS == 0 {
		from.Place = end
	}
	if from.Place.Compare(end) > 0 { // somebody waits for a position to come
		end = from.Place
	}
	settled := now
	if plant.On(plant.FollowsUnsettled) {
		settled = 0
	}
	l := timeline.List{Filter: r.Filter, Events: r.Count}
	if l.States = timeline.Pending | timeline.Due; l.ToMS == 0 || l.ToMS > now.Millis() {
		l.ToMS = now.Millis()
	}
	err = g.list(ctx, topic, r.Partition, from, l, settled, func(events []timeline.Listed, next Mark) error {
		if next.Place == timeline.EndOfList {
			next.Place = end
		}
		var early error
		if i := slices.IndexFunc(events, func(e timeline.Listed) bool {
			return e.State == timeline.Pending || e.Undecided()
		}); i >= 0 {
			next.Place, events, early = events[i].Place(), events[:i], errNotYet
		}
		next.EndMS = 0 // it has no end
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
