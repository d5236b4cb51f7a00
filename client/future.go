package client

import (
	"context"
	"iter"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// EventRef names an event of a topic: by MessageID, and by OrderingKey if it has one, or by
// Partition and Handle.
type EventRef struct {
	MessageID   string
	OrderingKey []byte
	Partition   uint32
	Handle      Position // the event's position, or the one that it had when it was published
}

func (r *EventRef) proto() *almanacv1.EventRef {
	to := &almanacv1.EventRef{MessageId: r.MessageID, OrderingKey: r.OrderingKey, Partition: r.Partition}
	if r.MessageID == "" || r.Handle != (Position{}) {
		to.Handle = r.Handle.proto()
	}
	return to
}

// EventState says whether an event is still to come.
type EventState string

// States of events.
const (
	EventPending   EventState = "pending"
	EventDue       EventState = "due"
	EventCancelled EventState = "cancelled" // after it fell due
	EventSkipped   EventState = "skipped"   // its guard did not hold, so no group gets it
)

// StoredEvent is an event as a topic holds it.
type StoredEvent struct {
	Partition   uint32
	Position    Position
	Handle      Position // names the event with its partition as long as it exists, wherever it is moved
	State       EventState
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	Size        uint64 // bytes that it takes in its partition
	OnlyIf      Guard  // see NewEvent; the guard of a deleted keyspace names that by its number
	Decided     uint64 // the revision at which OnlyIf was evaluated; 0: not yet
	// OnlyIfHidden is set if the event has a guard on keys that the caller may not read. OnlyIf is
	// then empty.
	OnlyIfHidden bool
}

func storedEvent(e *almanacv1.StoredEvent) StoredEvent {
	to := StoredEvent{
		Partition:    e.GetPartition(),
		Position:     position(e.GetPosition()),
		Handle:       position(e.GetHandle()),
		State:        EventDue,
		MessageID:    e.GetMessageId(),
		OrderingKey:  e.GetOrderingKey(),
		Payload:      e.GetPayload(),
		Size:         e.GetSize(),
		OnlyIf:       guard(e.GetOnlyIf()),
		Decided:      e.GetDecided(),
		OnlyIfHidden: e.GetOnlyIf() != nil && len(e.GetOnlyIf().GetCompares()) == 0,
	}
	switch e.GetState() {
	case almanacv1.EventState_EVENT_STATE_PENDING:
		to.State = EventPending
	case almanacv1.EventState_EVENT_STATE_CANCELLED:
		to.State = EventCancelled
	case almanacv1.EventState_EVENT_STATE_SKIPPED:
		to.State = EventSkipped
	}
	for _, h := range e.GetHeaders() {
		to.Headers = append(to.Headers, Header{Name: h.GetName(), Value: h.GetValue()})
	}
	return to
}

// EventGroup says what became of an event in a group.
type EventGroup struct {
	Group string
	State string // unsettled, in_flight, acked, retrying or dead
	// Since and Until say since when a member has the event, and until when it must ack it. Until
	// is zero while the member's application has not taken the event.
	Since, Until time.Time
	Failures     uint32    // how often it was nacked, or not acked in time, if the group is to try it again
	Next         time.Time // when the group may get it again; zero if it does not wait for that
}

// Get returns an event, and what became of it in each group of its topic.
func (e *Events) Get(ctx context.Context, topic string, ref EventRef) (StoredEvent, []EventGroup, error) {
	response := new(almanacv1.EventsGetResponse)
	request := &almanacv1.EventsGetRequest{Topic: topic, Event: ref.proto()}
	if err := e.c.unary(ctx, idempotent, almanacv1.Events_Get_FullMethodName, request, response); err != nil {
		return StoredEvent{}, nil, err
	}
	var groups []EventGroup
	for _, g := range response.GetGroups() {
		groups = append(groups, EventGroup{
			Group:    g.GetGroup(),
			State:    strings.ToLower(strings.TrimPrefix(g.GetStanding().String(), "EVENT_STANDING_")),
			Since:    timeOf(g.GetSinceMs()),
			Until:    timeOf(g.GetUntilMs()),
			Failures: g.GetFailures(),
			Next:     timeOf(g.GetNextMs()),
		})
	}
	return storedEvent(response.GetEvent()), groups, nil
}

// EventFilter selects events that fit all that is set.
type EventFilter struct {
	Due         bool      // those that are due, in place of those that are pending
	All         bool      // whether they are due or not
	From, To    time.Time // due at From or later, and before To
	IDPrefix    string    // of the message id
	OrderingKey []byte
	Headers     []Header // the event has them all
}

func (f *EventFilter) proto() *almanacv1.EventFilter {
	to := &almanacv1.EventFilter{IdPrefix: f.IDPrefix, OrderingKey: f.OrderingKey, Headers: protoHeaders(f.Headers)}
	switch {
	case f.All:
		to.States = almanacv1.EventStates_EVENT_STATES_ALL
	case f.Due:
		to.States = almanacv1.EventStates_EVENT_STATES_DUE
	}
	if !f.From.IsZero() {
		to.FromMs = dueMillis(f.From)
	}
	if !f.To.IsZero() {
		to.ToMs = dueMillis(f.To)
	}
	return to
}

// List returns events of a topic in the order of their due times; at most limit, if that is above
// 0. It holds only a few of them in memory. If a node fails, the list goes on at another one. If it
// ends early, its last pair has the error. Without a deadline in ctx it may take any time.
func (e *Events) List(ctx context.Context, topic string, f EventFilter, limit int) iter.Seq2[StoredEvent, error] {
	filter := proto.CloneOf(f.proto()) // the caller may reuse its buffers while the list is read
	return func(yield func(StoredEvent, error) bool) {
		r := &almanacv1.EventsListRequest{Topic: topic, Filter: filter, Limit: uint32(max(limit, 0))}
		if e := checkText(r); e != nil {
			yield(StoredEvent{}, e)
			return
		}
		if e := e.c.resume(ctx, idempotent, func(s *server) (bool, *Error) { return s.list(ctx, r, yield) }); e != nil {
			yield(StoredEvent{}, e)
		}
	}
}

// list makes one attempt, and changes r to what is left.
func (s *server) list(
	ctx context.Context, r *almanacv1.EventsListRequest, yield func(StoredEvent, error) bool,
) (found bool, e *Error) {
	return streamed(ctx, almanacv1.NewEventsClient(s.conn).List, r, func(piece *almanacv1.EventsListResponse) bool {
		r.Token = piece.GetToken()
		return yieldEvents(piece.GetEvents(), &r.Limit, yield) && len(r.Token) > 0
	})
}

// yieldEvents yields events, and takes them off limit. It says whether more are wanted.
func yieldEvents(events []*almanacv1.StoredEvent, limit *uint32, yield func(StoredEvent, error) bool) bool {
	for _, e := range events {
		if !yield(storedEvent(e), nil) {
			return false
		}
	}
	if *limit == 0 {
		return true
	}
	*limit -= min(*limit, uint32(len(events)))
	return *limit > 0
}

// EventAnswer says what a cancel or a move did to an event.
type EventAnswer string

// Answers to Cancel and Reschedule.
const (
	AnswerCancelled EventAnswer = "cancelled" // it was pending, and nobody gets it
	AnswerWithdrawn EventAnswer = "withdrawn" // it was due, but nobody had got it yet, nor will
	// a subscriber may have got it; groups that have not acked it get it no more
	AnswerHandedOut        EventAnswer = "handed_out"
	AnswerAlreadyCancelled EventAnswer = "already_cancelled" // by an earlier call
	AnswerNotFound         EventAnswer = "not_found"
	AnswerMoved            EventAnswer = "moved"
	AnswerAlreadyDue       EventAnswer = "already_due" // so it was not moved
)

// EventChange says what became of an event that was to be cancelled or moved.
type EventChange struct {
	Answer    EventAnswer
	Partition uint32
	Position  Position // after a move the new one; zero if there is no event
}

func eventChange(c *almanacv1.EventChange) EventChange {
	name := strings.ToLower(strings.TrimPrefix(c.GetAnswer().String(), "EVENT_ANSWER_"))
	return EventChange{Answer: EventAnswer(name), Partition: c.GetPartition(), Position: position(c.GetPosition())}
}

// Cancel takes back events of a topic; by default at most 10,000 at once. It answers for each, in
// the same order. The cancel takes effect once, however often the client retries it. After
// ReasonUnknownOutcome some of the events may be cancelled.
func (e *Events) Cancel(ctx context.Context, topic string, refs ...EventRef) ([]EventChange, error) {
	request := &almanacv1.EventsCancelRequest{
		Topic: topic, Events: make([]*almanacv1.EventRef, len(refs)), RequestId: &almanacv1.RequestId{},
	}
	for i := range refs {
		request.Events[i] = refs[i].proto()
	}
	response := new(almanacv1.EventsCancelResponse)
	if err := e.c.unaryWriteWithRetries(ctx, request.RequestId, almanacv1.Events_Cancel_FullMethodName, request,
		response); err != nil {
		return nil, err
	}
	changes := make([]EventChange, len(response.GetResults()))
	for i, c := range response.GetResults() {
		changes[i] = eventChange(c)
	}
	return changes, nil
}

// Reschedule gives a pending event the due time of to: its Due, or its Delay from now, or at once.
// If to has a payload that is not nil, the event gets that too. The rest of to is ignored.
func (e *Events) Reschedule(ctx context.Context, topic string, ref EventRef, to NewEvent) (EventChange, error) {
	request, response := rescheduling(topic, &ref, &to), new(almanacv1.EventsRescheduleResponse)
	request.RequestId = &almanacv1.RequestId{}
	err := e.c.unaryWriteWithRetries(ctx, request.RequestId, almanacv1.Events_Reschedule_FullMethodName, request, response)
	return eventChange(response.GetResult()), err
}

func rescheduling(topic string, ref *EventRef, to *NewEvent) *almanacv1.EventsRescheduleRequest {
	n := to.proto()
	return &almanacv1.EventsRescheduleRequest{
		Topic: topic, Event: ref.proto(), DueMs: n.GetDueMs(), DelayMs: n.GetDelayMs(), Payload: to.Payload,
	}
}

// EventStep is the length of the steps of a count.
type EventStep uint8

// Steps of a count.
const (
	AllTogether EventStep = iota
	ByMinute
	ByHour
	ByDay
)

// CountOptions refine a count.
type CountOptions struct {
	By       EventStep
	TimeZone string // of the steps, such as Europe/Berlin; empty means UTC
	Exact    bool   // look at every event; without it, large numbers are estimated
}

// EventCount is a number of events.
type EventCount struct {
	Start     time.Time // of the step; zero if the events are counted together
	Events    uint64
	Bytes     uint64 // that they take in their partitions
	Estimated bool
}

// Count counts events of a topic: all together, or those of each step that has some.
func (e *Events) Count(ctx context.Context, topic string, f EventFilter, o CountOptions) ([]EventCount, error) {
	request := &almanacv1.EventsCountRequest{
		Topic: topic, Filter: f.proto(), By: almanacv1.EventStep(o.By), TimeZone: o.TimeZone, Exact: o.Exact,
	}
	response := new(almanacv1.EventsCountResponse)
	if err := e.c.unary(ctx, idempotent, almanacv1.Events_Count_FullMethodName, request, response); err != nil {
		return nil, err
	}
	counts := make([]EventCount, len(response.GetCounts()))
	for i, c := range response.GetCounts() {
		counts[i] = EventCount{Events: c.GetCount(), Bytes: c.GetBytes(), Estimated: c.GetEstimated()}
		if o.By != AllTogether {
			counts[i].Start = time.UnixMilli(c.GetStartMs())
		}
	}
	return counts, nil
}

// Cancels is how many events CancelWhere took back.
type Cancels struct {
	Cancelled uint64 // they were pending
	Withdrawn uint64 // they fell due meanwhile, and nobody had got them
	HandedOut uint64 // they fell due meanwhile, and a subscriber may have got them
}

// CancelOptions refine CancelWhere.
type CancelOptions struct {
	All    bool // must be set if the filter selects all pending events
	DryRun bool // only count them
	// Progress, if set, is called now and then with the numbers so far.
	Progress func(Cancels)
}

// CancelWhere takes back all pending events that a filter selects. If a node fails, it goes on at
// another one. Repeating it does no harm. Without a deadline in ctx it may take any time.
func (e *Events) CancelWhere(
	ctx context.Context, topic string, f EventFilter, o CancelOptions,
) (total Cancels, _ error) {
	r := &almanacv1.EventsCancelWhereRequest{Topic: topic, Filter: f.proto(), All: o.All, DryRun: o.DryRun}
	if e := checkText(r); e != nil {
		return total, e
	}
	kind := rerunnable
	if o.DryRun {
		kind = idempotent
	}
	failed := e.c.resume(ctx, kind, func(s *server) (bool, *Error) {
		before := total
		err := s.cancelWhere(ctx, r, &total, o.Progress)
		return total != before, err
	})
	if failed != nil {
		return total, failed
	}
	return total, nil
}

// cancelWhere makes one attempt, adds to total, and changes r to what is left.
func (s *server) cancelWhere(
	ctx context.Context, r *almanacv1.EventsCancelWhereRequest, total *Cancels, progress func(Cancels),
) *Error {
	_, e := streamed(ctx, almanacv1.NewEventsClient(s.conn).CancelWhere, r,
		func(n *almanacv1.EventsCancelWhereResponse) bool {
			total.Cancelled += n.GetCancelled()
			total.Withdrawn += n.GetWithdrawn()
			total.HandedOut += n.GetHandedOut()
			if progress != nil {
				progress(*total)
			}
			r.Token = n.GetToken()
			return len(r.Token) > 0
		})
	return e
}
