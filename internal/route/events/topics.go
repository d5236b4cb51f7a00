package events

import (
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// topicCache remembers topics by name for a while. A topic's partitions never change. If a topic
// was deleted, its ranges are gone, and renew looks for the new one. Ids rise and are never used
// again, so of two topics of one name the one with the higher id is newer, whatever the order in
// which this node hears of them.
type topicCache struct {
	mu     sync.Mutex
	byName map[string]cachedTopic
}

type cachedTopic struct {
	topic catalogue.Topic
	gone  bool // deleted; a late answer to a lookup must not bring it back
	until clock.Mono
}

const topicCacheTTL = 10 * time.Second

func (c *topicCache) get(name string, now clock.Mono) (catalogue.Topic, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	t, ok := c.byName[name]
	return t.topic, ok && !t.gone && now < t.until
}

// byID returns a topic that is remembered, else zero.
func (c *topicCache) byID(id base.TopicID) catalogue.Topic {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, t := range c.byName {
		if t.topic.ID == id {
			return t.topic
		}
	}
	return catalogue.Topic{}
}

// put remembers a topic.
func (c *topicCache) put(t catalogue.Topic, now clock.Mono) { c.set(cachedTopic{topic: t}, now) }

// drop forgets a deleted topic.
func (c *topicCache) drop(t catalogue.Topic, now clock.Mono) {
	c.set(cachedTopic{topic: t, gone: true}, now)
}

func (c *topicCache) set(t cachedTopic, now clock.Mono) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if old := c.byName[t.topic.Name]; old.topic.ID > t.topic.ID || (old.topic.ID == t.topic.ID && old.gone) {
		return
	}
	if len(c.byName) > 10_000 {
		clear(c.byName)
	}
	t.until = now.Add(topicCacheTTL)
	c.byName[t.topic.Name] = t
}

// KnownTopic returns a topic by id, for its name. It is zero if this node does not remember the
// topic.
func (g *Gateway) KnownTopic(id base.TopicID) catalogue.Topic { return g.topics.byID(id) }

// Topic returns the present topic of a name. It fails with NotFound if there is none.
func (g *Gateway) Topic(ctx context.Context, name string) (catalogue.Topic, error) {
	known, cached := g.topics.get(name, g.store.Clock().Mono())
	if cached && plant.On(plant.TopicsFromMemory) {
		return known, nil
	}
	t, ok, err := router.Record(ctx, g.router, &catalogue.TopicTable, catalogue.TopicKey(name))
	if err != nil {
		return t, err
	}
	if cached && known.ID != t.ID { // the cache is older than the answer
		g.forget(known)
	}
	if !ok {
		return t, catalogue.UnknownTopic(name)
	}
	g.topics.put(t, g.store.Clock().Mono())
	if t.Known == catalogue.LimitsOutdated { // the node that changed them may have died
		behind := t
		go func() {
			ctx, cancel := g.router.Bound(context.WithoutCancel(ctx))
			defer cancel()
			_ = g.spreadLimits(ctx, &behind) // else whoever reads the record next does it
		}()
	}
	return t, nil
}

// topic returns a topic by name from the cache. It may be deleted: then its ranges say so, and
// renew finds the present one.
func (g *Gateway) topic(ctx context.Context, name string) (catalogue.Topic, error) {
	if t, ok := g.topics.get(name, g.store.Clock().Mono()); ok {
		return t, nil
	}
	return g.Topic(ctx, name)
}

// forget drops a deleted topic and its ranges from the caches.
func (g *Gateway) forget(t catalogue.Topic) {
	g.topics.drop(t, g.store.Clock().Mono())
	g.router.Forget(keys.PartitionSpan(t.ID, 0, base.Partition(t.Partitions)))
}

// renew is for a request to topic t that failed. If t was deleted, renew returns the present topic
// of the same name, or UnknownTopic if there is none. If t still exists, it returns why.
func (g *Gateway) renew(ctx context.Context, t *catalogue.Topic, cause error) (catalogue.Topic, error) {
	if !perhapsGone(cause) {
		return *t, cause
	}
	now, err := g.Topic(ctx, t.Name)
	if plant.On(plant.TopicsUncorrected) && err == nil && now.ID != t.ID {
		return now, catalogue.UnknownTopic(t.Name)
	}
	switch {
	case fault.KindOf(err) == fault.NotFound:
		g.forget(*t)
		return now, catalogue.UnknownTopic(t.Name)
	case err != nil && fault.KindOf(cause) == fault.NotFound: // t is gone, but is there another?
		return *t, err
	case err != nil || now.ID <= t.ID:
		return *t, cause
	}
	g.forget(*t)
	return now, nil
}

// perhapsGone says that a request had no effect, perhaps because its topic was deleted.
func perhapsGone(err error) bool {
	switch fault.KindOf(err) {
	case fault.NotFound, fault.RangeNotFound, fault.WrongRange, fault.Deadline:
		return true
	}
	return false
}

// topicGone returns err, or NotFound if the reason for err is that the topic was deleted.
func (g *Gateway) topicGone(ctx context.Context, t *catalogue.Topic, err error) error {
	now, err := g.renew(ctx, t, err)
	if err != nil {
		return err
	}
	return fault.New(fault.NotFound, "topic %q was deleted; the one that bears its name now is another", now.Name).
		WithRemedy("subscribe again, as a group of the new one")
}

// Topics returns all topics, by name.
func (g *Gateway) Topics(ctx context.Context) ([]catalogue.Topic, error) {
	return router.Records(ctx, g.router, &catalogue.TopicTable, catalogue.TopicsSpan(), false)
}

// CreateTopic makes a topic. The reply says whether it is new, and names work that is still
// pending.
func (g *Gateway) CreateTopic(ctx context.Context, req wire.CreateTopic) (*wire.PlacementReply, error) {
	if plant.On(plant.TopicsFromMemory) && req.IfNotExists {
		if t, err := g.topic(ctx, req.Name); err == nil {
			return &wire.PlacementReply{Topic: &t}, nil
		}
	}
	reply, err := g.router.CallPlacement(ctx, &wire.PlacementRequest{CreateTopic: &req})
	if err == nil && reply.Pending == "" {
		if err := g.spreadLimits(ctx, reply.Topic); err != nil { // the first publish does it
			reply.Pending = "its ranges do not know its limits yet"
		}
	}
	return reply, err
}

// AlterTopic changes the policy of a topic. Replicas follow later.
func (g *Gateway) AlterTopic(ctx context.Context, req wire.AlterTopic) (catalogue.Topic, error) {
	reply, err := g.router.CallPlacement(ctx, &wire.PlacementRequest{AlterTopic: &req})
	if err != nil {
		return catalogue.Topic{}, err
	}
	err = g.spreadLimits(ctx, reply.Topic)
	return *reply.Topic, fault.Partial(err,
		"the topic was changed, but some of its ranges do not have the new limits yet",
		"see `almanac cluster status`: the ranges get the limits when they are available again")
}

// spreadLimits tells the ranges of a topic its limits, if some may not know them yet. Nobody
// publishes to a new topic before that is done. If limits were changed, publishes go on meanwhile.
func (g *Gateway) spreadLimits(ctx context.Context, t *catalogue.Topic) error {
	if t.Known == catalogue.LimitsKnown {
		return nil
	}
	if err := g.protectFromRetention(ctx, t); err != nil {
		return err
	}
	err := g.router.ProposeEach(ctx, t.Span(), command.Header{Kind: command.KindSetPolicy}, true,
		func(part base.Span) any { return &command.SetPolicy{Span: part, Policy: t.Enforced()} })
	if err != nil {
		return err
	}
	reply, err := g.router.CallPlacement(ctx, &wire.PlacementRequest{TopicReady: t})
	if err != nil {
		return err
	}
	*t = *reply.Topic
	g.topics.put(*t, g.store.Clock().Mono())
	return nil
}

// DeleteTopic destroys a topic and its ranges.
func (g *Gateway) DeleteTopic(ctx context.Context, name string) error {
	reply, err := g.router.CallPlacement(ctx, &wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: name}})
	if err != nil {
		return err
	}
	g.forget(*reply.Topic)
	return nil
}

// byRange sorts partitions of a topic by the ranges that hold them.
func (g *Gateway) byRange(ctx context.Context, t *catalogue.Topic) ([][]base.Partition, error) {
	ctx, cancel := g.router.Bound(ctx)
	defer cancel()
	var list [][]base.Partition
	var last base.Span // of the range before
	for p := base.Partition(0); p < base.Partition(t.Partitions); p++ {
		key := keys.Partition(base.PartitionID{Topic: t.ID, Partition: p})
		if n := len(list); n > 0 && last.ContainsKey(key) {
			list[n-1] = append(list[n-1], p)
			continue
		}
		rt, err := g.router.Lookup(ctx, key)
		if err != nil {
			return nil, err
		}
		last, list = rt.Desc.Span, append(list, []base.Partition{p})
	}
	return list, nil
}
