package client

import (
	"context"
	"iter"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Events is the part of the client API that manages topics, publishes events and subscribes to
// them.
type Events struct{ c *Client }

// Position is the place of an event in its partition. Events are ordered by due time, then by
// sequence.
type Position struct {
	DueMS    int64 // milliseconds since 1970
	Sequence uint64
}

// String returns "DUE_MS-SEQUENCE".
func (p Position) String() string {
	return strconv.FormatInt(p.DueMS, 10) + "-" + strconv.FormatUint(p.Sequence, 10)
}

// Header is a name-value pair that is attached to an event.
type Header struct {
	Name  string
	Value []byte
}

func protoHeaders(headers []Header) (list []*almanacv1.Header) {
	for _, h := range headers {
		list = append(list, &almanacv1.Header{Name: h.Name, Value: h.Value})
	}
	return list
}

func position(p *almanacv1.Position) Position {
	return Position{DueMS: p.GetDueMs(), Sequence: p.GetSequence()}
}

func (p Position) proto() *almanacv1.Position {
	return &almanacv1.Position{DueMs: p.DueMS, Sequence: p.Sequence}
}

// EventRef identifies an event of a topic in one of two ways:
//   - By MessageID and OrderingKey.
//   - By Partition and Handle.
//
// A MessageID alone names the event without a key. If there is none, it names the event that has
// this ID under any key. The call fails with ReasonInvalid if several keys have had it.
type EventRef struct {
	MessageID   string
	OrderingKey []byte
	Partition   uint32
	Handle      Position // the event's current position, or the one it was published at
	// Exact keeps a MessageID without an OrderingKey from naming an event that has a key.
	Exact bool
}

func (r *EventRef) proto() *almanacv1.EventRef {
	to := &almanacv1.EventRef{MessageId: r.MessageID, OrderingKey: r.OrderingKey, Partition: r.Partition}
	if r.MessageID == "" || r.Handle != (Position{}) {
		to.Handle = r.Handle.proto()
	}
	if r.MessageID != "" && len(r.OrderingKey) == 0 {
		to.Search = new(!r.Exact)
	}
	return to
}

// EventState is the scheduling state of an event.
type EventState string

// These are the possible values of EventState.
const (
	EventPending   EventState = "pending"
	EventDue       EventState = "due"
	EventCancelled EventState = "cancelled" // cancelled after it fell due
	EventSkipped   EventState = "skipped"   // not delivered, because its OnlyIf condition was false
)

// StoredEvent is an event as it is stored in a topic.
type StoredEvent struct {
	Partition uint32
	Position  Position
	// Handle and Partition together identify the event. Unlike Position, Handle does not change
	// when the event is rescheduled.
	Handle      Position
	State       EventState
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	Size        uint64 // stored size, in bytes
	// OnlyIf is the event's guard: the event is delivered only if this condition on keys holds. See
	// [NewEvent]. If the guard's keyspace was deleted, OnlyIf.Keyspace contains the keyspace's ID
	// instead of its name.
	OnlyIf  Guard
	Decided uint64 // the revision at which OnlyIf was evaluated; 0 until then
	// OnlyIfHidden is true if the event's guard refers to keys that the caller has no permission to
	// read. OnlyIf is then empty.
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

// EventGroup is the delivery state of an event in one group.
type EventGroup struct {
	Group string
	State string // unsettled, in_flight, acked, retrying or dead
	// Since and Until describe the event's current delivery to a group member. Since is the time of
	// the delivery, and Until is its ack deadline. Until is zero while the event waits in the
	// member's prefetch buffer.
	Since, Until time.Time
	Failures     uint32    // nacks plus missed ack deadlines; set only if a retry is planned
	Next         time.Time // earliest time of the next retry; zero if the event is not waiting for one
}

// Get returns an event and its delivery state in each group of its topic.
func (e *Events) Get(ctx context.Context, topic string, ref EventRef) (StoredEvent, []EventGroup, error) {
	response := new(almanacv1.EventsGetResponse)
	request := &almanacv1.EventsGetRequest{Topic: topic, Event: ref.proto()}
	err := e.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Events_Get_FullMethodName, request, response)
	if err != nil {
		return StoredEvent{}, nil, err
	}
	var groups []EventGroup
	for _, g := range response.GetGroups() {
		groups = append(groups, EventGroup{
			Group:    g.GetGroup(),
			State:    strings.ToLower(strings.TrimPrefix(g.GetStanding().String(), "EVENT_STANDING_")),
			Since:    wire.Time(g.GetSinceMs()),
			Until:    wire.Time(g.GetUntilMs()),
			Failures: g.GetFailures(),
			Next:     wire.Time(g.GetNextMs()),
		})
	}
	return storedEvent(response.GetEvent()), groups, nil
}

// EventFilter selects the events that match every field that is set.
type EventFilter struct {
	Due         bool      // select due events instead of pending ones
	All         bool      // select both due and pending events
	From, To    time.Time // select due times in the interval [From, To)
	IDPrefix    string    // the message ID must start with this prefix
	OrderingKey []byte
	Headers     []Header // the event must have all of these headers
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
		to.FromMs = wire.DueMillis(f.From)
	}
	if !f.To.IsZero() {
		to.ToMs = wire.DueMillis(f.To)
	}
	return to
}

// List iterates over the events of a topic in order of due time. A positive limit is the maximum
// number of events. List streams the events, so only a few are in memory at a time. If a node
// fails, List resumes on another node. If the iteration fails, it yields the error and stops.
// Options.Timeout does not apply: only ctx limits the duration.
func (e *Events) List(ctx context.Context, topic string, f EventFilter, limit int) iter.Seq2[StoredEvent, error] {
	filter := proto.CloneOf(f.proto()) // copy, because the caller may reuse f's slices during the iteration
	return func(yield func(StoredEvent, error) bool) {
		r := &almanacv1.EventsListRequest{Topic: topic, Filter: filter, Limit: uint32(max(limit, 0))}
		if e := rpcerr.CheckText(r); e != nil {
			yield(StoredEvent{}, e)
			return
		}
		attempt := func(s *transport.Server) (bool, *Error) { return listAttempt(ctx, s, r, yield) }
		if e := e.c.pool.Resume(ctx, retry.Idempotent, attempt); e != nil {
			yield(StoredEvent{}, e)
		}
	}
}

// listAttempt makes one attempt to list events from this server. It updates r, so that a retry
// resumes where this attempt stopped.
func listAttempt(
	ctx context.Context, s *transport.Server, r *almanacv1.EventsListRequest, yield func(StoredEvent, error) bool,
) (found bool, e *Error) {
	open := almanacv1.NewEventsClient(s.Conn).List
	return transport.Streamed(ctx, open, r, func(piece *almanacv1.EventsListResponse) bool {
		r.Token = piece.GetToken()
		return yieldEvents(piece.GetEvents(), &r.Limit, yield) && len(r.Token) > 0
	})
}

// yieldEvents passes each event to the callback `yield`, and reports whether the caller wants more
// events. It decrements *limit, which is the number of events still wanted. An initial limit of 0
// means no limit.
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

// EventAnswer is the outcome of cancelling or rescheduling an event.
type EventAnswer string

// These are the outcomes of Cancel and Reschedule.
const (
	AnswerCancelled EventAnswer = "cancelled" // the event was pending, and will not be delivered
	// AnswerWithdrawn means that the event was already due, but was cancelled before any delivery.
	AnswerWithdrawn EventAnswer = "withdrawn"
	// AnswerHandedOut means that the event may already have been delivered to a subscriber. The
	// event is cancelled anyway, so it is not redelivered even if a group has not acked it.
	AnswerHandedOut        EventAnswer = "handed_out"
	AnswerAlreadyCancelled EventAnswer = "already_cancelled" // an earlier call cancelled the event
	AnswerNotFound         EventAnswer = "not_found"
	AnswerMoved            EventAnswer = "moved"
	AnswerAlreadyDue       EventAnswer = "already_due" // too late to reschedule: the event is due
)

// EventChange is the result of cancelling or rescheduling one event.
type EventChange struct {
	Answer    EventAnswer
	Partition uint32
	// Position is the event's position. After a reschedule, it is the new position. It is zero if
	// the event was not found.
	Position Position
}

func eventChange(c *almanacv1.EventChange) EventChange {
	name := strings.ToLower(strings.TrimPrefix(c.GetAnswer().String(), "EVENT_ANSWER_"))
	return EventChange{Answer: EventAnswer(name), Partition: c.GetPartition(), Position: position(c.GetPosition())}
}

// Cancel cancels events of a topic, by default at most 10,000 per call. It returns one result for
// each event, in the order of refs. Even if the client retries the call, it takes effect at most
// once. If the call fails with ReasonUnknownOutcome, some of the events may have been cancelled.
//
// A workflow that has started is only asked to cancel, and can clean up; see [ErrCancelled]. Its
// answer is AnswerHandedOut. A dead one stays dead, so that a retry can still clean up.
func (e *Events) Cancel(ctx context.Context, topic string, refs ...EventRef) ([]EventChange, error) {
	return e.cancel(ctx, topic, refs, false)
}

// ForceCancel is like [Events.Cancel], but ends workflows at once. They neither clean up nor cancel
// their children.
func (e *Events) ForceCancel(ctx context.Context, topic string, refs ...EventRef) ([]EventChange, error) {
	return e.cancel(ctx, topic, refs, true)
}

func (e *Events) cancel(ctx context.Context, topic string, refs []EventRef, force bool) ([]EventChange, error) {
	request := &almanacv1.EventsCancelRequest{
		Topic: topic, Events: make([]*almanacv1.EventRef, len(refs)), RequestId: &almanacv1.RequestId{}, Force: force,
	}
	for i := range refs {
		request.Events[i] = refs[i].proto()
	}
	noteCancels(ctx, request.Events...)
	response := new(almanacv1.EventsCancelResponse)
	if err := e.c.pool.Write(ctx, request.RequestId, almanacv1.Events_Cancel_FullMethodName, request,
		response); err != nil {
		return nil, err
	}
	changes := make([]EventChange, len(response.GetResults()))
	for i, c := range response.GetResults() {
		changes[i] = eventChange(c)
	}
	return changes, nil
}

// Reschedule changes the due time of a pending event. It uses only these fields of the argument
// `to`:
//   - Due or Delay sets the new due time. If neither is set, the event is due immediately.
//   - Payload, if not nil, replaces the event's payload.
func (e *Events) Reschedule(ctx context.Context, topic string, ref EventRef, to NewEvent) (EventChange, error) {
	request, response := rescheduling(topic, &ref, &to), new(almanacv1.EventsRescheduleResponse)
	request.RequestId = &almanacv1.RequestId{}
	err := e.c.pool.Write(ctx, request.RequestId, almanacv1.Events_Reschedule_FullMethodName,
		request, response)
	return eventChange(response.GetResult()), err
}

func rescheduling(topic string, ref *EventRef, to *NewEvent) *almanacv1.EventsRescheduleRequest {
	n := to.proto()
	return &almanacv1.EventsRescheduleRequest{
		Topic: topic, Event: ref.proto(), DueMs: n.GetDueMs(), DelayMs: n.GetDelayMs(), Payload: to.Payload,
	}
}

// EventStep is the width of the time buckets into which [Events.Count] groups events.
type EventStep uint8

// These are the possible widths of the time buckets in [Events.Count].
const (
	AllTogether EventStep = iota
	ByMinute
	ByHour
	ByDay
)

// CountOptions are the settings of [Events.Count].
type CountOptions struct {
	By       EventStep
	TimeZone string // time zone of the bucket boundaries, such as Europe/Berlin; empty means UTC
	Exact    bool   // count every event; by default, large counts are estimated
	Waiting  bool   // also compute EventCount.Waiting
}

// EventCount is the number of events in one time bucket.
type EventCount struct {
	Start     time.Time // start of the bucket; zero if all events are counted together
	Events    uint64
	Bytes     uint64 // stored size of the events
	Estimated bool
	Waiting   uint64 // the due events that some group has yet to process; see CountOptions.Waiting
}

// Count counts the events of a topic that match a filter. It returns either one total, or one count
// for each non-empty time bucket.
func (e *Events) Count(ctx context.Context, topic string, f EventFilter, o CountOptions) ([]EventCount, error) {
	request := &almanacv1.EventsCountRequest{
		Topic: topic, Filter: f.proto(), By: almanacv1.EventStep(o.By), TimeZone: o.TimeZone, Exact: o.Exact,
		Outcomes: o.Waiting,
	}
	response := new(almanacv1.EventsCountResponse)
	err := e.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Events_Count_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	counts := make([]EventCount, len(response.GetCounts()))
	for i, c := range response.GetCounts() {
		counts[i] = EventCount{
			Events: c.GetCount(), Bytes: c.GetBytes(), Estimated: c.GetEstimated(), Waiting: c.GetWaiting(),
		}
		if o.By != AllTogether {
			counts[i].Start = time.UnixMilli(c.GetStartMs())
		}
	}
	return counts, nil
}

// Cancels counts the events that CancelWhere cancelled.
type Cancels struct {
	Cancelled uint64 // events that were still pending
	Withdrawn uint64 // events that fell due during the call, but had not been delivered
	HandedOut uint64 // events that fell due during the call, and may have been delivered
}

// CancelOptions are the settings of [Events.CancelWhere].
type CancelOptions struct {
	// All confirms that the caller wants to cancel every pending event. It must be set if the
	// filter does not restrict the events at all.
	All    bool
	DryRun bool // only count the matching events
	// Progress, if set, is called periodically with the totals so far.
	Progress func(Cancels)
}

// CancelWhere cancels all pending events that match a filter. If a node fails, CancelWhere resumes
// on another node. After an error, it is safe to repeat the call. Options.Timeout does not apply:
// only ctx limits the duration.
func (e *Events) CancelWhere(
	ctx context.Context, topic string, f EventFilter, o CancelOptions,
) (total Cancels, _ error) {
	r := &almanacv1.EventsCancelWhereRequest{Topic: topic, Filter: f.proto(), All: o.All, DryRun: o.DryRun}
	if e := rpcerr.CheckText(r); e != nil {
		return total, e
	}
	kind := retry.Rerunnable
	if o.DryRun {
		kind = retry.Idempotent
	}
	failed := e.c.pool.Resume(ctx, kind, func(s *transport.Server) (bool, *Error) {
		before := total
		err := cancelAttempt(ctx, s, r, &total, o.Progress)
		return total != before, err
	})
	if failed != nil {
		return total, failed
	}
	return total, nil
}

// cancelAttempt makes one attempt of the call on this server, and adds the resulting counts to
// *total. It updates r, so that a retry resumes where this attempt stopped.
func cancelAttempt(
	ctx context.Context, s *transport.Server, r *almanacv1.EventsCancelWhereRequest,
	total *Cancels, progress func(Cancels),
) *Error {
	_, e := transport.Streamed(ctx, almanacv1.NewEventsClient(s.Conn).CancelWhere, r,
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
