package router

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Route is a range as the gateway last knew it, with its leader at that time.
type Route struct {
	Desc   base.RangeDescriptor
	Leader base.NodeID // 0: unknown
}

// routeCache keeps routes by span. They may be old; the replica that a request asks corrects
// them (R5).
type routeCache struct {
	mu     sync.RWMutex
	routes []*Route // by start of span; spans do not overlap
}

func (c *routeCache) search(key []byte) (int, bool) {
	i, found := slices.BinarySearchFunc(c.routes, key, func(r *Route, k []byte) int {
		return bytes.Compare(r.Desc.Span.Start, k)
	})
	if found {
		return i, true
	}
	return i - 1, i > 0 && c.routes[i-1].Desc.Span.ContainsKey(key)
}

// get returns the route of the range that holds key.
func (c *routeCache) get(key []byte) (*Route, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	i, ok := c.search(key)
	if !ok {
		return nil, false
	}
	return c.routes[i], true
}

// put remembers a range that holds key, and the node that probably leads it; 0: unknown. If a newer
// range owns a part of its span, put leaves that out: the descriptor is from before a split or a
// merge.
func (c *routeCache) put(d base.RangeDescriptor, leader base.NodeID, key []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.routes {
		switch own := r.Desc.Span; {
		case !own.Overlaps(d.Span) || !newer(&r.Desc, &d):
		case own.ContainsKey(key):
			return
		case bytes.Compare(own.Start, key) > 0:
			d.Span.End = own.Start
		default:
			d.Span.Start = own.End
		}
	}
	c.routes = slices.DeleteFunc(c.routes, func(r *Route) bool {
		if r.Desc.Range == d.Range {
			leader = cmp.Or(leader, r.Leader)
		}
		return r.Desc.Span.Overlaps(d.Span)
	})
	i, _ := slices.BinarySearchFunc(c.routes, d.Span.Start, func(r *Route, k []byte) int {
		return bytes.Compare(r.Desc.Span.Start, k)
	})
	c.routes = slices.Insert(c.routes, i, &Route{Desc: d, Leader: leader})
}

// newer says whether a is later than b, which shares keys with it: successive owners of a key have
// rising span epochs.
func newer(a, b *base.RangeDescriptor) bool {
	return a.SpanEpoch > b.SpanEpoch ||
		a.SpanEpoch == b.SpanEpoch && a.Range == b.Range && a.ConfigEpoch > b.ConfigEpoch
}

// setLeader remembers the leader of a range.
func (c *routeCache) setLeader(id base.RangeID, leader base.NodeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, r := range c.routes {
		if r.Desc.Range == id && r.Leader != leader {
			c.routes[i] = &Route{r.Desc, leader}
		}
	}
}

// after returns the node of the replica that is listed after a node's.
func (r *Route) after(node base.NodeID) base.NodeID {
	list := r.Desc.Replicas
	if i := slices.IndexFunc(list, func(d base.ReplicaDescriptor) bool { return d.Node == node }); i >= 0 {
		return list[(i+1)%len(list)].Node
	}
	return node
}

// markUnresponsive notes that a node did not answer. If requests asked it first, they ask the next
// replica first from now on: the node may be frozen, and the others know the leader.
func (c *routeCache) markUnresponsive(id base.RangeID, node base.NodeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for n, r := range c.routes {
		list := r.Desc.Replicas
		i := slices.IndexFunc(list, func(d base.ReplicaDescriptor) bool { return d.Node == node })
		if r.Desc.Range == id && i >= 0 && (r.Leader == node || r.Leader == 0 && i == 0) {
			c.routes[n] = &Route{r.Desc, list[(i+1)%len(list)].Node}
		}
	}
}

// drop forgets a range, unless the cache has heard of a later span of it.
func (c *routeCache) drop(rt *Route) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.routes = slices.DeleteFunc(c.routes, func(r *Route) bool {
		return r.Desc.Range == rt.Desc.Range && r.Desc.SpanEpoch <= rt.Desc.SpanEpoch
	})
}

// dropSpan forgets the ranges that lie in a span.
func (c *routeCache) dropSpan(s base.Span) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.routes = slices.DeleteFunc(c.routes, func(r *Route) bool { return s.Contains(r.Desc.Span) })
}

// Known returns the range that holds key as this node last knew it.
func (r *Router) Known(key []byte) (*Route, bool) {
	rt, ok := r.routes.get(key)
	if ok && rt.Desc.Range != base.SystemRange {
		return rt, true
	}
	if d := r.opts.System(); d.Span.ContainsKey(key) && (!ok || d.ConfigEpoch > rt.Desc.ConfigEpoch) {
		r.Remember(d)
		return r.routes.get(key)
	}
	return rt, ok
}

// Lookup returns the range that holds key, from the cache or the catalogue. Its context is one of
// Bound.
func (r *Router) Lookup(ctx context.Context, key []byte) (*Route, error) {
	if rt, ok := r.Known(key); ok {
		return rt, nil
	}
	q := &Request{Span: base.PointSpan(key), Task: Attempt(func(q *Request) { q.HandleResponse(nil) })}
	err := r.Do(ctx, q)
	return q.route, err
}

// Remember corrects the cache with a range's descriptor.
func (r *Router) Remember(d base.RangeDescriptor) { r.routes.put(d, 0, d.Span.Start) }

// Forget drops the ranges that lie in a span from the cache.
func (r *Router) Forget(s base.Span) { r.routes.dropSpan(s) }

// lookupOptions is how many ranges a look at the catalogue reads: a request for several of them needs one
// look.
var lookupOptions = mvcc.RangeOptions{Limit: 16}

// lookUp reads the range that holds key from the catalogue, and goes on with the try.
func (q *Request) lookUp(key []byte) {
	q.state.Store(waiting)
	read := newReadTask(wire.ReadRequest{
		Newest: true, Reads: []wire.Read{{Span: catalogue.RangesAfter(key), Options: lookupOptions}},
	})
	read.done = func(reply wire.ReadReply, err error) {
		q.step(func() {
			if err == nil {
				err = q.router.cacheDescriptors(key, reply.Results[0].KVs)
			}
			q.lookedUp(err)
		})
	}
	left := q.deadline.Sub(q.router.store.Clock().Mono())
	begun := q.router.Begin(context.Background(), left, &read.Request)
	invariant.Check(begun, "the system range's route is always known")
}

// lookedUp goes on once the catalogue has answered.
func (q *Request) lookedUp(err error) {
	q.state.Store(running)
	switch {
	case err == nil:
		q.fresh = true
		q.startAttempt()
	case safeToRetry(err):
		q.retry(err)
	default:
		q.finish(err)
	}
}

// cacheDescriptors remembers the ranges of some records. The first one holds key, or found says why none does.
func (r *Router) cacheDescriptors(key []byte, kvs []mvcc.KeyValue) error {
	holds := false
	for i := range kvs {
		d, err := catalogue.RangeTable.Decode(kvs[i].Value)
		if err != nil {
			return err
		}
		at := d.Span.Start
		if d.Span.ContainsKey(key) {
			at, holds = key, true
		}
		r.routes.put(d, 0, at)
	}
	if holds {
		return nil
	}
	if p, err := keys.DecodePartition(key); err == nil {
		return fault.New(fault.NotFound, "topic %d was deleted: no range holds its partition %d", p.Topic, p.Partition).
			WithRemedy("look whether a topic of its name exists now: almanac topic list")
	}
	if ks, _, err := keys.DecodeUser(key); err == nil && ks > base.DefaultKeyspace {
		return fault.New(fault.NotFound, "the keyspace was deleted a moment ago").
			WithRemedy("try again if another one has its name now: almanac keyspace list")
	}
	// The other keyspaces are covered whole, once the first leader has written the catalogue.
	return noCatalogue()
}

func noCatalogue() *fault.Error {
	return fault.New(fault.Unavailable, "the cluster is being formed: its catalogue of ranges is not written yet").
		OnRange(base.SystemRange).WithRemedy("try again in a moment")
}

// pickLeader returns the node that an attempt asks: the leader that the local replica knows, else
// the one that the cache knows, else a replica, another one with each attempt.
func (r *Router) pickLeader(rt *Route, attempt int) base.NodeID {
	if attempt == 0 || attempt%3 == 1 {
		if v := r.store.Replica(rt.Desc.Range); v != nil && v.Leader != 0 {
			return v.Leader
		}
		if rt.Leader != 0 {
			return rt.Leader
		}
	}
	if len(rt.Desc.Replicas) == 0 {
		return r.store.Node()
	}
	// Every third attempt follows a hint; the others ask all replicas in turn.
	round := attempt - (attempt+1)/3
	return rt.Desc.Replicas[round%len(rt.Desc.Replicas)].Node
}

// Leader returns the node that orders a range, as far as this node knows.
func (r *Router) Leader(rt *Route) base.NodeID { return r.pickLeader(rt, 0) }

// learn corrects the cache with what the node that was asked knows (R5).
func (q *Request) learn(err error) {
	f, cache := fault.As(err), &q.router.routes
	for _, d := range f.Routes {
		key := d.Span.Start
		if d.Span.ContainsKey(q.Span.Start) {
			key = q.Span.Start
		}
		cache.put(d, f.Leader, key)
	}
	switch f.Kind {
	case fault.NotLeader:
		cache.setLeader(q.route.Desc.Range, f.Leader)
	case fault.RangeNotFound, fault.WrongRange:
		cache.drop(q.route)
	}
}
