package cronos

import (
	"context"
	"math"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Replay implements cronosdb.EventServiceServer.
func (s *eventServer) Replay(r *cronosdb.ReplayRequest, client cronosdb.EventService_ReplayServer) error {
	return s.serveStream(client, func(ctx context.Context) error {
		what, err := s.replayOf(ctx, r)
		if err != nil {
			return err
		}
		memory := s.opts.MemoryLimiter.Replays().Begin()
		defer memory.Leave()
		if err := memory.Hold(4 * timeline.MaxPageBytes); err != nil { // for one page of events
			return err
		}
		return s.events.Replay(ctx, r.Topic, events.Mark{}, what, func(found []timeline.Listed, _ events.Mark) error {
			for i := range found {
				e := eventOf(r.Topic, found[i].Partition, &found[i].Event)
				if err := client.Send(&cronosdb.ReplayEvent{Event: e, ReplayOffset: e.Offset}); err != nil {
					return err
				}
			}
			return nil
		})
	})
}

func (s *eventServer) replayOf(ctx context.Context, r *cronosdb.ReplayRequest) (what events.Replay, err error) {
	switch {
	case r.StartTs < 0 || r.EndTs < 0 || r.Count < 0:
		return what, fault.New(fault.Invalid, "start_ts, end_ts and count must not be negative")
	case r.EndTs != 0 && r.EndTs < r.StartTs:
		return what, fault.New(fault.Invalid, "end_ts must not be before start_ts")
	case !(r.Speed >= 0) || math.IsInf(r.Speed, 0):
		return what, fault.New(fault.Invalid, "speed must be finite and not negative").
			WithRemedy("use 1 for the original pace of the events, or 0 for full speed")
	}
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return what, err
	}
	topic, err := s.events.Topic(ctx, r.Topic)
	if err != nil {
		return what, err
	}
	what = events.Replay{Count: int(r.Count), Speed: r.Speed, FromSeq: uint64(max(r.StartOffset, 0))}
	if what.FromMS = r.StartTs; r.EndTs != 0 && r.EndTs != math.MaxInt64 {
		what.ToMS = r.EndTs + 1
	}
	what.Partition, err = partitionOf(&topic, r.PartitionId)
	return what, err
}
