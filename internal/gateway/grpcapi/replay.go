package grpcapi

import (
	"context"
	"math"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Replay implements almanacv1.EventsServer.
func (s *eventsServer) Replay(r *almanacv1.EventsReplayRequest, stream almanacv1.Events_ReplayServer) error {
	return s.untilStopped(stream.Context(), func(ctx context.Context) error { return s.replay(ctx, r, stream.Send) })
}

func (s *eventsServer) replay(
	ctx context.Context, r *almanacv1.EventsReplayRequest, send func(*almanacv1.EventsReplayResponse) error,
) error {
	what, from, err := replayOf(r)
	if err != nil {
		return err
	}
	if r.Follow {
		if err := s.follow(ctx, r.Topic, from, what, send); err != errCountReached {
			return err
		}
		return nil
	}
	admitted := s.memory.Replays().Begin()
	defer admitted.Leave()
	if err := admitted.Hold(4 * timeline.MaxPageBytes); err != nil { // memory for one page of events
		return err
	}
	if r.Group != "" {
		return s.groups.Replay(ctx, r.Topic, r.Group, from, what, int(r.Rate),
			func(done, running uint64, next events.Mark) error {
				return send(&almanacv1.EventsReplayResponse{
					Done: done, Running: running, Token: resumeToken(next), GoneMs: next.GoneMS,
				})
			})
	}
	return s.timeline.Replay(ctx, r.Topic, from, what, func(found []timeline.Listed, next events.Mark) error {
		list, err := s.storedEvents(ctx, found...)
		if err != nil {
			return err
		}
		return send(&almanacv1.EventsReplayResponse{Events: list, Token: resumeToken(next), GoneMs: next.GoneMS})
	})
}

// replayOf validates and converts a replay request, and returns the position at which it starts.
func replayOf(r *almanacv1.EventsReplayRequest) (what events.Replay, from events.Mark, err error) {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return what, from, err
	}
	if what.Filter, err = eventFilter(r.Filter); err != nil {
		return what, from, err
	}
	at := r.GetPosition()
	switch {
	case r.GetFilter().GetStates() != almanacv1.EventStates_EVENT_STATES_UNSPECIFIED:
		return what, from, fault.New(fault.Invalid,
			"the filter of a replay must not set the field \"states\", because only due events are replayed").
			WithRemedy("omit states")
	case !(r.Speed >= 0) || math.IsInf(r.Speed, 0):
		return what, from, fault.New(fault.Invalid, "the replay speed is %v, but must be finite and not negative",
			r.Speed).WithRemedy("use 1 for the original pace of the events, or 0 for full speed")
	case r.Rate > 0 && r.Group == "":
		return what, from, fault.New(fault.Invalid, "the field \"rate\" is only allowed when replaying to a group").
			WithRemedy("specify the group, or use the field \"speed\" instead")
	case r.Follow && (r.Speed > 0 || r.Group != "" || r.GetFilter().GetToMs() > 0):
		return what, from, fault.New(fault.Invalid,
			"the field \"follow\" cannot be combined with to_ms, speed or group").
			WithRemedy("omit \"follow\", or omit the other three fields")
	case at != nil && r.Partition == nil:
		return what, from, fault.New(fault.Invalid, "a position requires a partition").
			WithRemedy("specify the partition that contains the position")
	case at.GetDueMs() < 0:
		return what, from, fault.New(fault.Invalid, "the position's due_ms must not be negative").
			WithRemedy("use a position that Publish or List returned")
	}
	what.Partition, what.Count, what.Speed = partitionOf(r.Partition), int(r.Count), r.Speed
	if from, err = markOf(r.Token); from.Topic == 0 && at != nil {
		from.Place = timeline.Place{DueMS: at.DueMs, Partition: base.Partition(*r.Partition), Seq: at.Sequence}
	}
	return what, from, err
}
