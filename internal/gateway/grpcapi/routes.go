package grpcapi

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const (
	// routePollInterval is how often a Routes stream checks for changed routes.
	routePollInterval = time.Second
	// refreshDelayPerRange slows down refreshes of the route table in large clusters. The time
	// between two refreshes is at least this delay times the number of ranges.
	//
	// A refresh is expensive, because the leader of the system range sends about 120 bytes per
	// range to the node. A stale route is cheap, because it only costs the client an extra hop.
	refreshDelayPerRange = time.Millisecond
	// maxRoutesPerResponse limits the number of routes in one response. maxRouteKeyBytes limits,
	// approximately, the total size of the start and end keys of those routes.
	maxRoutesPerResponse = 1000
	maxRouteKeyBytes     = 1 << 20
)

// routeTable caches the locations of all ranges. All Routes streams of a node share it, so that one
// refresh serves them all.
type routeTable struct {
	mu       sync.Mutex
	loadedAt time.Time
	err      error // error of the last refresh
	// The routes are sorted by key, and the nodes by ID. If a route or a whole slice has not
	// changed, a refresh keeps the same object. Watchers can therefore detect changes by comparing
	// pointers.
	routes []*almanacv1.Route
	nodes  []*almanacv1.Node
}

// load returns the routes and nodes, after refreshing them if they are stale. The caller must not
// modify the results.
func (t *routeTable) load(ctx context.Context, s *clusterServer) ([]*almanacv1.Route, []*almanacv1.Node, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Since(t.loadedAt) < max(routePollInterval/2, time.Duration(len(t.routes))*refreshDelayPerRange) {
		return t.routes, t.nodes, t.err
	}
	v, err := s.view(ctx, catalogue.RangesSpan(), 0)
	// Cache the result, even if it is an error. Do not cache it if ctx was cancelled, because that
	// error does not apply to other callers.
	if t.err = err; ctx.Err() == nil {
		t.loadedAt = time.Now()
	}
	if err != nil {
		return nil, nil, err
	}
	before := make(map[uint64]*almanacv1.Route, len(t.routes))
	for _, r := range t.routes {
		before[r.RangeId] = r
	}
	routes := make([]*almanacv1.Route, len(v.ranges))
	for i := range v.ranges {
		info := v.info(&v.ranges[i])
		routes[i] = &almanacv1.Route{
			RangeId: info.RangeId, Keyspace: info.Keyspace, Topic: info.Topic, Start: info.Start, End: info.End,
			SpanEpoch: info.SpanEpoch, ConfigEpoch: info.ConfigEpoch, Leader: info.Leader, Replicas: info.Replicas,
			Partitions: v.topics[v.ranges[i].Topic].Partitions,
		}
		for _, r := range v.ranges[i].Replicas {
			if r.Role.Newest() {
				routes[i].Readers = append(routes[i].Readers, uint64(r.Node))
			}
		}
		if old := before[info.RangeId]; old != nil && proto.Equal(old, routes[i]) {
			routes[i] = old
		}
	}
	nodes := make([]*almanacv1.Node, len(v.reports))
	for i := range v.reports {
		n := &v.reports[i].Node
		nodes[i] = &almanacv1.Node{NodeId: uint64(n.Node), Address: n.Address}
	}
	if !slices.Equal(routes, t.routes) {
		t.routes = routes
	}
	same := func(a, b *almanacv1.Node) bool { return a.NodeId == b.NodeId && a.Address == b.Address }
	if !slices.EqualFunc(nodes, t.nodes, same) {
		t.nodes = nodes
	}
	return t.routes, t.nodes, nil
}

// Routes implements almanacv1.ClusterServer.
func (s *clusterServer) Routes(r *almanacv1.RoutesRequest, stream almanacv1.Cluster_RoutesServer) error {
	if _, err := s.resolve(stream.Context(), r.Keyspace); err != nil {
		return s.status(err)
	}
	watcher := routeWatcher{keyspace: r.Keyspace, known: make(map[uint64]*almanacv1.Route)}
	tick := time.NewTicker(routePollInterval)
	defer tick.Stop()
	for {
		routes, nodes, err := s.table.load(stream.Context(), s)
		if err != nil && watcher.nodes == nil {
			return s.status(err)
		}
		// After the first response, ignore errors from loading the routes. Such an error means that
		// the system range has no leader, and the client can keep using the routes that it already
		// has.
		if err == nil {
			if err := watcher.sendChanges(s.visibleRoutes(stream.Context(), routes), nodes, stream.Send); err != nil {
				return err
			}
		}
		select {
		case <-tick.C:
		case <-stream.Context().Done():
			return s.status(stream.Context().Err())
		case <-s.stopping.Done():
			return s.status(errStopping())
		}
	}
}

// routeWatcher is the state of one client's Routes stream.
type routeWatcher struct {
	keyspace string                      // send only the routes of this keyspace; empty means all routes
	known    map[uint64]*almanacv1.Route // the routes that the client already has, by range ID
	nodes    []*almanacv1.Node
	routes   []*almanacv1.Route // the routing table that sendChanges last processed
}

// sendChanges compares the given routes and nodes with those that the client already has, and sends
// the differences.
func (f *routeWatcher) sendChanges(
	routes []*almanacv1.Route, nodes []*almanacv1.Node, send func(*almanacv1.RoutesResponse) error,
) error {
	first := f.nodes == nil
	m := &almanacv1.RoutesResponse{}
	if !slices.Equal(nodes, f.nodes) {
		m.Nodes, f.nodes = nodes, nodes
	}
	if len(routes) != len(f.routes) || len(routes) > 0 && &routes[0] != &f.routes[0] {
		there, bytes := make(map[uint64]bool, len(routes)), 0
		for _, r := range routes {
			if f.keyspace != "" && r.Keyspace != f.keyspace {
				continue
			}
			there[r.RangeId] = true
			// Different pointers can hold equal routes, so compare the contents too. If the client
			// may access only some keys of a range, each refresh creates a new, trimmed copy of the
			// route.
			if old := f.known[r.RangeId]; old == r || proto.Equal(old, r) {
				continue
			}
			f.known[r.RangeId] = r
			bytes += len(r.Start) + len(r.End)
			if m.Changed = append(m.Changed, r); len(m.Changed) == maxRoutesPerResponse || bytes > maxRouteKeyBytes {
				if err := send(m); err != nil {
					return err
				}
				m, bytes = &almanacv1.RoutesResponse{}, 0
			}
		}
		for id := range f.known {
			if !there[id] {
				delete(f.known, id)
				m.Gone = append(m.Gone, id)
			}
		}
		f.routes = routes
	}
	if m.Complete = true; !first && len(m.Changed)+len(m.Gone)+len(m.Nodes) == 0 {
		return nil
	}
	return send(m)
}
