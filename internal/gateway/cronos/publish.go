package cronos

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These are CronosDB's limits.
const (
	maxIDCharacters = 128
	maxPayloadBytes = 4 << 20
)

const (
	// maxBatchTopics limits the topics that one request can create.
	maxBatchTopics = 1000
	// parallelTopics limits the concurrent operations of a request that involves many topics.
	parallelTopics = 16
)

// Publish implements cronosdb.EventServiceServer.
func (s *eventServer) Publish(ctx context.Context, r *cronosdb.PublishRequest) (*cronosdb.PublishResponse, error) {
	set, err := s.recentSettings(ctx)
	if err != nil {
		return nil, s.Status(ctx, err)
	}
	results, err := s.publish(ctx, []*cronosdb.Event{r.Event}, r.AllowDuplicate)
	if err = cmp.Or(err, results[0].Err); isRejection(err) {
		return &cronosdb.PublishResponse{Error: describe(err), ErrorCode: int32(rejectionCode(err))}, nil
	}
	if mayBeStored(err) {
		err = fault.Wrap(fault.UnknownOutcome, err, "the event may have been stored").
			WithRemedy("send the event again; with allow_duplicate, that may store it twice")
	}
	if err != nil {
		return nil, s.Status(ctx, err)
	}
	p := &results[0]
	response := &cronosdb.PublishResponse{
		Success: true, ScheduleTs: p.Position.DueMS,
		Offset: int64(p.Position.Seq), Term: termOf(p.Partition, p.Position),
		// A client can send no request for a partition that it has not listed.
		PartitionId: int32(uint32(p.Partition) % set.partitions),
	}
	if p.Outcome == timeline.OutcomeDuplicate {
		response.Success, response.Error = false, "duplicate message_id"
		response.ErrorCode = int32(codes.InvalidArgument)
	}
	return response, nil
}

// rejectionCode tells a client whether a rejected event can succeed later.
func rejectionCode(err error) codes.Code {
	switch fault.KindOf(err) {
	case fault.RateLimited, fault.QuotaExceeded, fault.DiskFull:
		return codes.ResourceExhausted
	}
	return codes.InvalidArgument
}

// PublishBatch implements cronosdb.EventServiceServer.
func (s *eventServer) PublishBatch(
	ctx context.Context, r *cronosdb.PublishBatchRequest,
) (*cronosdb.PublishBatchResponse, error) {
	set, err := s.recentSettings(ctx)
	if err != nil {
		return nil, s.Status(ctx, err)
	}
	results, err := s.publish(ctx, r.Events, r.AllowDuplicate)
	if isRejection(err) {
		return &cronosdb.PublishBatchResponse{Error: describe(err), ErrorCount: int32(len(r.Events))}, nil
	}
	if err != nil {
		return nil, s.Status(ctx, err)
	}
	response := &cronosdb.PublishBatchResponse{}
	var temporary error
	for i := range results {
		switch p := &results[i]; {
		case mayBeStored(p.Err):
			return nil, s.Status(ctx, fault.Wrap(fault.UnknownOutcome, p.Err,
				"some events of the batch may have been stored").
				WithRemedy("send the batch again; with allow_duplicate, that may store them twice"))
		case p.Err != nil:
			if response.ErrorCount++; response.Error == "" {
				response.Error = fmt.Sprintf("event %d: %s", i, describe(p.Err))
			}
			if !isRejection(p.Err) || fault.KindOf(p.Err) == fault.RateLimited {
				temporary = p.Err
			}
		case p.Outcome == timeline.OutcomeDuplicate:
			response.DuplicateCount++
		default:
			if response.PublishedCount++; response.PublishedCount == 1 {
				response.FirstOffset = int64(p.Position.Seq)
			}
			response.LastOffset = int64(p.Position.Seq)
			if r.ReturnReferences {
				response.References = append(response.References, referenceOf(r.Events[i], p, set))
			}
		}
	}
	if temporary != nil && response.PublishedCount == 0 { // the client can simply retry
		return nil, s.Status(ctx, temporary)
	}
	response.Success = response.ErrorCount == 0
	return response, nil
}

// referenceOf names the partition that the client has computed for the event, because the client
// discards a reference with any other.
func referenceOf(e *cronosdb.Event, p *events.Published, set settings) *cronosdb.EventReference {
	routed := timeline.NewEvent{MessageID: e.MessageId, OrderingKey: []byte(e.Meta[partitionKey])}
	return &cronosdb.EventReference{
		Topic: e.Topic, MessageId: e.MessageId, Offset: int64(p.Position.Seq), Term: termOf(p.Partition, p.Position),
		PartitionId: int32(events.PartitionOf(&routed, set.partitions, 0)),
	}
}

func mayBeStored(err error) bool {
	kind := fault.KindOf(err)
	return kind == fault.UnknownOutcome || kind == fault.Internal || kind == fault.Corrupt
}

// topicBatch holds the valid events of a request for one topic.
type topicBatch struct {
	events.Batch
	indexes []int // of the events in the request
}

// publish returns one result for each event. If it also returns an error, nothing was stored.
func (s *eventServer) publish(
	ctx context.Context, list []*cronosdb.Event, allowDuplicate bool,
) (results []events.Published, err error) {
	accepted, duplicate := 0, 0
	defer func() { s.opts.Metrics.CountPublished(accepted, duplicate, len(list)-accepted-duplicate) }()
	if limit := s.opts.Limits.BatchEvents; len(list) > limit {
		return nil, fault.New(fault.TooLarge, "%d events in one request exceed the limit of %d", len(list), limit).
			WithRemedy("publish them in several requests")
	}
	results = make([]events.Published, len(list))
	batches, err := s.divide(list, allowDuplicate, results)
	// Create all topics first, so that a missing permission fails the request before any write.
	for i := 0; err == nil && i < len(batches); i++ {
		if _, err = s.events.CachedTopic(ctx, batches[i].Topic); fault.KindOf(err) == fault.NotFound {
			_, err = s.ensureTopic(ctx, batches[i].Topic)
		}
	}
	if err != nil || len(batches) == 0 {
		return results, err
	}
	var group errgroup.Group
	group.SetLimit(parallelTopics)
	for _, b := range batches[1:] {
		group.Go(func() error { s.publishTopic(ctx, b, results); return nil })
	}
	s.publishTopic(ctx, batches[0], results)
	_ = group.Wait() // the errors are in the results
	s.retryBusy(ctx, batches, results)
	for i := range results {
		if results[i].Err == nil && results[i].Outcome == timeline.OutcomeDuplicate {
			duplicate++
		} else if results[i].Err == nil {
			accepted++
		}
	}
	return results, nil
}

// divide converts the events and groups them by topic. It stores the errors of invalid events in
// their results.
func (s *eventServer) divide(
	list []*cronosdb.Event, allowDuplicate bool, results []events.Published,
) (batches []*topicBatch, err error) {
	latest, size := s.latestDueMS(), 0
	var b *topicBatch
	for i, e := range list {
		event, err := s.newEvent(e, allowDuplicate, latest)
		if err == nil && (b == nil || b.Topic != e.Topic) {
			if at := slices.IndexFunc(batches, func(b *topicBatch) bool { return b.Topic == e.Topic }); at >= 0 {
				b = batches[at]
			} else if err = catalogue.CheckName("topic", e.Topic); err == nil {
				b = &topicBatch{Batch: events.Batch{Topic: e.Topic}}
				if batches = append(batches, b); len(batches) == 1 { // most requests have one topic
					b.Events, b.indexes = make([]timeline.NewEvent, 0, len(list)), make([]int, 0, len(list))
				}
			}
		}
		if results[i].Err = err; err != nil {
			continue
		}
		if b.Events, b.indexes = append(b.Events, event), append(b.indexes, i); allowDuplicate {
			b.RoutingIDs = append(b.RoutingIDs, e.MessageId)
		}
		if size += event.Weight(); size > s.opts.Limits.BatchBytes || len(batches) > maxBatchTopics {
			return nil, fault.New(fault.TooLarge, "a request must not have more than %d bytes of events, or %d topics",
				s.opts.Limits.BatchBytes, maxBatchTopics).WithRemedy("publish the events in several requests")
		}
	}
	return batches, nil
}

// newEvent validates and converts an event. latestMS is the latest allowed due time.
func (s *eventServer) newEvent(e *cronosdb.Event, allowDuplicate bool, latestMS int64) (timeline.NewEvent, error) {
	to := timeline.NewEvent{MessageID: e.GetMessageId(), Payload: e.GetPayload(), DueMS: e.GetScheduleTs()}
	to.Headers = headersOf(e.GetMeta())
	metaBytes := 0
	for _, h := range to.Headers {
		metaBytes += len(h.Name) + len(h.Value)
		if h.Name == partitionKey {
			to.OrderingKey = h.Value
		}
	}
	if e == nil {
		return to, fault.New(fault.Invalid, "event is required")
	}
	if err := cmp.Or(checkMessageID(e.MessageId), checkScheduleTs(e.ScheduleTs, latestMS)); err != nil {
		return to, err
	}
	switch maxBytes := min(maxPayloadBytes, s.opts.Limits.PayloadBytes); {
	case len(e.Payload) == 0 || len(e.Payload) > maxBytes:
		return to, fault.New(fault.Invalid, "payload must have 1 to %d bytes, but has %d", maxBytes, len(e.Payload))
	case metaBytes > maxBytes:
		return to, fault.New(fault.Invalid, "meta must not have more than %d bytes, but has %d", maxBytes, metaBytes)
	}
	if allowDuplicate {
		to.MessageID, to.Headers = "", append(to.Headers, timeline.Header{Name: idHeader, Value: []byte(e.MessageId)})
	}
	if err := to.Check(); err != nil {
		return to, err
	}
	return to, nil
}

func checkMessageID(id string) error {
	if id == "" || utf8.RuneCountInString(id) > maxIDCharacters {
		return fault.New(fault.Invalid, "message_id must have 1 to %d characters", maxIDCharacters)
	}
	return nil
}

func (s *Server) latestDueMS() int64 {
	return s.opts.Now().Add(s.opts.Limits.MaxScheduleAhead).UnixMilli()
}

func checkScheduleTs(dueMS, latestMS int64) error {
	if dueMS <= 0 || dueMS > latestMS {
		return fault.New(fault.Invalid, "schedule_ts must be between 1 and %d, but is %d", latestMS, dueMS).
			WithRemedy("use milliseconds since 1970")
	}
	return nil
}

// headersOf converts an event's metadata to headers, sorted by name.
func headersOf(meta map[string]string) []timeline.Header {
	headers := make([]timeline.Header, 0, len(meta))
	for name, value := range meta {
		headers = append(headers, timeline.Header{Name: name, Value: []byte(value)})
	}
	slices.SortFunc(headers, func(a, b timeline.Header) int { return strings.Compare(a.Name, b.Name) })
	return headers
}

// publishTopic stores the results of the batch's events.
func (s *eventServer) publishTopic(ctx context.Context, b *topicBatch, results []events.Published) {
	published, err := s.events.Publish(ctx, b.Batch)
	remains := func(p events.Published) bool { return fault.KindOf(p.Err) != fault.NotFound }
	if fault.KindOf(err) == fault.NotFound || err == nil && !slices.ContainsFunc(published, remains) {
		// The topic was deleted while this node had it cached.
		if _, err = s.ensureTopic(ctx, b.Topic); err == nil {
			published, err = s.events.Publish(ctx, b.Batch)
		}
	}
	for i, at := range b.indexes {
		if results[at].Err = err; err == nil {
			results[at] = published[i]
		}
	}
}

// retryBusy publishes the events again that a leader has rejected for lack of memory, for as long
// as other events of the request get stored. The parts of a large request compete for that memory,
// and CronosDB's response cannot tell the client which events to retry.
func (s *eventServer) retryBusy(ctx context.Context, batches []*topicBatch, results []events.Published) {
	anyStored := func(b *topicBatch) bool {
		return slices.ContainsFunc(b.indexes, func(at int) bool { return results[at].Err == nil })
	}
	for slices.ContainsFunc(batches, anyStored) {
		var retried []*topicBatch
		for _, b := range batches {
			if rest := b.busy(results); rest != nil {
				s.publishTopic(ctx, rest, results)
				retried = append(retried, rest)
			}
		}
		batches = retried
	}
}

// busy returns the events of the batch whose result is a Busy error, or nil if there are none.
func (b *topicBatch) busy(results []events.Published) (rest *topicBatch) {
	for i, at := range b.indexes {
		if err := results[at].Err; err == nil || fault.KindOf(err) != fault.Busy {
			continue
		}
		if rest == nil {
			rest = &topicBatch{Batch: events.Batch{Topic: b.Topic}}
		}
		if rest.Events, rest.indexes = append(rest.Events, b.Events[i]), append(rest.indexes, at); b.RoutingIDs != nil {
			rest.RoutingIDs = append(rest.RoutingIDs, b.RoutingIDs[i])
		}
	}
	return rest
}
