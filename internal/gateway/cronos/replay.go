package cronos

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Replay implements cronosdb.EventServiceServer.
func (s *eventServer) Replay(r *cronosdb.ReplayRequest, client cronosdb.EventService_ReplayServer) error {
	return s.serveStream(client, func(ctx context.Context) error {
		if isProbe(r) {
			return nil
		}
		partitions, err := s.checkReplay(ctx, r)
		if err != nil || len(partitions) == 0 {
			return err
		}
		memory := s.opts.MemoryLimiter.Replays().Begin()
		defer memory.Leave()
		if err := memory.Hold(4 * timeline.MaxPageBytes); err != nil { // for one page of events
			return err
		}
		var only *base.Partition
		if len(partitions) == 1 {
			only = &partitions[0]
		}
		return s.replay(ctx, r, only, func(found []timeline.Listed, _ events.Mark) error {
			for i := range found {
				_, selected := slices.BinarySearch(partitions, found[i].Partition)
				// A client would act on an undecided event, although its guard may turn out false.
				// If it holds, a subscription delivers the event; see skip.covers.
				if !selected || found[i].Undecided() {
					continue
				}
				e := eventOf(r.Topic, found[i].Partition, &found[i].Event)
				if err := client.Send(&cronosdb.ReplayEvent{Event: e, ReplayOffset: e.Offset}); err != nil {
					return err
				}
				if err := pause(ctx, r.Speed); err != nil {
					return err
				}
			}
			return nil
		})
	})
}

// These are CronosDB's rules for the speed of a replay.
const (
	pauseAtUnitSpeed = 10 * time.Millisecond
	minSpeed         = 0.001
)

// pause waits after a replayed event. The speeds 0 and 1 both mean no pause.
func pause(ctx context.Context, speed float64) error {
	if speed == 0 || speed == 1 {
		return nil
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(time.Duration(float64(pauseAtUnitSpeed) / speed)):
		return nil
	}
}

// isProbe reports whether a request only tests that the method exists. CronosDB's Go client asks
// for the first event of a partition that it has listed without a topic.
func isProbe(r *cronosdb.ReplayRequest) bool {
	return r.Topic == "" && r.Count == 1 && r.StartOffset == 0 && r.StartTs == 0 && r.EndTs == 0
}

// checkReplay validates a request, and returns the partitions to replay.
func (s *eventServer) checkReplay(ctx context.Context, r *cronosdb.ReplayRequest) ([]base.Partition, error) {
	switch {
	case r.StartTs < 0 || r.EndTs < 0 || r.Count < 0:
		return nil, fault.New(fault.Invalid, "start_ts, end_ts and count must not be negative")
	case r.EndTs != 0 && r.EndTs < r.StartTs:
		return nil, fault.New(fault.Invalid, "end_ts must not be before start_ts")
	case r.Speed != 0 && (!(r.Speed >= minSpeed) || math.IsInf(r.Speed, 0)):
		return nil, fault.New(fault.Invalid, "speed must be 0, or finite and at least %v", minSpeed).
			WithRemedy("use 0 for no pauses")
	}
	topic, err := s.viewTopic(ctx, r.Topic)
	if err == nil {
		err = topic.checkPartition(r.PartitionId)
	}
	if err != nil || !topic.exists { // CronosDB does not tell a missing topic from an empty one.
		return nil, err
	}
	return topic.partitionsOf(r.PartitionId), nil
}

// replay selects events either by due time or by offset. A time bound overrides start_offset and
// count, because CronosDB's Go client sends a count of 1 with every time range. A time offset
// overrides count, which may be either a number of events or the distance to another time offset.
func (s *eventServer) replay(
	ctx context.Context, r *cronosdb.ReplayRequest, p *base.Partition, send func([]timeline.Listed, events.Mark) error,
) error {
	stored := events.Stored{Partition: p}
	if r.StartTs == 0 && r.EndTs == 0 {
		if err := checkStartOffset(r.StartOffset); err != nil {
			return err
		}
		if ms, ok := timeOfOffset(r.StartOffset); ok {
			stored.FromMS = ms
		} else {
			stored.FromSeq = uint64(max(r.StartOffset, 0))
			if r.Count > 0 {
				stored.ToSeq = stored.FromSeq + uint64(r.Count)
			}
		}
		return s.events.ReplayStored(ctx, r.Topic, stored, send)
	}
	if stored.FromMS = r.StartTs; r.EndTs != 0 && r.EndTs != math.MaxInt64 {
		stored.ToMS = r.EndTs + 1
	}
	if r.EndTs > s.opts.Now().UnixMilli() {
		return s.events.ReplayStored(ctx, r.Topic, stored, send)
	}
	past := timeline.Filter{FromMS: stored.FromMS, ToMS: stored.ToMS}
	return s.events.Replay(ctx, r.Topic, events.Mark{}, events.Replay{Filter: past, Partition: p}, send)
}
