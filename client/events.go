package client

import (
	"context"
	"fmt"
	"strconv"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Events is the part of the client API that manages topics, publishes events and subscribes to
// them.
type Events struct{ c *Client }

// Topic is a named event stream.
type Topic struct {
	Name       string
	ID         uint64
	Partitions uint32
	Protocol   string // the replication protocol: "raft" or "chain"
	Replicas   uint32
	Retention  time.Duration // how long events are kept after their due time; 0 means forever
	Ranges     uint32        // number of ranges that hold its partitions
	RangesLeft uint32        // after a change of Protocol, the number of ranges that still use the old protocol
	Bytes      uint64        // approximate size of its events
	Protected  bool          // whether the topic is protected against deletion
	// In restricts the topic's replicas to nodes with this locality label, such as region=eu. Empty
	// means no restriction.
	In string
	// LeadersIn is the locality label of the nodes that are preferred as leaders. It may be empty.
	LeadersIn string

	MaxEventBytes uint64        // limit on payload, headers, message ID and ordering key together; 0 means none
	MaxHorizon    time.Duration // maximum scheduling delay; 0 means that the topic sets no limit
	// DedupWindow is how long the topic ignores further events with an already published message
	// ID. Deduplication always lasts at least until the first event is due.
	DedupWindow time.Duration
	KeyIndex    bool // whether NewEvent.ExpectLast can be used

	RetentionBytes uint64 // size above which the oldest events are deleted; 0 means no limit
	// RetentionHard allows retention to delete events that a consumer group has not finished
	// processing.
	RetentionHard bool
	QuotaBytes    uint64 // size above which publishes are rejected; 0 means no limit
	RateEvents    uint64 // maximum number of events published per second; 0 means no limit
	RateBytes     uint64 // maximum number of bytes published per second; 0 means no limit

	// Pending describes the work that the cluster must still do before a new topic is ready.
	// Requests to the topic may block until then. Only CreateTopic sets it.
	Pending string
}

// TopicOptions are the settings of a new topic. For zero values the cluster uses its defaults.
type TopicOptions struct {
	Partitions  uint32
	Protocol    string // the replication protocol: "raft" (the default) or "chain"
	Replicas    uint32
	Retention   time.Duration // how long events are kept after their due time; 0 means forever
	IfNotExists bool          // return an existing topic unchanged, and warn if its settings differ
	In          string        // keep all replicas on nodes with this locality label, such as region=eu
	LeadersIn   string        // prefer leaders on nodes with this locality label

	MaxEventBytes uint64        // limit on payload, headers, message ID and ordering key together
	MaxHorizon    time.Duration // maximum scheduling delay: how far ahead a due time may be
	// DedupWindow is how long after a publish the topic ignores other events with the same message
	// ID. If it is nil, the window is 7 days. Deduplication always lasts at least until the event
	// falls due, even with a window of 0.
	DedupWindow *time.Duration
	// KeyIndex enables an index of ordering keys, which NewEvent.ExpectLast requires. It cannot be
	// changed later.
	KeyIndex bool

	// RetentionBytes limits the total size of events and dead letters. Above the limit, the oldest
	// events are deleted.
	RetentionBytes uint64
	// RetentionHard allows retention to delete events that a consumer group has not finished
	// processing.
	RetentionHard bool
	// QuotaBytes limits the total size of events and dead letters. Above the limit, publishes are
	// rejected.
	QuotaBytes uint64
	RateEvents uint64 // maximum number of events published per second
	RateBytes  uint64 // maximum number of bytes published per second
}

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
	// Replace makes this event replace the pending event that has the same MessageID. The due time
	// is replaced too. If no pending event has that ID, this event is published as a new event, and
	// is not treated as a duplicate.
	Replace bool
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
	PublishReplaced  PublishOutcome = 3 // replaced the pending event with the same message ID
	PublishConflict  PublishOutcome = 4 // not published: ExpectLast did not match
	PublishRefused   PublishOutcome = 5 // not published: the topic rejected it
)

// String returns the outcome in one word.
func (o PublishOutcome) String() string {
	names := [...]string{"unknown", "published", "duplicate", "replaced", "conflict", "refused"}
	return names[min(int(o), len(names)-1)]
}

// CreateTopic creates a topic.
func (e *Events) CreateTopic(ctx context.Context, name string, o TopicOptions) (Topic, error) {
	request := &almanacv1.CreateTopicRequest{
		Name: name, Partitions: o.Partitions, Protocol: o.Protocol, Replicas: o.Replicas,
		RetentionMs: wire.Millis(o.Retention), IfNotExists: o.IfNotExists, In: o.In, LeadersIn: o.LeadersIn,
		MaxEventBytes: o.MaxEventBytes, MaxHorizonMs: wire.Millis(o.MaxHorizon), KeyIndex: o.KeyIndex,
		RetentionBytes: o.RetentionBytes, RetentionHard: o.RetentionHard,
		QuotaBytes: o.QuotaBytes, RateEvents: o.RateEvents, RateBytes: o.RateBytes,
	}
	if o.DedupWindow != nil {
		request.DedupWindowMs = new(wire.Millis(*o.DedupWindow))
	}
	k := retry.NonIdempotent
	if o.IfNotExists {
		k = retry.Rerunnable
	}
	response := new(almanacv1.CreateTopicResponse)
	err := e.c.pool.Unary(ctx, k, almanacv1.Events_CreateTopic_FullMethodName, request, response)
	if err != nil {
		return Topic{}, err
	}
	if o.IfNotExists && !response.GetCreated() {
		e.c.warnIfDifferent(fmt.Sprintf("topic %q", name), request, response.GetTopic())
	}
	t := topic(response.GetTopic())
	t.Pending = response.GetPending()
	return t, nil
}

// ListTopics returns all topics, sorted by name.
func (e *Events) ListTopics(ctx context.Context) ([]Topic, error) {
	response := new(almanacv1.ListTopicsResponse)
	err := e.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Events_ListTopics_FullMethodName,
		&almanacv1.ListTopicsRequest{}, response)
	if err != nil {
		return nil, err
	}
	topics := make([]Topic, 0, len(response.GetTopics()))
	for _, t := range response.GetTopics() {
		topics = append(topics, topic(t))
	}
	return topics, nil
}

// DescribeTopic returns one topic.
func (e *Events) DescribeTopic(ctx context.Context, name string) (Topic, error) {
	response := new(almanacv1.DescribeTopicResponse)
	request := &almanacv1.DescribeTopicRequest{Name: name}
	err := e.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Events_DescribeTopic_FullMethodName, request, response)
	if err != nil {
		return Topic{}, err
	}
	return topic(response.GetTopic()), nil
}

// AlterTopic changes the policy of a topic. Only the fields that are set in the request change.
func (e *Events) AlterTopic(ctx context.Context, request *almanacv1.AlterTopicRequest) (Topic, error) {
	response := new(almanacv1.AlterTopicResponse)
	if err := e.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Events_AlterTopic_FullMethodName, request, response); err != nil {
		return Topic{}, err
	}
	return topic(response.GetTopic()), nil
}

// DeleteTopic deletes a topic with all its events and groups.
func (e *Events) DeleteTopic(ctx context.Context, name string) error {
	request := &almanacv1.DeleteTopicRequest{Name: name}
	return e.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Events_DeleteTopic_FullMethodName, request,
		new(almanacv1.DeleteTopicResponse))
}

func topic(t *almanacv1.Topic) Topic {
	return Topic{
		Name:           t.GetName(),
		ID:             t.GetTopicId(),
		Partitions:     t.GetPartitions(),
		Protocol:       t.GetProtocol(),
		Replicas:       t.GetReplicas(),
		Retention:      wire.Duration(t.GetRetentionMs()),
		Ranges:         t.GetRanges(),
		RangesLeft:     t.GetRangesLeft(),
		Bytes:          t.GetBytes(),
		In:             t.GetIn(),
		LeadersIn:      t.GetLeadersIn(),
		MaxEventBytes:  t.GetMaxEventBytes(),
		MaxHorizon:     wire.Duration(t.GetMaxHorizonMs()),
		DedupWindow:    wire.Duration(t.GetDedupWindowMs()),
		KeyIndex:       t.GetKeyIndex(),
		Protected:      t.GetProtected(),
		RetentionBytes: t.GetRetentionBytes(),
		RetentionHard:  t.GetRetentionHard(),
		QuotaBytes:     t.GetQuotaBytes(),
		RateEvents:     t.GetRateEvents(),
		RateBytes:      t.GetRateBytes(),
	}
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
	if e := checkEvents(request); e != nil {
		return results, failRest(results, e)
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

// checkEvents rejects events that no server would accept, before the client sends anything.
func checkEvents(r *almanacv1.PublishRequest) *Error {
	for i, e := range r.GetEvents() {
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
	}
	if !n.Due.IsZero() {
		p.DueMs = wire.DueMillis(n.Due)
	}
	p.DelayMs, p.Headers = wire.Millis(max(n.Delay, 0)), protoHeaders(n.Headers)
	return p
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
