package events

import (
	"context"
	"slices"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Published is the result of publishing one event.
type Published struct {
	Partition base.Partition
	timeline.Published
	Err error // why the event was not published, or why its outcome is unknown
}

// Batch is a client's request to publish events.
type Batch struct {
	Topic string
	// Events holds the events to publish. The caller must not modify them, because the command that
	// publishes them may still be in flight after Publish returns.
	Events []timeline.NewEvent
	// Request is the request ID, which makes the client's retries idempotent. It may be zero.
	Request base.RequestID
	// Rejected lets the caller exclude events that it has already found invalid. If Rejected[i] is
	// not nil, Events[i] is not published, and its result is Rejected[i]. The slice may be empty.
	Rejected []*fault.Error
	// Atomic requires that either all events are published or none. The events must then all belong
	// to the same partition.
	Atomic bool
	// Partition selects the partition for events that have neither an ordering key nor a message
	// ID. The value is taken modulo the number of partitions. If it is nil, this node chooses a
	// partition.
	Partition *uint32
	// RoutingIDs may have one element for each event. It selects the partition as a message ID
	// would, for an event without a message ID.
	RoutingIDs []string
	// Origins may have one element for each event. A valid element takes the place of the request's
	// trace context in that event's header.
	Origins []trace.SpanContext
}

// Publish adds events to a topic, and preserves their order within each partition. The returned
// error applies to the whole request. The error of an individual event is in its result.
func (g *Gateway) Publish(ctx context.Context, b Batch) ([]Published, error) {
	t, err := g.CachedTopic(ctx, b.Topic)
	if err != nil || len(b.Events) == 0 {
		return nil, err
	}
	ctx, cancel := g.router.WithTimeout(ctx)
	defer cancel()
	if err := g.checkJobHeaders(ctx, b.Events); err != nil {
		return nil, err
	}
	p, ok := g.newPublication(ctx, &t, b)
	if !ok {
		if err := g.router.CheckRequest(ctx, b.Request); err != nil {
			return nil, err
		}
		p, _ = g.newPublication(ctx, &t, b)
	}
	if err := p.publish(ctx, nil); err != nil {
		return nil, err
	}
	return p.results, nil
}

// BeginPublish is the asynchronous fast path of Publish. If it returns false, nothing was started
// and the caller should use Publish. Otherwise it calls the callback `done` once, before the
// timeout expires. The callback runs on a goroutine that other publishes share.
func (g *Gateway) BeginPublish(
	ctx context.Context, timeout time.Duration, b Batch, done func([]Published, error),
) bool {
	t, ok := g.topics.get(b.Topic, g.store.Clock().Coarse())
	if !ok || t.Known == catalogue.LimitsUnknown || g.awaitsJobHeaders(b.Events) {
		return false
	}
	p, ok := g.newPublication(ctx, &t, b)
	if !ok {
		return false
	}
	chains, err := p.plan(nil, func(key []byte) (rt *router.Route, err error) {
		if rt, ok = g.router.CachedRoute(key); !ok {
			err = errNotKnown
		}
		return rt, err
	})
	if err != nil || len(chains) != 1 || len(chains[0].parts) != 1 {
		return false
	}
	part, until := chains[0].parts[0], g.store.Clock().Coarse().Add(timeout)
	part.done = func(err error) {
		part.storeResults(p.results, err)
		if err == nil || !perhapsGone(err) {
			done(p.results, nil)
			return
		}
		go func() { // use a goroutine, because republish may block on topic and range lookups
			ctx, cancel := context.WithTimeout(ctx, until.Sub(g.store.Clock().Mono()))
			defer cancel()
			ctx, release := g.router.WithTimeout(ctx)
			defer release()
			p.republish(ctx, nil)
			done(p.results, nil)
		}()
	}
	return g.router.Begin(ctx, timeout, &part.Request)
}

var errNotKnown = fault.New(fault.Unavailable, "the route to the partition's range is not cached yet")

// publication is the state of one publish request. Every attempt of the request assigns a given
// event to the same partition and the same timeline.Part. This lets deduplication ensure that the
// event is published only once (K10).
type publication struct {
	*Gateway
	batch Batch
	// id is the request ID. If the client sent none, this node generates one from the timestamp
	// oracle's current time. If the node has not learned that time yet, the ID stays zero and the
	// node does not retry the publish.
	id      base.RequestID
	results []Published
	topic   catalogue.Topic
	keyless base.Partition // the partition for events without an ordering key or message ID
	// traceparent is the request's trace context; it is nil if the request is not traced.
	traceparent []byte
}

// newPublication creates the state for a publish. If it returns false, the client's request ID has
// to be validated first. The caller must then call Router.CheckRequest.
func (g *Gateway) newPublication(ctx context.Context, t *catalogue.Topic, b Batch) (*publication, bool) {
	g.rejectSkippedDueTimes(&b)
	p := &publication{Gateway: g, batch: b, id: b.Request, traceparent: g.originOf(ctx)}
	if !g.router.AssignRequestID(&p.id) && b.Request != (base.RequestID{}) {
		return nil, false
	}
	p.results = make([]Published, len(b.Events))
	for i, f := range b.Rejected {
		if f != nil {
			p.results[i] = Published{
				Published: timeline.Published{Outcome: timeline.OutcomeRejected, Rejection: f}, Err: f,
			}
		}
	}
	p.move(t)
	return p, true
}

// move sets the topic to which the events are published. If the topic was deleted and recreated
// under the same name, move is called again with the new topic.
func (p *publication) move(now *catalogue.Topic) {
	if now.ID == p.topic.ID {
		return
	}
	p.topic = *now
	p.keyless = p.Gateway.keylessPartition(now, p.batch.Events, p.batch.Partition, p.batch.Request)
}

// publish publishes the events at the given indexes of the batch. If `indexes` is nil, it publishes
// the whole batch.
func (p *publication) publish(ctx context.Context, indexes []int) error {
	if p.topic.Known == catalogue.LimitsUnknown {
		if err := p.spreadLimits(ctx, &p.topic); err != nil {
			return err
		}
	}
	chains, err := p.plan(indexes, func(key []byte) (*router.Route, error) { return p.router.Lookup(ctx, key) })
	if err != nil {
		now, err := p.renew(ctx, &p.topic, err)
		if err != nil {
			return err
		}
		p.move(&now)
		return p.publish(ctx, indexes)
	}
	if len(chains) == 0 {
		return nil
	}
	var wg sync.WaitGroup
	for i := range chains[1:] {
		wg.Go(func() { chains[i+1].publish(ctx, p.results) })
	}
	chains[0].publish(ctx, p.results)
	wg.Wait()
	p.republish(ctx, indexes)
	return nil
}

// republish retries the events whose last attempt certainly had no effect. If the topic was
// recreated, the events go to the new topic. If a range was split, its events go to the new ranges.
func (p *publication) republish(ctx context.Context, indexes []int) {
	var failed []int
	for _, i := range p.all(indexes) {
		if err := p.results[i].Err; err != nil && perhapsGone(err) {
			failed = append(failed, i)
		}
	}
	if len(failed) == 0 || ctx.Err() != nil {
		return
	}
	cause := p.results[failed[0]].Err
	now, err := p.renew(ctx, &p.topic, cause)
	if err == cause && fault.KindOf(cause) == fault.WrongRange {
		now, err = p.topic, nil
	}
	if err == cause {
		return // the topic still exists, so each event keeps its own error
	}
	if err == nil {
		for _, i := range failed {
			p.results[i].Err = nil
		}
		p.move(&now)
		err = p.publish(ctx, failed)
	}
	for _, i := range failed {
		if err != nil {
			p.results[i].Err = err
		}
	}
}

// all returns `indexes` unchanged if it is not nil. Otherwise it returns the indexes of all events
// that Batch.Rejected does not exclude.
func (p *publication) all(indexes []int) []int {
	if indexes == nil {
		indexes = make([]int, 0, len(p.batch.Events))
		for i := range p.batch.Events {
			if len(p.batch.Rejected) == 0 || p.batch.Rejected[i] == nil {
				indexes = append(indexes, i)
			}
		}
	}
	return indexes
}

// plan assigns the events to partitions, and builds one publishChain for each range that holds any
// of those partitions. A publishChain sends its commands one after another, so the events of each
// partition keep their order. The callback `find` returns the route for a key.
func (p *publication) plan(indexes []int, find func(key []byte) (*router.Route, error)) ([]publishChain, error) {
	indexes = p.all(indexes)
	for _, i := range indexes {
		keyless := p.keyless
		if p.batch.RoutingIDs != nil {
			keyless = hashed([]byte(p.batch.RoutingIDs[i]), p.topic.Partitions)
		}
		p.results[i].Partition = PartitionOf(&p.batch.Events[i], p.topic.Partitions, keyless)
		if first := p.results[indexes[0]].Partition; p.batch.Atomic && p.results[i].Partition != first {
			return nil, fault.New(fault.Invalid,
				"the events of an atomic request must belong to one partition, but belong to partitions %d and %d",
				first, p.results[i].Partition).
				WithRemedy("give all events the same ordering key")
		}
	}
	indexes = p.sortByPartition(indexes)
	var chains []publishChain
	at := 0 // index of the publishChain that received the previous event
	var key []byte
	for n, i := range indexes {
		id := base.PartitionID{Topic: p.topic.ID, Partition: p.results[i].Partition}
		if n == 0 || id.Partition != p.results[indexes[n-1]].Partition {
			key = keys.Partition(id)
			rt, err := find(key)
			if err != nil {
				return nil, err
			}
			at = slices.IndexFunc(chains, func(c publishChain) bool { return c.to == rt.Desc.Range })
			if at < 0 {
				at = len(chains)
				chains = append(chains, publishChain{
					gateway: p.Gateway, id: p.id, atomic: p.batch.Atomic, to: rt.Desc.Range,
				})
			}
		}
		e := &p.batch.Events[i]
		chains[at].add(id, key, i, p.withTraceparent(e, p.origin(i), &p.topic), e.Weight())
	}
	return chains, nil
}

// sortByPartition returns the indexes in the order of their events' partitions, and keeps their
// order within each partition. Sorting integers is several times faster than a stable sort.
func (p *publication) sortByPartition(indexes []int) []int {
	if len(indexes) < 2 {
		return indexes
	}
	order := make([]uint64, len(indexes))
	for n, i := range indexes {
		order[n] = uint64(p.results[i].Partition)<<32 | uint64(n)
	}
	slices.Sort(order)
	sorted := make([]int, len(indexes))
	for n, key := range order {
		sorted[n] = indexes[uint32(key)]
	}
	return sorted
}

// publishChain holds the events of a publish request that go to one range. The events are divided
// into parts, which are sent one after another in separate commands.
type publishChain struct {
	gateway *Gateway
	id      base.RequestID
	atomic  bool
	to      base.RangeID
	parts   []*publishPart
	bytes   int // size so far, in bytes, of the timeline.Part that is being filled
}

// add appends an event to c. The caller must add all events of one partition before moving to the
// next partition.
//
// add also divides the events into timeline.Parts. Deduplication requires every attempt of a
// request to produce the same Parts, even if a range was split between attempts. The boundaries
// between Parts therefore depend only on the sizes of the partition's events as the client sent
// them. That is `sentWeight`: it omits a traceparent header, which only some attempts may get.
func (c *publishChain) add(id base.PartitionID, key []byte, index int, e *timeline.NewEvent, sentWeight int) {
	var last *publishPart
	if n := len(c.parts); n > 0 {
		last = c.parts[n-1]
	}
	begins := last == nil || last.events[len(last.events)-1].id != id || c.bytes >= commandBytes && !c.atomic
	if begins {
		c.bytes = 0
		if last == nil || last.bytes >= commandBytes {
			last = newPublishPart(c.gateway, c.id)
			last.atomic = c.atomic
			last.Span = base.PointSpan(key)
			c.parts = append(c.parts, last)
		}
		last.Span = router.Join(last.Span, base.PointSpan(key))
	}
	last.events = append(last.events, plannedEvent{id, index, begins, e})
	c.bytes += sentWeight
	last.bytes += e.Weight()
}

func (c *publishChain) publish(ctx context.Context, results []Published) {
	var failed error
	for _, p := range c.parts {
		if failed == nil {
			failed = c.gateway.router.Do(ctx, &p.Request)
		}
		p.storeResults(results, failed)
	}
}
