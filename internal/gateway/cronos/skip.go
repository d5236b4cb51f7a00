package cronos

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// skip implements a positive start offset. It selects the events that a stream passes over. They
// are snoozed and never acked, because another member of the group may want them, now or later.
//
// A partition is ordered by due time, so a low offset does not prove that the client has seen an
// event. The client normally continues after the last event that it received, which has the start
// offset minus one. Replays and deliveries are in order of due time, so it has also received the
// lower offsets that were due no later than that event. The stream skips only those. If that event
// no longer exists, nothing shows what the client has seen, and the stream skips nothing.
//
// A time offset needs no such event. It skips the events that were due before its time.
type skip struct {
	offset     uint64 // the skipped events have lower offsets
	untilMS    int64  // the skipped events are due at or before this time
	began      time.Time
	snoozes    int64   // so far
	generation *uint64 // the group's first generation, which a reset replaces
}

// newSkip returns nil if a start offset skips nothing. `created` says that the stream has created
// its group.
func (s *eventServer) newSkip(
	ctx context.Context, topic string, partitions []base.Partition, offset int64, group *catalogue.Group, created bool,
) (*skip, error) {
	// In these groups, snoozed events would hold up the others.
	if offset <= 0 || !isUnconstrained(&group.Policy) || group.Policy.RetryLimitSet {
		return nil, nil
	}
	now, err := s.opts.Timestamp(ctx)
	if err != nil {
		return nil, err
	}
	k := &skip{offset: uint64(offset), untilMS: now.Millis(), began: s.opts.Now()}
	if ms, ok := timeOfOffset(offset); ok && ms <= now.Millis() {
		k.untilMS = ms - 1
		return k, nil
	}
	// Each partition has its own offsets.
	if len(partitions) != 1 || !created && !group.TrustsOffsets {
		return nil, nil
	}
	next, err := s.events.NextSeqs(ctx, topic, &partitions[0])
	if err != nil {
		return nil, err
	}
	if k.offset > next[partitions[0]] {
		return nil, s.distrustOffsets(ctx, topic, group)
	}
	return k, s.limitSkip(ctx, k, topic, partitions[0])
}

// distrustOffsets is for a group whose client has an offset from elsewhere, such as a checkpoint
// from CronosDB. The client repeats it whenever it reconnects, so it would skip new events once the
// partition has grown that far.
func (s *eventServer) distrustOffsets(ctx context.Context, topic string, group *catalogue.Group) (err error) {
	if group.TrustsOffsets {
		*group, err = events.Groups{Gateway: s.events}.Alter(ctx, topic, group.Name, func(g *catalogue.Group) error {
			g.TrustsOffsets = false
			return nil
		})
	}
	return err
}

// limitSkip lowers untilMS to the due time of the event before the start offset. It scans the
// partition up to that event.
func (s *eventServer) limitSkip(ctx context.Context, k *skip, topic string, p base.Partition) error {
	var lastMS int64
	err := s.events.Scan(ctx, topic, &p, func(e *timeline.Listed) bool {
		switch at := e.Position; {
		case at.Seq == k.offset-1:
			lastMS = at.DueMS
			return false
		case at.Seq == k.offset: // a client that seeks to a time starts at this event
			k.untilMS = min(k.untilMS, at.DueMS)
		}
		return true
	})
	k.untilMS = min(k.untilMS, lastMS)
	return err
}

// covers reports whether the stream skips a delivery. It does not skip an event that a user has
// replayed, or that returns after a reset of the group. Nor does it skip an event with a guard,
// which a replay omits until the guard has been evaluated.
func (k *skip) covers(d *wire.Delivery) bool {
	at, guarded := d.Event.Position, d.Event.Flags&timeline.FlagGuarded != 0
	if at.Seq >= k.offset || at.DueMS > k.untilMS || d.Replayed || guarded {
		return false
	}
	if k.generation == nil {
		k.generation = new(timeline.GroupGeneration(d.Generation))
	}
	return *k.generation == timeline.GroupGeneration(d.Generation)
}

const (
	minSnooze = 200 * time.Millisecond
	maxSnooze = time.Hour
)

// snooze returns the delay after which the group is offered skipped events again. It grows with the
// stream's age and with its snoozes, so that a large backlog costs little. It is random, so that
// the events do not all return at once to a member whose window has room for only a few.
func (k *skip) snooze(now time.Time) time.Duration {
	k.snoozes++
	longest := min(max(now.Sub(k.began)/2, time.Duration(k.snoozes)*time.Millisecond, minSnooze), maxSnooze)
	return longest - rand.N(longest/2)
}

// addSnooze adds the snooze of a delivery to a list of batches.
func addSnooze(
	list []timeline.SettleBatch, group base.GroupID, d *wire.Delivery, delay time.Duration,
) []timeline.SettleBatch {
	if n := len(list); n == 0 || list[n-1].Partition != d.Partition || list[n-1].Generation != d.Generation {
		list = append(list, timeline.SettleBatch{Partition: d.Partition, Group: group, Generation: d.Generation})
	}
	b := &list[len(list)-1]
	b.Failures = append(b.Failures, timeline.Failure{
		Position: d.Event.Position, Kind: timeline.FailureSnooze, Attempt: d.Attempt, DelayMS: delay.Milliseconds(),
	})
	return list
}
