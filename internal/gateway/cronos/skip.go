package cronos

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// skip implements a positive start offset. It selects the events that a stream acks instead of
// delivering them.
//
// A partition is ordered by due time, so a low offset does not prove that the client has seen an
// event. The client normally continues after the last event that it received, which has the start
// offset minus one. Replays and deliveries are in order of due time, so it has also received the
// lower offsets that were due no later than that event. The stream skips only those. If that event
// no longer exists, nothing shows what the client has seen, and the stream skips nothing.
type skip struct {
	topic     string
	partition base.Partition
	offset    uint64 // the skipped events have lower offsets
	untilMS   int64  // the skipped events are due at or before this time
	// beyondEnd is set if the start offset minus one has not been assigned yet. Such an offset is
	// the end of a longer topic, and does not come from an event.
	beyondEnd  bool
	generation *uint64 // the group's first generation, which a reset replaces
}

// newSkip returns nil if a start offset skips nothing. That includes a stream of several
// partitions, because each has its own offsets. The caller must create the group afterwards, so
// that events which are published to a new group are never skipped.
func (s *eventServer) newSkip(
	ctx context.Context, topic string, partitions []base.Partition, offset int64,
) (*skip, error) {
	if offset <= 0 || len(partitions) != 1 {
		return nil, nil
	}
	k := &skip{topic: topic, partition: partitions[0]}
	next, err := s.events.NextSeqs(ctx, k.topic, &k.partition)
	if err != nil {
		return nil, err
	}
	if k.offset = uint64(offset); k.offset > next[k.partition] {
		k.offset, k.beyondEnd = next[k.partition], true
	}
	return k, nil
}

// applySkip returns the skip with its time limit, or nil if it does not apply to the group.
func (s *eventServer) applySkip(ctx context.Context, k *skip, group *catalogue.Group, created bool) (*skip, error) {
	if k == nil {
		return nil, nil
	}
	// The client repeats its offset whenever it reconnects. Once the topic has grown that far, an
	// offset from a longer topic would skip events that were published after the first connection.
	if k.beyondEnd && group.TrustsOffsets {
		var err error
		*group, err = events.Groups{Gateway: s.events}.Alter(ctx, k.topic, group.Name, func(g *catalogue.Group) error {
			g.TrustsOffsets = false
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	if !created && !group.TrustsOffsets {
		return nil, nil
	}
	return k, s.limitSkip(ctx, k)
}

// limitSkip sets untilMS to the due time of the event before the start offset, but not later than
// now. It scans the partition up to that event.
func (s *eventServer) limitSkip(ctx context.Context, k *skip) error {
	now, err := s.opts.Timestamp(ctx)
	if k.untilMS = now.Millis(); err != nil || k.beyondEnd {
		return err
	}
	var lastMS int64
	err = s.events.Scan(ctx, k.topic, &k.partition, func(e *timeline.Listed) bool {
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
