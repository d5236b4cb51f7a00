package client

import (
	"cmp"
	"context"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// NewEvent is an event to publish. Set either Due or Delay to schedule it; if neither is set, the
// event is due immediately. The client rounds Due and Delay up to whole milliseconds, and treats a
// negative Delay as 0. The cluster rejects a due time that is too far ahead: by default, more than
// 100 years.
type NewEvent struct {
	Payload     []byte
	Headers     []Header
	MessageID   string // optional deduplication key; Publish ignores duplicates
	OrderingKey []byte // events with the same key go to the same partition; may be empty
	Due         time.Time
	Delay       time.Duration
	// Replace makes this event replace the unfinished event that has the same MessageID and key,
	// and never be a duplicate. If that event is running, this one waits for the attempt's end.
	// That event is then not retried, unless it has stored a step.
	Replace bool
	// Unique selects how long an earlier event with the same MessageID makes this one a duplicate.
	Unique Uniqueness
	// ExpectLast provides optimistic concurrency control per ordering key. The event is published
	// only if the last event with the same OrderingKey has the sequence number *ExpectLast. The
	// value -1 requires that no event has that key. The topic must have KeyIndex enabled.
	ExpectLast *int64
	// OnlyIf is the event's guard: a condition on keys that is evaluated when the event falls due.
	// The event is delivered only if the condition is true. Until the evaluation, the event can be
	// cancelled or rescheduled. The zero Guard is always true.
	OnlyIf Guard

	traceparent string // the trace context in which a Publisher queued the event
}

// Published is the result of publishing one event.
type Published struct {
	Partition uint32
	Position  Position
	// Handle and Partition together identify the event. Unlike Position, Handle does not change
	// when the event is rescheduled.
	Handle    Position
	Outcome   PublishOutcome
	Duplicate bool // the message ID was in use; Position is that of the existing event
	// LastSequence is set if Outcome is PublishConflict. It is the sequence number of the last
	// event with the same ordering key, or -1 if there is none.
	LastSequence int64
	// Err is set if the publish failed. If its reason is ReasonUnknownOutcome, the event may have
	// been published anyway.
	Err *Error
}

// PublishOutcome is the result of publishing an event. It is 0 if the outcome is unknown.
type PublishOutcome uint8

// Outcomes of publishing an event.
const (
	PublishDone      PublishOutcome = 1 // published as a new event
	PublishDuplicate PublishOutcome = 2 // not published: its message ID is in use
	PublishReplaced  PublishOutcome = 3 // replaced an unfinished event with the same message ID
	PublishConflict  PublishOutcome = 4 // not published: ExpectLast did not match
	PublishRefused   PublishOutcome = 5 // not published: the topic rejected it
)

// String returns the outcome in one word.
func (o PublishOutcome) String() string {
	names := [...]string{"unknown", "published", "duplicate", "replaced", "conflict", "refused"}
	return names[min(int(o), len(names)-1)]
}

// Publish adds events to a topic. It returns one Published for each event, in the same order. The
// error is that of the first event that failed. By default, a call is limited to 10,000 events and
// 16 MiB, and each event to 4 MiB.
//
// Each event succeeds or fails independently. Publish retries transient failures. The retries are
// idempotent: each event is added at most once, even if a node crashes before it responds.
func (e *Events) Publish(ctx context.Context, topic string, events ...NewEvent) ([]Published, error) {
	return e.publish(ctx, topic, false, events)
}

// PublishAtomic adds either all events to a topic or none. The events must belong to one partition,
// so give them the same ordering key. A call is limited to 1,000 events and 1 MiB. Every ExpectLast
// is checked against the state before the call, and so ignores the other events of the call.
func (e *Events) PublishAtomic(ctx context.Context, topic string, events ...NewEvent) ([]Published, error) {
	return e.publish(ctx, topic, true, events)
}

func (e *Events) publish(ctx context.Context, topic string, atomic bool, events []NewEvent) ([]Published, error) {
	ctx, cancel := e.c.pool.WithTimeout(ctx)
	defer cancel()
	request := &almanacv1.PublishRequest{
		Topic:     topic,
		Events:    make([]*almanacv1.NewEvent, len(events)),
		RequestId: new(almanacv1.RequestId),
		Atomic:    atomic,
	}
	results := make([]Published, len(events))
	for i := range events {
		request.Events[i] = events[i].proto()
		results[i].Err = errPending
	}
	if e := cmp.Or(rpcerr.FromStatus(checkPublish(ctx, topic, events...)), checkEvents(request, events)); e != nil {
		return results, failRest(results, e)
	}
	for i := range events {
		if refused := e.c.checkLimitLevel(ctx, events[i].Headers); refused != nil {
			return results, failRest(results, refused)
		}
	}
	deadline, _ := ctx.Deadline()
	began := time.Now()
	failed := e.c.pool.Publish(ctx, request, func(response *almanacv1.PublishResponse, failure *Error) *Error {
		if failure == nil {
			return recordResults(results, response.GetResults(), func(e *Error) {
				rpcerr.AttributeToDeadline(e, began, deadline)
			})
		}
		if lost := rpcerr.AsWrite(failure); rpcerr.IsUnknown(lost) {
			markOpenUnknown(results, rpcerr.UnknownOutcome(lost, lost))
		}
		return failure
	})
	if failed != nil {
		return results, failRest(results, failed)
	}
	return results, firstError(results)
}

// errPending is the placeholder error of an event that has no result yet.
var errPending = &Error{Reason: ReasonUnavailable}

// pending reports whether the event has no result yet, or failed with a retryable error.
func (p *Published) pending() bool { return p.Err != nil && retry.Idempotent.MayRetry(p.Err) }

// open reports whether the event's outcome is still undecided. A retry always resends all events of
// the request. So if another event triggers a retry, an undecided event can still get published.
func (p *Published) open() bool {
	return p.Err != nil && (p.Outcome == 0 || p.pending())
}

// markOpenUnknown sets the error e on every result whose outcome is still undecided. The reason of
// e must be ReasonUnknownOutcome.
func markOpenUnknown(results []Published, e *Error) {
	for i := range results {
		if results[i].open() {
			results[i].Outcome, results[i].Err = 0, e
		}
	}
}

// failRest ends a publish call that failed with the error e. It sets an error on every event that
// has no final result. An event that may have been published keeps its unknown outcome, unless e
// proves that the event was not published. It returns the error of the first failed event.
func failRest(results []Published, e *Error) error {
	for i := range results {
		switch p := &results[i]; {
		case p.open() && rpcerr.IsUnknown(p.Err) && !retry.Conclusive(e):
			p.Err = rpcerr.UnknownOutcome(p.Err, e)
		case p.pending():
			p.Err = e
		}
	}
	if err := firstError(results); err != nil {
		return err
	}
	return e
}

func firstError(results []Published) error {
	for i := range results {
		if results[i].Err != nil {
			return results[i].Err
		}
	}
	return nil
}

// checkEvents rejects events that no server would accept, before the client sends anything. The
// request r must hold the encoded events.
func checkEvents(r *almanacv1.PublishRequest, events []NewEvent) *Error {
	for i, e := range r.GetEvents() {
		if invalid := events[i].Unique.check(e.GetMessageId(), e.GetReplace()); invalid != nil {
			invalid.Message = fmt.Sprintf("event %d: %s", i, invalid.Message)
			return invalid
		}
		if e.GetDelayMs() > 0 && e.GetDueMs() > 0 {
			return &Error{
				Reason:  ReasonInvalid,
				Message: fmt.Sprintf("event %d: a due time and a delay must not both be set", i),
				Remedy:  "set either Due or Delay; leave both unset to make the event due immediately",
			}
		}
	}
	return rpcerr.CheckEventText(r)
}

// recordResults updates `results` with the responses of one attempt. It changes only the events
// whose outcome was still undecided. If an event needs a retry, it returns that event's error.
func recordResults(results []Published, responses []*almanacv1.Published, check func(*Error)) (retryErr *Error) {
	if len(responses) != len(results) {
		retryErr = rpcerr.MarkUnknown(&Error{
			Reason:  ReasonUnknownOutcome,
			Message: "the outcome of the publish is unknown: the server did not return one result per event",
		})
		markOpenUnknown(results, retryErr)
		return retryErr
	}
	for i, p := range responses {
		to := &results[i]
		if !to.open() {
			continue
		}
		before := to.Err
		*to = Published{
			Partition: p.GetPartition(), Outcome: PublishOutcome(p.GetOutcome()), LastSequence: p.GetLastSequence(),
		}
		if p.GetError() == nil {
			to.Position, to.Handle, to.Duplicate = position(p.GetPosition()), position(p.GetHandle()), p.GetDuplicate()
			continue
		}
		to.Err = rpcerr.FromProto(p.GetError())
		check(to.Err)
		if to.pending() && (retryErr == nil || to.Err.Reason == ReasonUnknownOutcome) {
			retryErr = to.Err
		}
		// Keep the outcome unknown if an earlier attempt may have published the event. The new
		// error shows only that this attempt failed.
		if rpcerr.IsUnknown(before) && to.open() && !retry.Conclusive(to.Err) {
			to.Outcome, to.Err = 0, rpcerr.UnknownOutcome(before, to.Err)
		}
	}
	return retryErr
}

func (n *NewEvent) proto() *almanacv1.NewEvent {
	p := &almanacv1.NewEvent{
		Payload:     n.Payload,
		MessageId:   n.MessageID,
		OrderingKey: n.OrderingKey,
		Replace:     n.Replace,
		ExpectLast:  n.ExpectLast,
		OnlyIf:      n.OnlyIf.proto(),
		Traceparent: n.traceparent,

		UniqueWhileUnfinished: n.Unique == UniqueWhileUnfinished,
	}
	if !n.Due.IsZero() {
		p.DueMs = wire.DueMillis(n.Due)
	}
	p.DelayMs, p.Headers = wire.Millis(max(n.Delay, 0)), protoHeaders(n.Headers)
	return p
}
