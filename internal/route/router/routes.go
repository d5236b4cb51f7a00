package router

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Route is a cached range descriptor, together with the last known leader of the range.
type Route struct {
	Desc   base.RangeDescriptor
	Leader base.NodeID // 0 if unknown
}

// routeCache caches routes by span. An entry may be stale. A replica that receives a misrouted
// request returns newer routing information, which corrects the cache (R5).
type routeCache struct {
	mu     sync.RWMutex
	routes []*Route // sorted by start key; the spans do not overlap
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

// put caches the descriptor d, whose range contains key. `leader` is the range's probable leader,
// or 0 if unknown.
//
// The cache can already have a newer descriptor that overlaps d, for example after a split. If the
// newer descriptor contains key, put ignores d. Otherwise put removes the overlap from d's span,
// and keeps the part that contains key.
func (c *routeCache) put(d base.RangeDescriptor, leader base.NodeID, key []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.routes {
		switch own := r.Desc.Span; {
		case !own.Overlaps(d.Span) || !newer(&r.Desc, &d):
			// This route takes nothing away from d.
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

// newer reports whether descriptor `a` is more recent than descriptor `b`, which overlaps it. It
// compares their span epochs, which are version numbers for the range boundaries. This works even
// for two different ranges: when a key moves to another range, that range always has a higher span
// epoch.
func newer(a, b *base.RangeDescriptor) bool {
	if a.SpanEpoch != b.SpanEpoch {
		return a.SpanEpoch > b.SpanEpoch
	}
	// Configuration epochs are comparable only within one range.
	return a.Range == b.Range && a.ConfigEpoch > b.ConfigEpoch
}

// setLeader updates the cached leader of a range.
func (c *routeCache) setLeader(id base.RangeID, leader base.NodeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, r := range c.routes {
		if r.Desc.Range == id && r.Leader != leader {
			c.routes[i] = &Route{r.Desc, leader}
		}
	}
}

// after returns the node that follows the given node in the range's replica list, wrapping around
// at the end. The first replica follows a node that is not in the list, such as a former leader.
func (r *Route) after(node base.NodeID) base.NodeID {
	list := r.Desc.Replicas
	if len(list) == 0 {
		return node
	}
	i := slices.IndexFunc(list, func(d base.ReplicaDescriptor) bool { return d.Node == node })
	return list[(i+1)%len(list)].Node
}

// firstChoice returns the cached leader, or else the node of the first replica.
func (r *Route) firstChoice() base.NodeID {
	if r.Leader != 0 || len(r.Desc.Replicas) == 0 {
		return r.Leader
	}
	return r.Desc.Replicas[0].Node
}

// markUnresponsive records that a node did not respond, and so may be hung. If that node was the
// first choice for the range's requests, the next replica becomes the first choice. That replica
// can redirect the requests to the leader.
func (c *routeCache) markUnresponsive(id base.RangeID, node base.NodeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for n, r := range c.routes {
		if r.Desc.Range == id && r.firstChoice() == node {
			c.routes[n] = &Route{r.Desc, r.after(node)}
		}
	}
}

// drop removes the route rt from the cache. If a route with newer boundaries has already replaced
// rt, the cache keeps that route.
func (c *routeCache) drop(rt *Route) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.routes = slices.DeleteFunc(c.routes, func(r *Route) bool {
		return r.Desc.Range == rt.Desc.Range && r.Desc.SpanEpoch <= rt.Desc.SpanEpoch
	})
}

// dropSpan removes the routes of all ranges that lie within a span.
func (c *routeCache) dropSpan(s base.Span) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.routes = slices.DeleteFunc(c.routes, func(r *Route) bool { return s.Contains(r.Desc.Span) })
}

// CachedRoute returns the cached route of the range that holds key. It never contacts another node.
func (r *Router) CachedRoute(key []byte) (*Route, bool) {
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

// Lookup returns the route of the range that holds key, from the cache or else from the catalogue.
// ctx must have a deadline; see WithTimeout.
func (r *Router) Lookup(ctx context.Context, key []byte) (*Route, error) {
	if rt, ok := r.CachedRoute(key); ok {
		return rt, nil
	}
	q := &Request{Span: base.PointSpan(key), Task: Attempt(func(q *Request) { q.HandleResponse(nil) })}
	q.lookupOnly = true
	if err := r.Do(ctx, q); err != nil {
		return nil, err // a late response may still be writing q.route
	}
	return q.route, nil
}

// Remember adds a range descriptor to the route cache.
func (r *Router) Remember(d base.RangeDescriptor) { r.routes.put(d, 0, d.Span.Start) }

// rememberLocal caches the route to the local replica that holds key, unless a route is cached. A
// local read then needs no lookup in the catalogue, which would fail without a quorum.
func (r *Router) rememberLocal(key []byte) {
	if _, ok := r.CachedRoute(key); ok {
		return
	}
	if v := r.store.ReplicaOf(key); v != nil {
		r.Remember(*v.Descriptor)
	}
}

// Forget drops the cached route of every range that lies within the span s.
func (r *Router) Forget(s base.Span) { r.routes.dropSpan(s) }

// lookupOptions makes a catalogue lookup return up to 16 consecutive ranges. A request that spans
// several adjacent ranges then needs only one lookup.
var lookupOptions = mvcc.RangeOptions{Limit: 16}

// loadRoutes reads the descriptor of the range that contains key from the catalogue, and caches it.
// It calls done once, before the timeout expires.
func (r *Router) loadRoutes(ctx context.Context, timeout time.Duration, key []byte, done func(error)) {
	read := newReadTask(wire.ReadRequest{
		Newest: true, Reads: []wire.Read{{Span: catalogue.RangesAfter(key), Options: lookupOptions}},
	})
	read.done = func(reply wire.ReadReply, err error) {
		if err == nil {
			err = r.cacheDescriptors(key, reply.Results[0].KVs)
		}
		done(err)
	}
	begun := r.Begin(ctx, timeout, &read.Request)
	invariant.Check(begun,
		"a read of the system range must start at once, because the route to that range is always known")
}

// lookUp finds the range that contains key by reading the catalogue, and then continues the
// request.
func (q *Request) lookUp(key []byte) {
	q.state.Store(waiting)
	left := q.currentDeadline().Sub(q.router.store.Clock().Mono())
	q.router.loadRoutes(spans.Detach(q.ctx), left, key, func(err error) {
		q.step(func() { q.lookedUp(err) })
	})
}

// reloadDesertedRoute reloads the request's route in the background, at most once, if none of its
// nodes is left to redirect the request. The route stays cached meanwhile, so that a range that is
// merely down still fails with its own error.
func (q *Request) reloadDesertedRoute() {
	r := q.router
	if q.reloaded || !r.deserted(q.route) {
		return
	}
	q.reloaded = true
	r.loadRoutes(context.Background(), r.opts.Timeout, q.route.Desc.Span.Start, func(error) {})
}

// deserted reports whether all nodes of a route are silent or have been removed.
func (r *Router) deserted(rt *Route) bool {
	if rt.Desc.Range == base.SystemRange { // heartbeats keep its route current
		return false
	}
	return !slices.ContainsFunc(rt.Desc.Replicas, func(d base.ReplicaDescriptor) bool {
		return r.store.IsMember(d.Node) && !r.store.Silent(d.Node)
	})
}

// lookedUp continues the request after a catalogue lookup.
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

// cacheDescriptors adds the result of a catalogue lookup for key to the route cache. The result is
// a list of range descriptors, and normally the first range contains key. If no range contains key,
// cacheDescriptors returns an error that explains why.
func (r *Router) cacheDescriptors(key []byte, kvs []mvcc.KeyValue) error {
	holds := false
	for i := range kvs {
		d, err := catalogue.RangeTable.Decode(kvs[i].Value)
		if err != nil {
			return err
		}
		at := d.Span.Start
		if d.Span.ContainsKey(key) {
			at = key
			holds = true
		}
		r.routes.put(d, 0, at)
	}
	if holds {
		return nil
	}
	if p, err := keys.DecodePartition(key); err == nil {
		return fault.New(fault.NotFound, "topic %d was deleted: no range holds its partition %d", p.Topic, p.Partition).
			WithRemedy("check whether the topic has been recreated: almanac topic list")
	}
	ks, _, err := keys.DecodeUser(key)
	inDeletableKeyspace := err == nil && ks > base.DefaultKeyspace
	if inDeletableKeyspace {
		return fault.New(fault.NotFound, "keyspace %d was just deleted: no range holds its keys", ks).
			WithRemedy("retry if a keyspace with the same name has been created since: almanac keyspace list")
	}
	// Every key of the system keyspace and of the default keyspace belongs to a range. If no range
	// was found, the cluster's first leader has not written the catalogue yet.
	return noCatalogue()
}

func noCatalogue() *fault.Error {
	return fault.New(fault.Unavailable,
		"the cluster is still initializing: its catalogue of ranges has not been written yet").
		OnRange(base.SystemRange).WithRemedy("retry shortly")
}

// pickLeader chooses the node for one attempt of a request. It prefers the leader that the local
// replica knows, and then the cached leader. If no leader is known, it tries the replicas in turn.
// The known leader could be wrong, so two out of three retries also try the replicas in turn.
func (r *Router) pickLeader(rt *Route, attempt int) base.NodeID {
	if attempt == 0 || attempt%3 == 1 {
		if v := r.store.Replica(rt.Desc.Range); v != nil && v.Leader != 0 && r.store.Blocked(rt.Desc.Range) == nil {
			return v.Leader
		}
		if rt.Leader != 0 {
			return rt.Leader
		}
	}
	if len(rt.Desc.Replicas) == 0 {
		return r.store.Node()
	}
	// Every third attempt goes to the presumed leader. Leave those attempts out of the count, so
	// that the other attempts visit the replicas round-robin.
	round := attempt - (attempt+1)/3
	return rt.Desc.Replicas[round%len(rt.Desc.Replicas)].Node
}

// Leader returns the presumed leader of a range.
func (r *Router) Leader(rt *Route) base.NodeID { return r.pickLeader(rt, 0) }

// learn corrects the route cache with the descriptors and the leader hint that an error carries
// (R5).
func (q *Request) learn(err error) {
	f := fault.As(err)
	cache := &q.router.routes
	for _, d := range f.Routes {
		key := d.Span.Start
		if d.Span.ContainsKey(q.Span.Start) {
			key = q.Span.Start
		}
		cache.put(d, f.Leader, key)
	}
	switch f.Kind {
	case fault.NotLeader:
		q.named = f.Leader
		cache.setLeader(q.route.Desc.Range, f.Leader)
	case fault.RangeNotFound, fault.WrongRange:
		cache.drop(q.route)
	}
}
