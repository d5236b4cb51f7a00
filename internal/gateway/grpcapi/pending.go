package grpcapi

import (
	"cmp"
	"context"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Get implements almanacv1.EventsServer.
func (s *eventsServer) Get(ctx context.Context, r *almanacv1.EventsGetRequest) (*almanacv1.EventsGetResponse, error) {
	resp, err := s.get(ctx, r)
	return resp, s.status(err)
}

func (s *eventsServer) get(ctx context.Context, r *almanacv1.EventsGetRequest) (*almanacv1.EventsGetResponse, error) {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return nil, err
	}
	ref, err := eventRef(r.Event)
	if err != nil {
		return nil, err
	}
	found, err := s.timeline.Find(ctx, r.Topic, &ref)
	if err != nil {
		return nil, err
	}
	if found == nil {
		return nil, fault.New(fault.NotFound, "topic %q has no such event", r.Topic).
			WithRemedy("check the event's message ID and its ordering key, or use its partition and position")
	}
	event, err := s.storedEvents(ctx, found.Listed)
	if err != nil {
		return nil, err
	}
	resp := &almanacv1.EventsGetResponse{Event: event[0]}
	for _, g := range found.Groups {
		if name, ok := found.Names[g.Group]; ok {
			resp.Groups = append(resp.Groups, eventGroup(name, &g, found.Flights))
		}
	}
	slices.SortFunc(resp.Groups, func(a, b *almanacv1.EventGroup) int { return cmp.Compare(a.Group, b.Group) })
	return resp, nil
}

func eventGroup(name string, g *timeline.GroupState, flights []wire.Flight) *almanacv1.EventGroup {
	to := &almanacv1.EventGroup{
		Group: name, Standing: almanacv1.EventStanding(g.DeliveryState), Failures: g.Failures, NextMs: g.NextMS,
	}
	i := slices.IndexFunc(flights, func(f wire.Flight) bool { return f.Group == g.Group })
	if i >= 0 && (g.DeliveryState == timeline.Unsettled || g.DeliveryState == timeline.Retried) {
		to.Standing, to.NextMs = almanacv1.EventStanding_EVENT_STANDING_IN_FLIGHT, 0
		to.SinceMs, to.UntilMs = flights[i].SinceMS, flights[i].UntilMS
	}
	return to
}

// eventRef validates and converts a reference to an event.
func eventRef(r *almanacv1.EventRef) (ref events.Ref, err error) {
	named, placed := r.GetMessageId() != "", r.GetHandle() != nil
	switch {
	case named == placed:
		return ref, fault.New(fault.Invalid, "an event must be identified by either its message ID or its handle").
			WithRemedy("set exactly one of them")
	case placed && len(r.GetOrderingKey()) > 0, named && r.GetPartition() != 0:
		return ref, fault.New(fault.Invalid,
			"in an event reference, an ordering key requires a message ID, and a partition requires a handle")
	case r.GetHandle().GetDueMs() < 0:
		return ref, fault.New(fault.Invalid, "the handle's due_ms must not be negative").
			WithRemedy("as the handle, use the position that Publish returned")
	}
	return events.Ref{
		Ref:         timeline.Ref{MessageID: r.GetMessageId(), Position: apimsg.Position(r.GetHandle())},
		OrderingKey: r.GetOrderingKey(), Partition: base.Partition(r.GetPartition()), Search: r.GetSearch(),
		UndoesEnqueue: r.GetUndoesEnqueue(),
	}, nil
}

func storedEvent(e *timeline.Listed) *almanacv1.StoredEvent {
	to := &almanacv1.StoredEvent{
		Partition: uint32(e.Partition),
		Position:  &almanacv1.Position{DueMs: e.Position.DueMS, Sequence: e.Position.Seq},
		Handle:    &almanacv1.Position{DueMs: e.Handle.DueMS, Sequence: e.Handle.Seq},
		MessageId: e.MessageID, OrderingKey: e.OrderingKey, Payload: e.Payload, Size: uint64(e.Size),
	}
	switch {
	case e.State == timeline.Pending:
		to.State = almanacv1.EventState_EVENT_STATE_PENDING
	case e.Flags&timeline.FlagCancelled != 0:
		to.State = almanacv1.EventState_EVENT_STATE_CANCELLED
	case e.Flags&timeline.FlagSkipped != 0:
		to.State = almanacv1.EventState_EVENT_STATE_SKIPPED
	default:
		to.State = almanacv1.EventState_EVENT_STATE_DUE
	}
	to.Headers = apimsg.Headers(e.Headers)
	return to
}

// List implements almanacv1.EventsServer.
func (s *eventsServer) List(r *almanacv1.EventsListRequest, stream almanacv1.Events_ListServer) error {
	return s.untilStopped(stream.Context(), func(ctx context.Context) error { return s.list(ctx, r, stream.Send) })
}

// untilStopped runs a server-streaming call, and cancels it when the server stops.
func (s *eventsServer) untilStopped(ctx context.Context, run func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(s.stopping, func() { cancel(errStopping()) })()
	err := run(ctx)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return s.status(err)
}

func (s *eventsServer) list(
	ctx context.Context, r *almanacv1.EventsListRequest, send func(*almanacv1.EventsListResponse) error,
) error {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return err
	}
	filter, err := eventFilter(r.Filter)
	if err != nil {
		return err
	}
	from, err := markOf(r.Token)
	if err != nil {
		return err
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	// Reserve memory for several copies of one page of events. The page is held in the read
	// results, in the merged list and in the response message.
	if err := admitted.Hold(4 * timeline.MaxPageBytes); err != nil {
		return err
	}
	list := timeline.List{Filter: filter, From: from.Place, Events: int(r.Limit)}
	return s.timeline.List(ctx, r.Topic, nil, from, list, func(found []timeline.Listed, next events.Mark) error {
		list, err := s.storedEvents(ctx, found...)
		if err != nil {
			return err
		}
		return send(&almanacv1.EventsListResponse{Events: list, Token: resumeToken(next), GoneMs: next.GoneMS})
	})
}

// eventFilter validates and converts a filter. A nil filter selects all pending events.
func eventFilter(f *almanacv1.EventFilter) (timeline.Filter, error) {
	to := timeline.Filter{
		States:      timeline.Pending,
		FromMS:      f.GetFromMs(),
		ToMS:        f.GetToMs(),
		IDPrefix:    f.GetIdPrefix(),
		OrderingKey: f.GetOrderingKey(),
	}
	switch f.GetStates() {
	case almanacv1.EventStates_EVENT_STATES_UNSPECIFIED, almanacv1.EventStates_EVENT_STATES_PENDING:
	case almanacv1.EventStates_EVENT_STATES_DUE:
		to.States = timeline.Due | timeline.Cancelled
	case almanacv1.EventStates_EVENT_STATES_ALL:
		to.States = timeline.Pending | timeline.Due | timeline.Cancelled
	default:
		return to, fault.New(fault.Invalid, "the filter's states field has the unknown value %d", f.GetStates())
	}
	if to.FromMS < 0 || to.ToMS < 0 || to.ToMS != 0 && to.ToMS <= to.FromMS {
		return to, fault.New(fault.Invalid, "the filter's time range from %d to %d is empty or has a negative bound",
			to.FromMS, to.ToMS).
			WithRemedy("use Unix milliseconds, with from_ms less than to_ms")
	}
	for _, h := range f.GetHeaders() {
		to.Headers = append(to.Headers, timeline.Header{Name: h.GetName(), Value: h.GetValue()})
	}
	return to, nil
}

// resumeToken encodes a position in a list of events as a continuation token for the client. It
// returns nil at the end of the list.
func resumeToken(m events.Mark) []byte {
	if m.Place == timeline.EndOfList {
		return nil
	}
	return codec.AppendNumbers(nil, uint64(m.Topic), uint64(m.Place.DueMS), uint64(m.Place.Partition), m.Place.Seq,
		uint64(m.EndMS))
}

func markOf(token []byte) (m events.Mark, err error) {
	if len(token) == 0 {
		return m, nil
	}
	d := codec.NewReader(token)
	m.Topic = base.TopicID(d.Uvarint())
	m.Place = timeline.Place{DueMS: int64(d.Uvarint()), Partition: base.Partition(d.Uint32()), Seq: d.Uvarint()}
	m.EndMS = int64(d.Uvarint())
	if err := d.End("a token"); err != nil || m.Topic == 0 || m.Place.DueMS < 0 || m.EndMS < 0 {
		return m, fault.New(fault.Invalid, "the resume token is invalid").
			WithRemedy("use the token of an earlier response, or omit it to start from the beginning")
	}
	return m, nil
}

// Cancel implements almanacv1.EventsServer.
func (s *eventsServer) Cancel(
	ctx context.Context, r *almanacv1.EventsCancelRequest,
) (*almanacv1.EventsCancelResponse, error) {
	resp, err := s.cancel(ctx, r)
	return resp, s.status(err)
}

func (s *eventsServer) cancel(
	ctx context.Context, r *almanacv1.EventsCancelRequest,
) (*almanacv1.EventsCancelResponse, error) {
	refs, err := s.cancelRefs(r, r.RequestId.GetAgain())
	if err != nil {
		return nil, err
	}
	by, err := attemptOf(r.RequestId)
	if err != nil {
		return nil, err
	}
	cancel := s.timeline.Cancel
	if r.Force {
		cancel = s.timeline.ForceCancel
	}
	changed, err := cancel(ctx, by.Request, r.Topic, refs)
	if err != nil {
		return nil, err
	}
	resp := &almanacv1.EventsCancelResponse{Results: make([]*almanacv1.EventChange, len(changed))}
	for i := range changed {
		resp.Results[i] = eventChange(&changed[i])
	}
	return resp, nil
}

// cancelRefs validates a cancel request, and returns the list of events that the request names.
func (s *eventValidator) cancelRefs(r *almanacv1.EventsCancelRequest, resent bool) ([]events.Ref, error) {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return nil, err
	}
	if n := len(r.Events); n > s.limits.PublishEvents {
		return nil, fault.New(fault.TooLarge, "%d events in one request exceed the limit of %d",
			n, s.limits.PublishEvents).
			WithRemedy("cancel them in several requests")
	}
	refs := make([]events.Ref, len(r.Events))
	for i, e := range r.Events {
		var err error
		if refs[i], err = eventRef(e); err != nil {
			return nil, err
		}
		refs[i].Resent = resent
	}
	return refs, nil
}

// CancelWhere implements almanacv1.EventsServer.
func (s *eventsServer) CancelWhere(
	r *almanacv1.EventsCancelWhereRequest, stream almanacv1.Events_CancelWhereServer,
) error {
	return s.untilStopped(stream.Context(), func(ctx context.Context) error {
		return s.cancelWhere(ctx, r, stream.Send)
	})
}

func (s *eventsServer) cancelWhere(
	ctx context.Context, r *almanacv1.EventsCancelWhereRequest, send func(*almanacv1.EventsCancelWhereResponse) error,
) error {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return err
	}
	filter, err := eventFilter(r.Filter)
	if err != nil {
		return err
	}
	switch {
	case filter.States != timeline.Pending:
		return fault.New(fault.Invalid, "only pending events can be cancelled by a filter").
			WithRemedy("cancel due events individually, by message ID or handle")
	case filter.All() && filter.FromMS == 0 && filter.ToMS == 0 && !r.All:
		return fault.New(fault.Invalid, "the filter selects all pending events").
			WithRemedy("narrow the filter, or set the field \"all\" to confirm")
	}
	from, err := markOf(r.Token)
	if err != nil {
		return err
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(4 * timeline.MaxPageBytes); err != nil { // memory for one page of events
		return err
	}
	return s.timeline.CancelWhere(ctx, r.Topic, from, filter, r.DryRun, func(n events.Cancels, next events.Mark) error {
		return send(&almanacv1.EventsCancelWhereResponse{
			Cancelled: n.Cancelled, Withdrawn: n.Withdrawn, HandedOut: n.HandedOut, Token: resumeToken(next),
		})
	})
}

// eventChange converts the result of cancelling or rescheduling an event. It casts the result code
// directly, because the API uses the same numeric values.
func eventChange(c *events.Changed) *almanacv1.EventChange {
	to := &almanacv1.EventChange{Answer: almanacv1.EventAnswer(c.Result), Partition: uint32(c.Partition)}
	if c.Result == timeline.ResultCancelling {
		to.Answer = almanacv1.EventAnswer_EVENT_ANSWER_HANDED_OUT
	}
	if c.Position != (base.Position{}) {
		to.Position = &almanacv1.Position{DueMs: c.Position.DueMS, Sequence: c.Position.Seq}
	}
	return to
}

// Reschedule implements almanacv1.EventsServer.
func (s *eventsServer) Reschedule(
	ctx context.Context, r *almanacv1.EventsRescheduleRequest,
) (*almanacv1.EventsRescheduleResponse, error) {
	resp, err := s.reschedule(ctx, r)
	return resp, s.status(err)
}

func (s *eventsServer) reschedule(
	ctx context.Context, r *almanacv1.EventsRescheduleRequest,
) (*almanacv1.EventsRescheduleResponse, error) {
	ref, to, err := s.moveOf(r)
	ref.Resent = r.RequestId.GetAgain()
	if err == nil {
		err = s.authorizeMove(ctx, almanacv1.Events_Reschedule_FullMethodName, r.Topic, &ref)
	}
	if err != nil {
		return nil, err
	}
	by, err := attemptOf(r.RequestId)
	if err != nil {
		return nil, err
	}
	c, err := s.timeline.Move(ctx, by.Request, r.Topic, &ref, to)
	if err != nil {
		return nil, err
	}
	return &almanacv1.EventsRescheduleResponse{Result: eventChange(&c)}, nil
}

// moveOf validates a reschedule request. It returns which event to reschedule, and the change to
// apply.
func (s *eventValidator) moveOf(r *almanacv1.EventsRescheduleRequest) (ref events.Ref, to timeline.Move, err error) {
	if err = catalogue.CheckName("topic", r.Topic); err != nil {
		return ref, to, err
	}
	if ref, err = eventRef(r.Event); err != nil {
		return ref, to, err
	}
	as := &almanacv1.NewEvent{DueMs: r.DueMs, DelayMs: r.DelayMs, Payload: r.Payload}
	if err := s.limits.checkEvent(as, s.now().Add(s.limits.MaxScheduleAhead).UnixMilli()); err != nil {
		return ref, to, err
	}
	return ref, timeline.Move{DueMS: r.DueMs, DelayMS: r.DelayMs, Payload: r.Payload, Replace: r.Payload != nil}, nil
}
