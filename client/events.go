package client

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Events publishes events and subscribes to them.
type Events struct{ c *Client }

// Topic is a named event stream.
type Topic struct {
	Name       string
	ID         uint64
	Partitions uint32
	Protocol   string // by which its ranges replicate: "raft" or "chain"
	Replicas   uint32
	Retention  time.Duration // how long events are kept after their due time; 0 means forever
	Ranges     uint32        // how many ranges share its partitions
	RangesLeft uint32        // those of them that still replicate by the protocol before
	Bytes      uint64        // approximate size of its events
	In         string        // locality label, such as region=eu, of the nodes that have its replicas; may be empty
	LeadersIn  string        // locality label of the nodes that should lead its ranges; may be empty

	MaxEventBytes uint64        // of payload, headers, message id and ordering key; 0 means no limit of the topic
	MaxHorizon    time.Duration // how far ahead events may fall due; 0 means no limit of the topic
	DedupWindow   time.Duration // how long a message id is taken, if its event does not fall due later
	KeyIndex      bool          // whether ExpectLast can be used

	RetentionBytes uint64 // the oldest events go if the topic has more bytes; 0 means no limit
	RetentionHard  bool   // whether events go also if a group has not settled them
	QuotaBytes     uint64 // publishes are refused while the topic has more bytes; 0 means no limit
	RateEvents     uint64 // published a second; 0 means no limit
	RateBytes      uint64 // published a second; 0 means no limit

	// Pending says in words what the cluster has still to do for a new topic. Requests to the
	// topic may wait until then. Only CreateTopic sets it.
	Pending string
}

// TopicOptions are the settings of a new topic. For zero values the cluster uses its defaults.
type TopicOptions struct {
	Partitions  uint32
	Protocol    string // by which its ranges replicate: "raft", the default, or "chain"
	Replicas    uint32
	Retention   time.Duration // 0 means forever
	IfNotExists bool          // return an existing topic unchanged instead of failing
	In          string        // keep all replicas on nodes with this locality label, such as region=eu
	LeadersIn   string        // prefer leaders on nodes with this locality label

	MaxEventBytes uint64        // of payload, headers, message id and ordering key
	MaxHorizon    time.Duration // how far ahead events may fall due
	// DedupWindow is how long a message id is taken after its publish, at least until its event
	// falls due. 0 frees it then; nil means 7 days.
	DedupWindow *time.Duration
	KeyIndex    bool // keep an index of ordering keys, which ExpectLast needs; it cannot be changed later

	RetentionBytes uint64 // of events and dead letters; if the topic has more, its oldest events go
	RetentionHard  bool   // retention does not wait until groups have settled an event
	QuotaBytes     uint64 // of events and dead letters; while the topic has more, publishes are refused
	RateEvents     uint64 // most events published in a second
	RateBytes      uint64 // most bytes published in a second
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

// Header is a name and a value that an event carries.
type Header struct {
	Name  string
	Value []byte
}

// NewEvent is an event to publish. It falls due at Due, or after Delay, or at once. The client
// rounds both up to whole milliseconds. It refuses a negative Delay. The cluster refuses due
// times that are too far ahead, by default 100 years.
type NewEvent struct {
	Payload     []byte
	Headers     []Header
	MessageID   string // while the id is taken, Publish does not add another event with it; may be empty
	OrderingKey []byte // events with the same key go to the same partition; may be empty
	Due         time.Time
	Delay       time.Duration
	// Replace makes a pending event with this MessageID move and become this one. Otherwise this
	// one is published, also if the id is taken.
	Replace bool
	// ExpectLast publishes the event only if the last one of its OrderingKey has this sequence, or,
	// with -1, if the key has none. The topic needs a KeyIndex.
	ExpectLast *int64
	// OnlyIf decides, when the event is due, whether groups get it. Until then the event can be
	// cancelled and moved. The zero Guard always holds.
	OnlyIf Guard
}

// Published is the result of publishing one event.
type Published struct {
	Partition    uint32
	Position     Position
	Handle       Position // with Partition it names the event for as long as it is kept, also once it has moved
	Outcome      PublishOutcome
	Duplicate    bool   // the message id was taken; Position is that of the event which has it
	LastSequence int64  // with PublishConflict: of the last event of the ordering key; -1 if it has none
	Err          *Error // why the event was not published; with ReasonUnknownOutcome it may have been
}

// PublishOutcome is what became of an event; 0 if that is unknown.
type PublishOutcome uint8

// Outcomes of publishing an event.
const (
	PublishDone      PublishOutcome = 1 // it is a new event
	PublishDuplicate PublishOutcome = 2 // its message id is taken; nothing was done
	PublishReplaced  PublishOutcome = 3 // it took the place of the pending event with its message id
	PublishConflict  PublishOutcome = 4 // another event is the last of its ordering key; nothing was done
	PublishRefused   PublishOutcome = 5 // the topic does not take it; nothing was done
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
		RetentionMs: wholeMillis(o.Retention), IfNotExists: o.IfNotExists, In: o.In, LeadersIn: o.LeadersIn,
		MaxEventBytes: o.MaxEventBytes, MaxHorizonMs: wholeMillis(o.MaxHorizon), KeyIndex: o.KeyIndex,
		RetentionBytes: o.RetentionBytes, RetentionHard: o.RetentionHard,
		QuotaBytes: o.QuotaBytes, RateEvents: o.RateEvents, RateBytes: o.RateBytes,
	}
	if o.DedupWindow != nil {
		request.DedupWindowMs = new(wholeMillis(*o.DedupWindow))
	}
	k := nonIdempotent
	if o.IfNotExists {
		k = rerunnable
	}
	response := new(almanacv1.CreateTopicResponse)
	err := e.c.unary(ctx, k, almanacv1.Events_CreateTopic_FullMethodName, request, response)
	if err != nil {
		return Topic{}, err
	}
	t := topic(response.GetTopic())
	t.Pending = response.GetPending()
	return t, nil
}

// ListTopics returns all topics, by name.
func (e *Events) ListTopics(ctx context.Context) ([]Topic, error) {
	response := new(almanacv1.ListTopicsResponse)
	err := e.c.unary(ctx, idempotent, almanacv1.Events_ListTopics_FullMethodName,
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
	err := e.c.unary(ctx, idempotent, almanacv1.Events_DescribeTopic_FullMethodName, request, response)
	if err != nil {
		return Topic{}, err
	}
	return topic(response.GetTopic()), nil
}

// AlterTopic changes the policy of a topic as far as the request says.
func (e *Events) AlterTopic(ctx context.Context, request *almanacv1.AlterTopicRequest) (Topic, error) {
	response := new(almanacv1.AlterTopicResponse)
	if err := e.c.unary(ctx, nonIdempotent, almanacv1.Events_AlterTopic_FullMethodName, request, response); err != nil {
		return Topic{}, err
	}
	return topic(response.GetTopic()), nil
}

// DeleteTopic deletes a topic with all its events and groups.
func (e *Events) DeleteTopic(ctx context.Context, name string) error {
	request := &almanacv1.DeleteTopicRequest{Name: name}
	return e.c.unary(ctx, nonIdempotent, almanacv1.Events_DeleteTopic_FullMethodName, request,
		new(almanacv1.DeleteTopicResponse))
}

func topic(t *almanacv1.Topic) Topic {
	return Topic{
		Name:           t.GetName(),
		ID:             t.GetTopicId(),
		Partitions:     t.GetPartitions(),
		Protocol:       t.GetProtocol(),
		Replicas:       t.GetReplicas(),
		Retention:      duration(t.GetRetentionMs()),
		Ranges:         t.GetRanges(),
		RangesLeft:     t.GetRangesLeft(),
		Bytes:          t.GetBytes(),
		In:             t.GetIn(),
		LeadersIn:      t.GetLeadersIn(),
		MaxEventBytes:  t.GetMaxEventBytes(),
		MaxHorizon:     duration(t.GetMaxHorizonMs()),
		DedupWindow:    duration(t.GetDedupWindowMs()),
		KeyIndex:       t.GetKeyIndex(),
		RetentionBytes: t.GetRetentionBytes(),
		RetentionHard:  t.GetRetentionHard(),
		QuotaBytes:     t.GetQuotaBytes(),
		RateEvents:     t.GetRateEvents(),
		RateBytes:      t.GetRateBytes(),
	}
}

// Publish adds events to a topic. By default it takes at most 10,000 events and 16 MiB at once,
// and 4 MiB for each event. It returns one Published for each event, in the same order, and the
// error of the first event that failed.
//
// Each event succeeds or fails alone. Publish repeats what failed and may succeed. Each event is
// added once, even if a node died with the answer.
func (e *Events) Publish(ctx context.Context, topic string, events ...NewEvent) ([]Published, error) {
	return e.publish(ctx, topic, false, events)
}

// PublishAtomic adds all events to a topic or none. They need to belong to one partition, so give
// them the same ordering key. It takes at most 1,000 events and 1 MiB. What the events expect is
// compared with what stood before the first of them.
func (e *Events) PublishAtomic(ctx context.Context, topic string, events ...NewEvent) ([]Published, error) {
	return e.publish(ctx, topic, true, events)
}

func (e *Events) publish(ctx context.Context, topic string, atomic bool, events []NewEvent) ([]Published, error) {
	ctx, cancel := e.c.withTimeout(ctx)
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
	size := 0
	for _, e := range request.Events {
		size += eventBytes(e)
	}
	e.c.followSoon()
	a := attempts{
		c: e.c, id: request.RequestId, began: time.Now(), in: place{topic: topic}, key: e.c.routePublish(request, size),
	}
	for {
		s, failure := a.reach(ctx, a.server())
		var response *almanacv1.PublishResponse
		if failure == nil {
			response, failure = a.publish(ctx, s, request, size)
		}
		if failure == nil {
			failure = recordResults(results, response.GetResults(), func(e *Error) { e.attributeToDeadline(a.began, deadline) })
		} else if lost := markAmbiguous(failure); lost.ambiguous() {
			markOpenUnknown(results, unknownOutcome(lost, lost))
		}
		if failure == nil {
			break
		}
		if e := a.handleFailure(ctx, s, failure); e != nil {
			return results, failRest(results, e)
		}
	}
	return results, firstError(results)
}

// errPending stands for an answer that is still to come.
var errPending = &Error{Reason: ReasonUnavailable}

// pending says whether another attempt may publish the event.
func (p *Published) pending() bool { return p.Err != nil && idempotent.mayRetry(p.Err) }

// open reports whether the event's partition has not decided it yet. Each attempt carries all
// events, so it may publish an open one even if that is not the reason for the attempt.
func (p *Published) open() bool {
	return p.Err != nil && (p.Outcome == 0 || p.pending())
}

// markOpenUnknown stores e, which has ReasonUnknownOutcome, for the events that are open.
func markOpenUnknown(results []Published, e *Error) {
	for i := range results {
		if results[i].open() {
			results[i].Outcome, results[i].Err = 0, e
		}
	}
}

// failRest stores e for the events that are pending or whose outcome is unknown, and returns the
// error of the first event that failed.
func failRest(results []Published, e *Error) error {
	for i := range results {
		switch p := &results[i]; {
		case p.open() && p.Err.ambiguous() && !e.final():
			p.Err = unknownOutcome(p.Err, e)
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

// Publishes larger than maxStreamPublishBytes use a call of their own. On the shared stream they would
// delay other calls.
const maxStreamPublishBytes = 64 << 10

// publish makes one attempt to publish events of so many bytes.
func (a *attempts) publish(
	ctx context.Context, s *server, request *almanacv1.PublishRequest, size int,
) (*almanacv1.PublishResponse, *Error) {
	if size > maxStreamPublishBytes {
		response := new(almanacv1.PublishResponse)
		return response, a.unaryWriteAttempt(ctx, s, almanacv1.Events_Publish_FullMethodName, request, response)
	}
	m, err := s.openStream()
	if err != nil {
		return nil, err
	}
	deadline, _ := ctx.Deadline()
	call := &almanacv1.StreamCall{Request: &almanacv1.StreamCall_Publish{Publish: request}}
	reply, err := a.streamAttempt(ctx, s, m, deadline, call)
	if err != nil {
		return nil, err
	}
	return reply.GetPublish(), nil
}

// checkEvents refuses events that no server would accept, before the client sends anything.
func checkEvents(r *almanacv1.PublishRequest) *Error {
	for i, e := range r.GetEvents() {
		problem := ""
		switch {
		case e.GetDelayMs() < 0:
			problem = "its delay is negative"
		case e.GetDelayMs() > 0 && e.GetDueMs() > 0:
			problem = "it has both a due time and a delay"
		default:
			continue
		}
		return &Error{
			Reason:  ReasonInvalid,
			Message: fmt.Sprintf("event %d: %s", i, problem),
			Remedy:  "set Due, or a Delay above 0, or neither to publish at once",
		}
	}
	return checkEventText(r)
}

// eventBytes estimates the size of an event in a request.
func eventBytes(e *almanacv1.NewEvent) int {
	const framing = 16 // for tags, lengths and times; a header needs less
	n := framing + len(e.GetPayload()) + len(e.GetMessageId()) + len(e.GetOrderingKey())
	for _, h := range e.GetHeaders() {
		n += framing + len(h.GetName()) + len(h.GetValue())
	}
	return n
}

// recordResults stores the answers to those events that are open. If some are pending still, it returns
// why.
func recordResults(results []Published, responses []*almanacv1.Published, check func(*Error)) (retryErr *Error) {
	if len(responses) != len(results) {
		retryErr = &Error{Reason: ReasonUnknownOutcome, Message: "the server answered for another number of events"}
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
		to.Err = fromProto(p.GetError())
		check(to.Err)
		if to.pending() && (retryErr == nil || to.Err.Reason == ReasonUnknownOutcome) {
			retryErr = to.Err
		}
		if before.ambiguous() && to.open() && !to.Err.final() { // this error is about this attempt only
			to.Outcome, to.Err = 0, unknownOutcome(before, to.Err)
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
	}
	if !n.Due.IsZero() {
		p.DueMs = dueMillis(n.Due)
	}
	p.DelayMs, p.Headers = wholeMillis(n.Delay), protoHeaders(n.Headers)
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

// before says whether an event at p comes before one at q.
func (p Position) before(q Position) bool {
	return p.DueMS < q.DueMS || p.DueMS == q.DueMS && p.Sequence < q.Sequence
}

func (p Position) proto() *almanacv1.Position {
	return &almanacv1.Position{DueMs: p.DueMS, Sequence: p.Sequence}
}

// unary makes a unary call and repeats it where that is safe.
func (c *Client) unary(ctx context.Context, k retryClass, method string, request, response proto.Message) error {
	a := attempts{c: c, kind: k}
	return a.unary(ctx, method, request, response)
}

// unaryWriteWithRetries makes a unary write that takes effect once. id is the request's empty request ID.
func (c *Client) unaryWriteWithRetries(
	ctx context.Context, id *almanacv1.RequestId, method string, request, response proto.Message,
) error {
	a := attempts{c: c, id: id}
	return a.unary(ctx, method, request, response)
}

// unaryWriteAttempt makes one attempt of a write, and assigns its request ID before the first one.
func (a *attempts) unaryWriteAttempt(ctx context.Context, s *server, method string, request, response proto.Message) *Error {
	m, err := s.openStream()
	if err != nil {
		return err
	}
	deadline, _ := ctx.Deadline()
	if err := a.c.requests.assign(ctx, deadline, m, a.id); err != nil {
		return err
	}
	return s.unary(ctx, method, request, response)
}

// unary makes the attempts of a unary call.
func (a *attempts) unary(ctx context.Context, method string, request, response proto.Message) error {
	if e := checkText(request); e != nil {
		return e
	}
	ctx, cancel := a.c.withTimeout(ctx)
	defer cancel()
	a.began = time.Now()
	for {
		s, e := a.reach(ctx, a.server())
		switch {
		case e != nil:
		case a.id != nil:
			e = a.unaryWriteAttempt(ctx, s, method, request, response)
		case a.kind == idempotent:
			e = a.unaryReadAttempt(ctx, s, method, request, response)
		default:
			e = s.unary(ctx, method, request, response)
		}
		if e == nil {
			return nil
		}
		if e = a.handleFailure(ctx, s, e); e != nil {
			return e
		}
	}
}

// unary makes one attempt. If it fails, the error says whether the request may have reached the
// server.
func (s *server) unary(ctx context.Context, method string, request, response any) *Error {
	deadline, _ := ctx.Deadline()
	if e := expired(ctx, remaining(deadline)); e != nil {
		return e
	}
	var to peer.Peer // gRPC sets it once it has chosen a connection for the call
	err := s.conn.Invoke(ctx, method, request, response, grpc.Peer(&to))
	if err == nil {
		return nil
	}
	e := fromStatus(err)
	e.notSent = to.Addr == nil
	e.lost = !e.notSent && e.cause != nil // errors of servers carry details, so this one is gRPC's
	return e
}
