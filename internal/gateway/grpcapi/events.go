package grpcapi

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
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
	now        func() time.Time // the wall clock, to reject due times that are too far ahead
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
}

// defaultPartitions is the number of partitions if the user gives none.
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
	// the topic exists, so don't fail if its size is unknown
	v, _ := diagnosis.SurveyRanges(ctx, s.catalogue, catalogue.RangesOf(made.Topic.Span()))
	return &almanacv1.CreateTopicResponse{
		Topic: topicInfo(v, made.Topic), Created: made.Created, Pending: made.Pending,
	}, nil
}

// checkTopic refuses requests that placement would refuse.
func checkTopic(r *wire.CreateTopic) error {
	if err := catalogue.CheckName("topic", r.Name); err != nil {
		return err
	}
	if r.Partitions > catalogue.MaxPartitions {
		return fault.New(fault.Invalid, "%d partitions are above the limit of %d",
			r.Partitions, catalogue.MaxPartitions).
			WithRemedy("ask for fewer; a topic's partitions share its ranges anyway")
	}
	if err := catalogue.CheckLimits(&r.Limits); err != nil {
		return err
	}
	return r.Domains.Check()
}

// dedupWindow returns a window as a topic's limits have it; nil for none.
func dedupWindow(ms *int64) *int64 {
	if ms == nil || *ms > 0 {
		return ms
	}
	if *ms < 0 {
		return new(*ms - 1) // it is refused
	}
	return new(int64(base.WhilePending))
}

// ListTopics implements almanacv1.EventsServer.
func (s *eventsServer) ListTopics(
	ctx context.Context, r *almanacv1.ListTopicsRequest,
) (*almanacv1.ListTopicsResponse, error) {
	all, err := s.events.Topics(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	all = filterAuthorized(ctx, s.authorizer, all, func(t *catalogue.Topic) rbac.Grant { return rbac.OnTopic(rbac.See, t.Name) })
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
		Name: r.Name, DomainChange: wire.DomainChange{In: r.In, LeadersIn: r.LeadersIn},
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

// targetReplicas returns how many replicas a range should have. It returns 0 if that depends on the
// number of nodes and this is unknown.
func targetReplicas(replicas, nodes int) uint32 {
	if replicas > 0 {
		return uint32(min(replicas, math.MaxInt32))
	}
	if nodes == 0 {
		return 0
	}
	return uint32(catalogue.DefaultReplicas(nodes))
}

// topic describes a topic. If v is nil, only its policy is known.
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
	to.Replicas, to.Ranges, to.RangesLeft, to.Bytes = targetReplicas(t.Replicas, len(v.Nodes)), sum.Ranges, sum.Left, sum.Bytes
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

// beginPublish publishes without waiting. It later calls done once with the answer; done must
// not block. If it returns false, the caller must use publish.
func (s *eventsServer) beginPublish(
	ctx context.Context, timeout time.Duration, r *almanacv1.PublishRequest,
	done func(*almanacv1.PublishResponse, error),
) bool {
	if slices.ContainsFunc(r.Events, func(e *almanacv1.NewEvent) bool { return e.GetOnlyIf() != nil }) {
		return false // its keyspace may have to be looked up
	}
	b, err := s.batch(ctx, r)
	if err != nil || len(b.Events) == 0 {
		return false
	}
	return s.events.BeginPublish(ctx, timeout, b, func(results []events.Published, err error) {
		done(s.publishResponse(len(b.Events), results, err))
	})
}

// The bounds of an atomic request: its events travel as one.
const (
	maxAtomicEvents = 1000
	maxAtomicBytes  = 1 << 20
)

// batch checks and converts a request.
func (s *eventsServer) batch(ctx context.Context, r *almanacv1.PublishRequest) (b events.Batch, err error) {
	b = events.Batch{Topic: r.Topic, Partition: r.Partition, Atomic: r.Atomic}
	if err := s.newEvents(ctx, r, &b); err != nil {
		return b, err
	}
	if n, size := len(r.Events), proto.Size(r); r.Atomic && (n > maxAtomicEvents || size > maxAtomicBytes) {
		return b, fault.New(fault.TooLarge, "an atomic request has %d events and %d bytes; the limits are %d and %d",
			n, size, maxAtomicEvents, maxAtomicBytes).
			WithRemedy("publish fewer at once")
	}
	by, err := attemptOf(r.RequestId)
	b.Request = by.Request
	return b, err
}

// publishResponse returns the answer to a publish request of count events.
func (s *eventsServer) publishResponse(count int, results []events.Published, err error) (*almanacv1.PublishResponse, error) {
	if err != nil {
		return nil, err
	}
	if len(results) != count {
		return nil, fault.New(fault.UnknownOutcome, "%d events got %d answers", count, len(results))
	}
	all := make([]struct {
		published        almanacv1.Published
		position, handle almanacv1.Position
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
		to.Position, to.Handle = &all[i].position, &all[i].handle
		to.Position.DueMs, to.Position.Sequence = p.Position.DueMS, p.Position.Seq
		to.Handle.DueMs, to.Handle.Sequence = p.Handle.DueMS, p.Handle.Seq
	}
	return resp, nil
}

// newEvents checks and converts the events of a request. An invalid one is refused alone, unless
// the batch is atomic.
func (s *eventValidator) newEvents(ctx context.Context, r *almanacv1.PublishRequest, b *events.Batch) error {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return err
	}
	if n := len(r.Events); n > s.limits.PublishEvents {
		return fault.New(fault.TooLarge, "%d events in one request are above the limit of %d",
			n, s.limits.PublishEvents).
			WithRemedy("publish them in several requests")
	}
	if err := s.limits.checkRequest(r); err != nil {
		return err
	}
	latest := s.now().Add(s.limits.DueAhead).UnixMilli()
	b.Events = make([]timeline.NewEvent, len(r.Events))
	for i, e := range r.Events {
		to := &b.Events[i]
		to.MessageID, to.OrderingKey, to.Payload = e.GetMessageId(), e.GetOrderingKey(), e.GetPayload()
		to.DueMS, to.DelayMS = e.GetDueMs(), e.GetDelayMs()
		to.Replace, to.Expects, to.LastSeq = e.GetReplace(), e != nil && e.ExpectLast != nil, e.GetExpectLast()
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
		err = cmp.Or(err, to.Check())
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

// checkEvent refuses an event that the topic could never accept.
func (l *Limits) checkEvent(e *almanacv1.NewEvent, latestMS int64) *fault.Error {
	above := func(what string, n, limit int) *fault.Error {
		return fault.New(fault.TooLarge, "%s of %d bytes is above the limit of %d", what, n, limit)
	}
	due, delay := e.GetDueMs(), e.GetDelayMs()
	switch {
	case len(e.GetPayload()) > l.PayloadBytes:
		return above("a payload", len(e.GetPayload()), l.PayloadBytes).
			WithRemedy("store what it says elsewhere, and publish where")
	case headerBytes(e) > l.PayloadBytes:
		return above("headers", headerBytes(e), l.PayloadBytes).
			WithRemedy("store what they say elsewhere, and publish where")
	case due != 0 && delay != 0:
		return fault.New(fault.Invalid, "due_ms and delay_ms are both set").WithRemedy("set one of them")
	case due < 0 || delay < 0:
		return fault.New(fault.Invalid, "due_ms or delay_ms is negative").WithRemedy("leave both 0 to publish at once")
	case due > latestMS:
		return tooFar("due_ms", due, latestMS, l.DueAhead)
	case delay > l.DueAhead.Milliseconds():
		return tooFar("delay_ms", delay, l.DueAhead.Milliseconds(), l.DueAhead)
	}
	return nil
}

// tooFar returns an error if a due time is beyond the limit.
func tooFar(field string, ms, latestMS int64, ahead time.Duration) *fault.Error {
	limit := ahead.String()
	if ahead >= year {
		limit = fmt.Sprintf("%d years", ahead/year)
	}
	return fault.New(fault.Invalid, "%s %d is above %d: an event falls due at most %s ahead",
		field, ms, latestMS, limit).
		WithRemedy("use milliseconds, and check that microseconds or nanoseconds were not passed instead")
}

// headerBytes returns the size of an event's headers, names and values.
func headerBytes(e *almanacv1.NewEvent) int {
	n := 0
	for _, h := range e.GetHeaders() {
		n += len(h.GetName()) + len(h.GetValue())
	}
	return n
}

const year = 365 * 24 * time.Hour
