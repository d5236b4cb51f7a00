package events

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// topicCache caches topics by name for topicCacheTTL. This is safe because a topic's partitions
// never change. If a cached topic has been deleted, requests to its ranges fail, and Gateway.renew
// looks the name up again.
//
// Lookup responses may arrive out of order. Topic IDs only increase, so the cache keeps the topic
// with the highest ID for each name.
type topicCache struct {
	mu     sync.Mutex
	byName map[string]cachedTopic
}

type cachedTopic struct {
	topic  catalogue.Topic
	gone   bool // the topic was deleted, so a delayed lookup must not cache it again
	until  clock.Mono
	groups map[string]base.GroupID // see ackedGroup
}

const topicCacheTTL = 10 * time.Second

func (c *topicCache) get(name string, now clock.Mono) (catalogue.Topic, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	t, ok := c.byName[name]
	return t.topic, ok && !t.gone && now < t.until
}

// byID returns the cached topic with the given ID, or the zero Topic.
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

// group returns the cached ID of one of t's groups, or 0.
func (c *topicCache) group(t *catalogue.Topic, name string) base.GroupID {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cached := c.byName[t.Name]; cached.topic.ID == t.ID {
		return cached.groups[name]
	}
	return 0
}

// putGroup caches the ID of one of t's groups for as long as t is cached. The ID 0 means unknown.
func (c *topicCache) putGroup(t *catalogue.Topic, name string, id base.GroupID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cached, ok := c.byName[t.Name]; ok && cached.topic.ID == t.ID {
		cached.groups[name] = id
	}
}

// put adds a topic to the cache.
func (c *topicCache) put(t catalogue.Topic, now clock.Mono) { c.set(cachedTopic{topic: t}, now) }

// drop replaces a deleted topic with a tombstone.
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
	t.groups = make(map[string]base.GroupID)
	c.byName[t.topic.Name] = t
}

// KnownTopic returns the cached topic with the given ID, so that the caller can get its name. It
// returns the zero Topic if the topic is not in this node's cache.
func (g *Gateway) KnownTopic(id base.TopicID) catalogue.Topic { return g.topics.byID(id) }

// Topic reads the named topic from the catalogue. It fails with fault.NotFound if there is none.
func (g *Gateway) Topic(ctx context.Context, name string) (catalogue.Topic, error) {
	known, cached := g.topics.get(name, g.store.Clock().Mono())
	t, ok, err := router.Record(ctx, g.router, &catalogue.TopicTable, catalogue.TopicKey(name))
	if err != nil {
		return t, err
	}
	if cached && known.ID != t.ID { // the cached topic has been deleted
		g.forget(known)
	}
	if !ok {
		return t, catalogue.UnknownTopic(name)
	}
	g.topics.put(t, g.store.Clock().Mono())
	// Send the topic's limits to its ranges again. The node that changed the limits may have
	// crashed before it could send them.
	if t.Known == catalogue.LimitsOutdated {
		behind := t
		go func() {
			ctx, cancel := g.router.WithTimeout(context.WithoutCancel(ctx))
			defer cancel()
			_ = g.spreadLimits(ctx, &behind) // on failure, the next lookup of the topic retries
		}()
	}
	return t, nil
}

// CachedTopic returns the named topic, from the cache if possible. The cache can return a
// topic that has been deleted. Requests for that topic then fail, and the caller should look the
// name up again with Gateway.renew.
func (g *Gateway) CachedTopic(ctx context.Context, name string) (catalogue.Topic, error) {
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

// renew checks whether a request failed because its topic t was deleted. The request's error is
// passed as `cause`. There are three possible results:
//   - If t was deleted and recreated under the same name, renew returns the new topic.
//   - If t was deleted and not recreated, it returns the error catalogue.UnknownTopic.
//   - If t still exists, it returns `cause`.
func (g *Gateway) renew(ctx context.Context, t *catalogue.Topic, cause error) (catalogue.Topic, error) {
	if !perhapsGone(cause) {
		return *t, cause
	}
	now, err := g.Topic(ctx, t.Name)
	switch {
	case fault.KindOf(err) == fault.NotFound:
		g.forget(*t)
		return now, catalogue.UnknownTopic(t.Name)
	case err != nil && fault.KindOf(cause) == fault.NotFound: // t was deleted; the lookup of a replacement failed
		return *t, err
	case err != nil || now.ID <= t.ID:
		return *t, cause
	}
	g.forget(*t)
	return now, nil
}

// perhapsGone reports whether a deleted topic could be the cause of err. It is true only for errors
// after which the request has had no effect.
func perhapsGone(err error) bool {
	switch fault.KindOf(err) {
	case fault.NotFound, fault.RangeNotFound, fault.WrongRange, fault.Deadline:
		return true
	}
	return false
}

// TopicGone returns a fault.NotFound error if err was caused by the deletion of topic t. Otherwise
// it returns err.
func (g *Gateway) TopicGone(ctx context.Context, t *catalogue.Topic, err error) error {
	now, err := g.renew(ctx, t, err)
	if err != nil {
		return err
	}
	return fault.New(fault.NotFound, "topic %q was deleted, and a new topic was created with the same name", now.Name).
		WithRemedy("subscribe again to join a group of the new topic")
}

// Topics returns all topics, sorted by name.
func (g *Gateway) Topics(ctx context.Context) ([]catalogue.Topic, error) {
	return router.Records(ctx, g.router, &catalogue.TopicTable, catalogue.TopicsSpan(), false)
}

// TopicsWithGroup returns the topics that have a group with the given name.
func (g *Gateway) TopicsWithGroup(ctx context.Context, name string) ([]catalogue.Topic, error) {
	groups, err := router.Records(ctx, g.router, &catalogue.GroupTable, catalogue.AllGroupsSpan(), false)
	if err != nil {
		return nil, err
	}
	hasGroup := map[base.TopicID]bool{}
	for _, group := range groups {
		if group.Name == name && !group.Deleted {
			hasGroup[group.Topic] = true
		}
	}
	topics, err := g.Topics(ctx)
	return slices.DeleteFunc(topics, func(t catalogue.Topic) bool { return !hasGroup[t.ID] }), err
}

// CreateTopic creates a topic. The reply reports whether the topic is new, and describes any work
// that is still pending.
func (g *Gateway) CreateTopic(ctx context.Context, req wire.CreateTopic) (*wire.PlacementReply, error) {
	reply, err := g.router.CallPlacement(ctx, &wire.PlacementRequest{CreateTopic: &req})
	if err == nil && reply.Pending == "" {
		if err := g.spreadLimits(ctx, reply.Topic); err != nil { // on failure, the first publish sends the limits again
			reply.Pending = "its ranges do not know its limits yet"
		}
	}
	return reply, err
}

// AlterTopic changes the policy of a topic. The placement service adjusts the topic's replicas
// asynchronously.
func (g *Gateway) AlterTopic(ctx context.Context, req wire.AlterTopic) (catalogue.Topic, error) {
	reply, err := g.router.CallPlacement(ctx, &wire.PlacementRequest{AlterTopic: &req})
	if err != nil {
		return catalogue.Topic{}, err
	}
	err = g.spreadLimits(ctx, reply.Topic)
	return *reply.Topic, fault.Partial(err,
		"the topic was changed, but some of its ranges do not have the new limits yet",
		"check `almanac cluster status`; the remaining ranges get the new limits when they are available again")
}

// spreadLimits sends a topic's limits to its ranges, unless the catalogue shows that all of them
// are up to date. A new topic accepts publishes only after all its ranges have received the limits.
// A later change of the limits does not delay publishes.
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

// byRange groups the partitions of a topic by the range that holds them.
func (g *Gateway) byRange(ctx context.Context, t *catalogue.Topic) ([][]base.Partition, error) {
	ctx, cancel := g.router.WithTimeout(ctx)
	defer cancel()
	var list [][]base.Partition
	var last base.Span // span of the previous partition's range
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
