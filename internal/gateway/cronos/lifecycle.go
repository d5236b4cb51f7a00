package cronos

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// CronosDB names an event, and each of its revisions, by an offset and a term. No index finds an
// event by its offset alone, so the term holds the rest of its address: the due time and the
// partition. A reference thus has the event's original position, and a revision its current one.

func termOf(p base.Partition, at base.Position) int64 {
	return at.DueMS*catalogue.MaxPartitions + int64(p)
}

// locate is the inverse of termOf.
func locate(offset, term int64) (base.Partition, base.Position) {
	return base.Partition(term % catalogue.MaxPartitions),
		base.Position{DueMS: term / catalogue.MaxPartitions, Seq: uint64(offset)}
}

// maxRequestIDBytes is CronosDB's limit.
const maxRequestIDBytes = 128

// GetEventState implements cronosdb.EventServiceServer.
func (s *eventServer) GetEventState(
	ctx context.Context, r *cronosdb.EventStateRequest,
) (*cronosdb.EventStateResponse, error) {
	state, err := s.findEvent(ctx, r.Reference)
	if err != nil {
		return nil, s.Status(ctx, err)
	}
	return stateResponse(r.Reference, state.Position, state.Cancelled), nil
}

// CancelEvent implements cronosdb.EventServiceServer.
func (s *eventServer) CancelEvent(
	ctx context.Context, r *cronosdb.EventMutationRequest,
) (*cronosdb.EventStateResponse, error) {
	if r.ScheduleTs != 0 {
		return nil, s.Status(ctx, fault.New(fault.Invalid, "schedule_ts must be 0 in a cancel"))
	}
	return s.changeEvent(ctx, r)
}

// RescheduleEvent implements cronosdb.EventServiceServer.
func (s *eventServer) RescheduleEvent(
	ctx context.Context, r *cronosdb.EventMutationRequest,
) (*cronosdb.EventStateResponse, error) {
	if err := checkScheduleTs(r.ScheduleTs, s.latestDueMS()); err != nil {
		return nil, s.Status(ctx, err)
	}
	return s.changeEvent(ctx, r)
}

func stateResponse(ref *cronosdb.EventReference, at base.Position, cancelled bool) *cronosdb.EventStateResponse {
	p, _ := locate(ref.Offset, ref.Term)
	return &cronosdb.EventStateResponse{
		Reference: ref, CurrentOffset: int64(at.Seq), RevisionOffset: int64(at.Seq), RevisionTerm: termOf(p, at),
		ScheduleTs: at.DueMS, Canceled: cancelled,
	}
}

func (s *eventServer) findEvent(ctx context.Context, ref *cronosdb.EventReference) (*events.EventState, error) {
	if ref.GetTerm() <= 0 || ref.Offset < 0 || checkMessageID(ref.MessageId) != nil {
		return nil, fault.New(fault.Invalid, "reference must have the event's topic, message_id, offset and term").
			WithRemedy("use the values that the publish has returned; for a batch, set return_references")
	}
	if err := catalogue.CheckName("topic", ref.Topic); err != nil {
		return nil, err
	}
	p, at := locate(ref.Offset, ref.Term)
	state, err := s.events.StateOf(ctx, ref.Topic, p, at, ref.MessageId)
	if err != nil {
		return nil, err
	}
	if state == nil || !matches(state.Event, ref.MessageId, at) {
		return nil, fault.New(fault.NotFound, "topic %q has no event %q with this offset and term",
			ref.Topic, ref.MessageId)
	}
	return state, nil
}

// matches reports whether a reference names the event that was found for it, if that still exists.
func matches(e *timeline.Event, messageID string, at base.Position) bool {
	if e == nil {
		return true
	}
	id, _ := splitID(e)
	return id == messageID && (at == e.Handle || at == e.Position)
}

// changeEvent reschedules an event, or cancels it if the request has no due time.
func (s *eventServer) changeEvent(
	ctx context.Context, r *cronosdb.EventMutationRequest,
) (*cronosdb.EventStateResponse, error) {
	if r.RequestId == "" || len(r.RequestId) > maxRequestIDBytes {
		return nil, s.Status(ctx, fault.New(fault.Invalid, "request_id must have 1 to %d bytes", maxRequestIDBytes))
	}
	// If another request changes the event in between, the second iteration reports that.
	for {
		state, err := s.findEvent(ctx, r.Reference)
		if err != nil {
			return nil, s.Status(ctx, err)
		}
		current := stateResponse(r.Reference, state.Position, state.Cancelled)
		if isApplied(r, current) {
			return current, nil
		}
		if err := s.checkChange(r, current, state.Pending); err != nil {
			return nil, err
		}
		p, _ := locate(r.Reference.Offset, r.Reference.Term)
		changed, err := s.events.ChangeExact(ctx, r.Reference.Topic, p, state.Position, r.ScheduleTs)
		if mayBeStored(err) { // CronosDB's clients retry only this code, and a retry is safe.
			return nil, status.Error(codes.Unavailable, "the event may have been changed; send the request again")
		}
		if err != nil {
			return nil, s.Status(ctx, err)
		}
		switch changed.Result {
		case timeline.ResultMoved, timeline.ResultCancelled:
			return stateResponse(r.Reference, changed.Position, r.ScheduleTs == 0), nil
		case timeline.ResultNotFound:
			continue
		default:
			return nil, errAlreadyDue
		}
	}
}

var errAlreadyDue = status.Error(codes.FailedPrecondition, "the event is already due, so it cannot be changed")

func expects(r *cronosdb.EventMutationRequest, current *cronosdb.EventStateResponse) bool {
	return r.ExpectedRevisionOffset == current.RevisionOffset && r.ExpectedRevisionTerm == current.RevisionTerm
}

// isApplied reports whether the event is in the state that an earlier attempt of the request would
// have left.
func isApplied(r *cronosdb.EventMutationRequest, current *cronosdb.EventStateResponse) bool {
	if r.ScheduleTs == 0 {
		return current.Canceled && expects(r, current) // A cancel keeps the revision.
	}
	return !current.Canceled && current.ScheduleTs == r.ScheduleTs && current.RevisionOffset > r.ExpectedRevisionOffset
}

// checkChange returns a status error, by whose code CronosDB's clients tell the causes apart.
func (s *eventServer) checkChange(
	r *cronosdb.EventMutationRequest, current *cronosdb.EventStateResponse, pending bool,
) error {
	nowMS := s.opts.Now().UnixMilli()
	switch {
	case !expects(r, current):
		return status.Error(codes.Aborted, "the event has another revision; read it with GetEventState")
	case current.Canceled:
		return status.Error(codes.FailedPrecondition, "the event is cancelled")
	case !pending:
		return errAlreadyDue
	case r.ScheduleTs != 0 && r.ScheduleTs <= nowMS:
		return status.Error(codes.InvalidArgument, "schedule_ts must be in the future")
	}
	return nil
}
