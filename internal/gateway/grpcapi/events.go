package grpcapi

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// eventValidator validates, authorizes and converts changes to events. The Events and Transactions
// services share it.
type eventValidator struct {
	*keyResolver
	timeline   Timeline
	catalogue  Catalogue
	authorizer *auth.Authorizer
	now        func() time.Time // wall clock, used to reject due times that are too far ahead
}

// eventsServer is the Events service.
type eventsServer struct {
	almanacv1.UnsafeEventsServer
	*errorEncoder
	*eventValidator
	events      Events
	groups      Groups
	node        Node
	memory      *admission.MemoryLimiter
	stopping    context.Context
	subscribers subscriber.Options
	receivers   receivers
	tails       tails

	untilIsolated func(context.Context) (context.Context, context.CancelFunc)
}

// defaultPartitions is the partition count of a new topic if the request does not specify a count.
const defaultPartitions = 8

// CreateTopic implements almanacv1.EventsServer.
func (s *eventsServer) CreateTopic(
	ctx context.Context, r *almanacv1.CreateTopicRequest,
) (*almanacv1.CreateTopicResponse, error) {
	protocol, err := protocolOf(r.Protocol)
	if err != nil {
		return nil, s.status(err)
	}
	req := wire.CreateTopic{
		Name:        r.Name,
		Partitions:  r.Partitions,
		Protocol:    protocol,
		Replicas:    int(r.Replicas),
		IfNotExists: r.IfNotExists,
		Domains:     catalogue.Domains{In: r.In, LeadersIn: r.LeadersIn},
		Limits: base.TopicPolicy{
			MaxEventBytes: r.MaxEventBytes, MaxHorizonMS: r.MaxHorizonMs, KeyIndex: r.KeyIndex,
			RetentionMS: r.RetentionMs, RetentionBytes: r.RetentionBytes, RetentionHard: r.RetentionHard,
			QuotaBytes: r.QuotaBytes, RateEvents: r.RateEvents, RateBytes: r.RateBytes,
		},
	}
	if w := dedupWindow(r.DedupWindowMs); w != nil {
		req.Limits.DedupWindowMS = *w
	}
	if req.Partitions == 0 {
		req.Partitions = defaultPartitions
	}
	if err := checkTopic(&req); err != nil {
		return nil, s.status(err)
	}
	made, err := s.events.CreateTopic(ctx, req)
	if err != nil {
		return nil, s.status(err)
	}
	// The topic exists at this point, so a failure to fetch its size must not fail the call.
	v, _ := diagnosis.SurveyRanges(ctx, s.catalogue, catalogue.RangesOf(made.Topic.Span()))
	return &almanacv1.CreateTopicResponse{
		Topic: topicInfo(v, made.Topic), Created: made.Created, Pending: made.Pending,
	}, nil
}

// checkTopic validates a request to create a topic, so that an invalid request fails before it
// reaches the placement service.
func checkTopic(r *wire.CreateTopic) error {
	if err := catalogue.CheckName("topic", r.Name); err != nil {
		return err
	}
	if r.Partitions > catalogue.MaxPartitions {
		return fault.New(fault.Invalid, "%d partitions exceed the limit of %d",
			r.Partitions, catalogue.MaxPartitions).
			WithRemedy(
				"use fewer partitions; several partitions share each range, so more partitions do not mean more ranges")
	}
	if err := catalogue.CheckLimits(&r.Limits); err != nil {
		return err
	}
	return r.Domains.Check()
}

// dedupWindow converts a deduplication window from the API's representation to that of
// base.TopicPolicy. In the API, 0 means that an event is deduplicated only while it is pending.
// dedupWindow converts that value to base.WhilePending. It returns nil if the window is not set.
func dedupWindow(ms *int64) *int64 {
	if ms == nil || *ms > 0 {
		return ms
	}
	if *ms < 0 {
		// A negative window is invalid, and a later check rejects it. That check would accept -1,
		// which is the value of base.WhilePending, so subtract 1.
		return new(*ms - 1)
	}
	return new(int64(base.WhilePending))
}

// ListTopics implements almanacv1.EventsServer.
func (s *eventsServer) ListTopics(
	ctx context.Context, r *almanacv1.ListTopicsRequest,
) (*almanacv1.ListTopicsResponse, error) {
	all, err := s.listedTopics(ctx, r.WithGroup)
	if err != nil {
		return nil, s.status(err)
	}
	all = filterAuthorized(ctx, s.authorizer, all, func(t *catalogue.Topic) rbac.Grant {
		if r.WithGroup != "" { // Seeing a topic does not include the names of its groups.
			return rbac.OnTopic(rbac.Inspect, t.Name)
		}
		return rbac.OnTopic(rbac.See, t.Name)
	})
	list, total := paginate(r, all, func(t *catalogue.Topic) string { return t.Name })
	resp := &almanacv1.ListTopicsResponse{Total: total}
	if len(list) == 0 {
		return resp, nil
	}
	v, err := diagnosis.SurveyRanges(ctx, s.catalogue, catalogue.RangesSpan())
	if err != nil {
		return nil, s.status(err)
	}
	for i := range list {
		resp.Topics = append(resp.Topics, topicInfo(v, &list[i]))
	}
	return resp, nil
}

func (s *eventsServer) listedTopics(ctx context.Context, withGroup string) ([]catalogue.Topic, error) {
	if withGroup == "" {
		return s.events.Topics(ctx)
	}
	return s.events.TopicsWithGroup(ctx, withGroup)
}

// DescribeTopic implements almanacv1.EventsServer.
func (s *eventsServer) DescribeTopic(
	ctx context.Context, r *almanacv1.DescribeTopicRequest,
) (*almanacv1.DescribeTopicResponse, error) {
	t, err := topicNamed(ctx, s.events, r.Name)
	if err != nil {
		return nil, s.status(err)
	}
	v, err := diagnosis.SurveyRanges(ctx, s.catalogue, catalogue.RangesOf(t.Span()))
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.DescribeTopicResponse{Topic: topicInfo(v, &t)}, nil
}

// AlterTopic implements almanacv1.EventsServer.
func (s *eventsServer) AlterTopic(
	ctx context.Context, r *almanacv1.AlterTopicRequest,
) (*almanacv1.AlterTopicResponse, error) {
	req := wire.AlterTopic{
		Name: r.Name, Protected: r.Protected, DomainChange: wire.DomainChange{In: r.In, LeadersIn: r.LeadersIn},
		LimitsChange: wire.LimitsChange{
			MaxEventBytes: r.MaxEventBytes, MaxHorizonMS: r.MaxHorizonMs, DedupWindowMS: dedupWindow(r.DedupWindowMs),
			RetentionMS: r.RetentionMs, RetentionBytes: r.RetentionBytes, RetentionHard: r.RetentionHard,
			QuotaBytes: r.QuotaBytes, RateEvents: r.RateEvents, RateBytes: r.RateBytes,
		},
	}
	if r.Replicas != nil {
		n := int(*r.Replicas)
		req.Replicas = &n
	}
	var err error
	if req.Protocol, err = optionalProtocol(r.Protocol); err != nil {
		return nil, s.status(err)
	}
	t, err := s.events.AlterTopic(ctx, req)
	if err != nil {
		return nil, s.status(err)
	}
	v, err := diagnosis.SurveyRanges(ctx, s.catalogue, catalogue.RangesOf(t.Span()))
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.AlterTopicResponse{Topic: topicInfo(v, &t)}, nil
}

func topicNamed(ctx context.Context, topics Topics, name string) (catalogue.Topic, error) {
	if err := catalogue.CheckName("topic", name); err != nil {
		return catalogue.Topic{}, err
	}
	return topics.Topic(ctx, name)
}

// DeleteTopic implements almanacv1.EventsServer.
func (s *eventsServer) DeleteTopic(
	ctx context.Context, r *almanacv1.DeleteTopicRequest,
) (*almanacv1.DeleteTopicResponse, error) {
	if err := catalogue.CheckName("topic", r.Name); err != nil {
		return nil, s.status(err)
	}
	if err := s.events.DeleteTopic(ctx, r.Name); err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.DeleteTopicResponse{}, nil
}

// targetReplicas returns the replication factor of a range. It returns `replicas`, the configured
// factor, if that is positive. Otherwise it returns the default for a cluster with the given number
// of nodes. If `nodes` is 0, the default is unknown and the result is 0.
func targetReplicas(replicas, nodes int) uint32 {
	if replicas > 0 {
		return uint32(min(replicas, math.MaxInt32))
	}
	if nodes == 0 {
		return 0
	}
	return uint32(catalogue.DefaultReplicas(nodes))
}

// topicInfo converts a topic to its API message. If the survey is nil, the message has only the
// topic's policy, without range counts and size.
func topicInfo(v *diagnosis.Survey, t *catalogue.Topic) *almanacv1.Topic {
	l := &t.Limits
	to := &almanacv1.Topic{
		Name:           t.Name,
		TopicId:        uint64(t.ID),
		Partitions:     t.Partitions,
		Protocol:       t.Protocol.String(),
		In:             t.In,
		LeadersIn:      t.LeadersIn,
		MaxEventBytes:  l.MaxEventBytes,
		MaxHorizonMs:   l.MaxHorizonMS,
		DedupWindowMs:  l.Window(),
		KeyIndex:       l.KeyIndex,
		Protected:      t.Protected,
		RetentionMs:    l.RetentionMS,
		RetentionBytes: l.RetentionBytes,
		RetentionHard:  l.RetentionHard,
		QuotaBytes:     l.QuotaBytes,
		RateEvents:     l.RateEvents,
		RateBytes:      l.RateBytes,
	}
	if v == nil {
		to.Replicas = targetReplicas(t.Replicas, 0)
		return to
	}
	sum := v.Of(0, t.ID)
	to.Replicas, to.Ranges, to.RangesLeft, to.Bytes = targetReplicas(t.Replicas, len(v.Nodes)), sum.Ranges,
		sum.Left, sum.Bytes
	return to
}

// Publish implements almanacv1.EventsServer.
func (s *eventsServer) Publish(ctx context.Context, r *almanacv1.PublishRequest) (*almanacv1.PublishResponse, error) {
	resp, err := s.publish(ctx, r)
	return resp, s.status(err)
}

func (s *eventsServer) publish(ctx context.Context, r *almanacv1.PublishRequest) (*almanacv1.PublishResponse, error) {
	b, err := s.batch(ctx, r)
	if err != nil {
		return nil, err
	}
	if len(b.Events) == 0 {
		_, err := topicNamed(ctx, s.events, r.Topic)
		return &almanacv1.PublishResponse{}, err
	}
	results, err := s.events.Publish(ctx, b)
	return s.publishResponse(len(b.Events), results, err)
}

// beginPublish starts a publish without blocking. It later passes the response to the callback
// `done`, exactly once. The callback must not block. If beginPublish returns false, it has not
// started the publish, and the caller must use the blocking method eventsServer.publish instead.
func (s *eventsServer) beginPublish(
	ctx context.Context, timeout time.Duration, r *almanacv1.PublishRequest,
	done func(*almanacv1.PublishResponse, error),
) bool {
	if slices.ContainsFunc(r.Events, func(e *almanacv1.NewEvent) bool { return e.GetOnlyIf() != nil }) {
		return false // the event's condition names a keyspace, and looking it up could block
	}
	b, err := s.batch(ctx, r)
	if err != nil || len(b.Events) == 0 {
		return false
	}
	return s.events.BeginPublish(ctx, timeout, b, func(results []events.Published, err error) {
		done(s.publishResponse(len(b.Events), results, err))
	})
}

// These limits apply to an atomic publish, whose events are sent to their range as one unit.
const (
	maxAtomicEvents = 1000
	maxAtomicBytes  = 1 << 20
)

// batch validates a publish request and converts it to a batch of events.
func (s *eventsServer) batch(ctx context.Context, r *almanacv1.PublishRequest) (b events.Batch, err error) {
	b = events.Batch{Topic: r.Topic, Partition: r.Partition, Atomic: r.Atomic}
	if err := s.newEvents(ctx, r, &b); err != nil {
		return b, err
	}
	if r.Atomic && (len(r.Events) > maxAtomicEvents || proto.Size(r) > maxAtomicBytes) {
		return b, fault.New(fault.TooLarge,
			"an atomic publish has %d events and %d bytes; the limits are %d events and %d bytes",
			len(r.Events), proto.Size(r), maxAtomicEvents, maxAtomicBytes).
			WithRemedy("publish fewer or smaller events per request")
	}
	for i, e := range r.Events {
		if text := e.GetTraceparent(); text != "" {
			if b.Origins == nil {
				b.Origins = make([]trace.SpanContext, len(r.Events))
			}
			b.Origins[i] = spans.Parse(text)
		}
	}
	by, err := attemptOf(r.RequestId)
	b.Request = by.Request
	return b, err
}

// publishResponse builds the response to a publish request that contained `count` events.
func (s *eventsServer) publishResponse(
	count int, results []events.Published, err error,
) (*almanacv1.PublishResponse, error) {
	if err != nil {
		return nil, err
	}
	if len(results) != count {
		return nil, fault.New(fault.UnknownOutcome,
			"the outcome of the publish is unknown: the node got %d results for %d events", len(results), count)
	}
	all := make([]struct {
		published almanacv1.Published
		position  almanacv1.Position
	}, len(results))
	resp := &almanacv1.PublishResponse{Results: make([]*almanacv1.Published, len(results))}
	for i := range results {
		p, to := &results[i], &all[i].published
		resp.Results[i] = to
		to.Partition, to.Outcome, to.LastSequence = uint32(p.Partition), almanacv1.PublishOutcome(p.Outcome), p.LastSeq
		if p.Err != nil {
			to.Error = s.message(p.Err)
			continue
		}
		to.Duplicate = p.Outcome == timeline.OutcomeDuplicate
		to.Position = &all[i].position
		to.Position.DueMs, to.Position.Sequence = p.Position.DueMS, p.Position.Seq
		to.Handle = to.Position
		if p.Handle != p.Position {
			to.Handle = &almanacv1.Position{DueMs: p.Handle.DueMS, Sequence: p.Handle.Seq}
		}
	}
	return resp, nil
}

// newEvents validates the events of a request and adds them to the batch b. If the batch is atomic,
// an invalid event fails the whole request. Otherwise, only that event is rejected, and its error
// is stored in b.Rejected.
func (s *eventValidator) newEvents(ctx context.Context, r *almanacv1.PublishRequest, b *events.Batch) error {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return err
	}
	if n := len(r.Events); n > s.limits.PublishEvents {
		return fault.New(fault.TooLarge, "%d events in one request exceed the limit of %d",
			n, s.limits.PublishEvents).
			WithRemedy("publish them in several requests")
	}
	if err := s.limits.checkRequest(r); err != nil {
		return err
	}
	latest := s.now().Add(s.limits.MaxScheduleAhead).UnixMilli()
	b.Events = make([]timeline.NewEvent, len(r.Events))
	for i, e := range r.Events {
		to := &b.Events[i]
		to.MessageID, to.OrderingKey, to.Payload = e.GetMessageId(), e.GetOrderingKey(), e.GetPayload()
		to.DueMS, to.DelayMS = e.GetDueMs(), e.GetDelayMs()
		to.Replace, to.Expects, to.LastSeq = e.GetReplace(), e != nil && e.ExpectLast != nil, e.GetExpectLast()
		to.UniqueWhileUnfinished = e.GetUniqueWhileUnfinished()
		if n := len(e.GetHeaders()); n > 0 {
			to.Headers = make([]timeline.Header, n)
			for j, h := range e.GetHeaders() {
				to.Headers[j] = timeline.Header{Name: h.GetName(), Value: h.GetValue()}
			}
		}
		err := s.limits.checkEvent(e, latest)
		if err == nil && e.GetOnlyIf() != nil {
			to.OnlyIf, err = s.onlyIf(ctx, e.OnlyIf)
		}
		_, headerErr := timeline.CheckJobHeaders(to.Headers)
		err = cmp.Or(err, to.Check(), headerErr)
		if err == nil {
			continue
		}
		err.Text = fmt.Sprintf("event %d: ", i) + err.Text
		if b.Atomic {
			return err
		}
		if b.Rejected == nil {
			b.Rejected = make([]*fault.Error, len(r.Events))
		}
		b.Rejected[i] = err
	}
	return nil
}

// checkEvent rejects an event that exceeds the server's limits or has an invalid due time.
func (l *Limits) checkEvent(e *almanacv1.NewEvent, latestMS int64) *fault.Error {
	above := func(what string, n, limit int) *fault.Error {
		return fault.New(fault.TooLarge, "the size of %s, %d bytes, exceeds the limit of %d bytes", what, n, limit)
	}
	due, delay := e.GetDueMs(), e.GetDelayMs()
	switch {
	case len(e.GetPayload()) > l.PayloadBytes:
		return above("the payload", len(e.GetPayload()), l.PayloadBytes).
			WithRemedy("store the data elsewhere, and publish a reference to it")
	case headerBytes(e) > l.PayloadBytes:
		return above("the headers", headerBytes(e), l.PayloadBytes).
			WithRemedy("store the data elsewhere, and publish a reference to it")
	case due != 0 && delay != 0:
		return fault.New(fault.Invalid, "due_ms and delay_ms are both set").WithRemedy("set only one of them")
	case due < 0 || delay < 0:
		return fault.New(fault.Invalid, "due_ms and delay_ms must not be negative").
			WithRemedy("leave both at 0 to make the event due immediately")
	case due > latestMS:
		return tooFar("due_ms", due, latestMS, l.MaxScheduleAhead)
	case delay > l.MaxScheduleAhead.Milliseconds():
		return tooFar("delay_ms", delay, l.MaxScheduleAhead.Milliseconds(), l.MaxScheduleAhead)
	}
	return nil
}

// tooFar returns the error for a due time or delay that is too far in the future.
func tooFar(field string, ms, latestMS int64, ahead time.Duration) *fault.Error {
	limit := ahead.String()
	if ahead >= year {
		limit = fmt.Sprintf("%d years", ahead/year)
	}
	return fault.New(fault.Invalid, "%s %d exceeds the maximum of %d: an event can be scheduled at most %s ahead",
		field, ms, latestMS, limit).
		WithRemedy("check that the value is in milliseconds, not microseconds or nanoseconds")
}

// headerBytes returns the total size of the names and values of an event's headers.
func headerBytes(e *almanacv1.NewEvent) int {
	n := 0
	for _, h := range e.GetHeaders() {
		n += len(h.GetName()) + len(h.GetValue())
	}
	return n
}

const year = 365 * 24 * time.Hour
