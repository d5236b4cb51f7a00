package events

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Published is the outcome of one event.
type Published struct {
	Partition base.Partition
	timeline.Published
	Err error // why it was not published, or may not have been
}

// Batch is a client's request to publish events.
type Batch struct {
	Topic string
	// Events stay in use until their command is over, even if the caller has left before: they must
	// not be changed.
	Events []timeline.NewEvent
	// Request names the batch, so that its client may try it again. It may be zero.
	Request base.RequestID
	// Rejected says for each event why it is not published, or nil. It may be empty.
	Rejected []*fault.Error
	// Atomic says that all events are published, or none. They need to have one partition.
	Atomic bool
	// Partition is where events without key and id go, modulo the number of partitions. If it is
	// nil, this node chooses.
	Partition *uint32
}

// Publish adds events to a topic, those of each partition in their order. The error is about the
// whole request; each event's own is in its result.
func (g *Gateway) Publish(ctx context.Context, b Batch) ([]Published, error) {
	t, err := g.topic(ctx, b.Topic)
	if err != nil || len(b.Events) == 0 {
		return nil, err
	}
	ctx, cancel := g.router.Bound(ctx)
	defer cancel()
	p, ok := g.newPublication(&t, b)
	if !ok {
		if err := g.router.CheckRequest(ctx, b.Request); err != nil {
			return nil, err
		}
		p, _ = g.newPublication(&t, b)
	}
	if err := p.publish(ctx, nil); err != nil {
		return nil, err
	}
	return p.results, nil
}

// BeginPublish begins a publish. done is called once, within timeout, on a goroutine that
// answers other publishes too. False means that nothing was begun: Publish can do it.
func (g *Gateway) BeginPublish(
	ctx context.Context, timeout time.Duration, b Batch, done func([]Published, error),
) bool {
	t, ok := g.topics.get(b.Topic, g.store.Clock().Coarse())
	if !ok || t.Known == catalogue.LimitsUnknown {
		return false
	}
	p, ok := g.newPublication(&t, b)
	if !ok {
		return false
	}
	chains, err := p.plan(nil, func(key []byte) (rt *router.Route, err error) {
		if rt, ok = g.router.Known(key); !ok {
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
		go func() { // the reason has to be looked up
			ctx, cancel := context.WithTimeout(ctx, until.Sub(g.store.Clock().Mono()))
			defer cancel()
			ctx, release := g.router.Bound(ctx)
			defer release()
			p.republish(ctx, nil)
			done(p.results, nil)
		}()
	}
	return g.router.Begin(ctx, timeout, &part.Request)
}

var errNotKnown = fault.New(fault.Unavailable, "the route is not known yet")

// publication is a request to publish events. Whatever becomes of its tries, each event goes to one
// partition of a topic and belongs to one part, so that it is added once (K10).
type publication struct {
	*Gateway
	batch Batch
	// the batch's, or one of this node; zero: it has seen no oracle time yet, so parts are tried
	// once
	id      base.RequestID
	results []Published
	topic   catalogue.Topic
	keyless base.Partition // for events without key and id
}

// newPublication returns false if CheckRequest must come first.
func (g *Gateway) newPublication(t *catalogue.Topic, b Batch) (*publication, bool) {
	p := &publication{Gateway: g, batch: b, id: b.Request}
	if !g.router.NameRequest(&p.id) && b.Request != (base.RequestID{}) {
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

// move goes on with the present topic of the name, if the one before was deleted.
func (p *publication) move(now *catalogue.Topic) {
	if now.ID == p.topic.ID {
		return
	}
	p.topic = *now
	p.keyless = p.Gateway.keylessPartition(now, p.batch.Events, p.batch.Partition, p.batch.Request)
}

// publish publishes the events with these indexes; nil means all.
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

// republish publishes those events again that nothing was done for: to the present topic of the
// name if theirs was deleted, and to other ranges if theirs was cut.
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
		return // the topic stands, and each event keeps its own reason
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

// all returns the indexes, or for nil those of all events that were not refused.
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

// plan sorts events into parts. Events of a partition keep their order: a part that
// follows another of the same range goes into a later command.
func (p *publication) plan(indexes []int, find func(key []byte) (*router.Route, error)) ([]publishChain, error) {
	indexes = p.all(indexes)
	for _, i := range indexes {
		p.results[i].Partition = PartitionOf(&p.batch.Events[i], p.topic.Partitions, p.keyless)
		if first := p.results[indexes[0]].Partition; p.batch.Atomic && p.results[i].Partition != first {
			return nil, fault.New(fault.Invalid, "the request is atomic, and its events belong to partitions %d and %d",
				first, p.results[i].Partition).
				WithRemedy("give them the same ordering key")
		}
	}
	byPartition := func(a, b int) int { return cmp.Compare(p.results[a].Partition, p.results[b].Partition) }
	if !slices.IsSortedFunc(indexes, byPartition) {
		indexes = slices.Clone(indexes)
		slices.SortStableFunc(indexes, byPartition)
	}
	var chains []publishChain
	at := 0 // the chain of the event before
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
		chains[at].add(id, key, i, &p.batch.Events[i])
	}
	return chains, nil
}

// publishChain is the parts of a publish for one range, one after another.
type publishChain struct {
	gateway *Gateway
	id      base.RequestID
	atomic  bool
	to      base.RangeID
	parts   []*publishPart
	bytes   int // of the timeline part that the last event belongs to
}

// add adds an event. Those of one partition come one after another, and are cut into timeline parts
// by their own sizes alone. So each try of the request makes the same ones, whatever the ranges are
// then.
func (c *publishChain) add(id base.PartitionID, key []byte, index int, e *timeline.NewEvent) {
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
	c.bytes += e.Weight()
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
