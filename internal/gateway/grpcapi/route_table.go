package grpcapi

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A refresh is expensive for the leader of the system range, whereas a stale route only costs a
// client an extra hop. The time between two refreshes therefore grows with their work.
const (
	refreshDelayPerRange = time.Millisecond
	refreshDelayPerPage  = 100 * time.Millisecond
	// rangesPerRoutePage keeps each request to placement short, because heartbeats wait for it.
	rangesPerRoutePage = 1024
)

// routeOwner is a keyspace or a topic.
type routeOwner struct{ keyspace, topic string }

// everyOwner stands for all keyspaces and topics.
var everyOwner routeOwner

func (o routeOwner) owns(r *almanacv1.Route) bool {
	return o == everyOwner || o == routeOwner{r.Keyspace, r.Topic}
}

// routeTable caches the locations of the ranges that the Routes streams of a node follow, so that
// one refresh serves them all.
type routeTable struct {
	mu        sync.Mutex
	followers map[routeOwner]int // number of streams
	covered   map[routeOwner]int // the followers at the time of the last refresh
	staleAt   time.Time
	err       error // error of the last refresh
	// The nodes are sorted by ID. If a route or a whole slice has not changed, a refresh keeps the
	// same object. Watchers can therefore detect changes by comparing pointers.
	routes []*almanacv1.Route
	nodes  []*almanacv1.Node
}

// follow makes the table include the ranges of some owners, until the result is called.
func (t *routeTable) follow(owners []routeOwner) (stop func()) {
	count := func(n int) {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.followers == nil {
			t.followers = make(map[routeOwner]int)
		}
		for _, o := range owners {
			if t.followers[o] += n; t.followers[o] == 0 {
				delete(t.followers, o)
			} else if t.covered[o]+t.covered[everyOwner] == 0 {
				t.staleAt = time.Time{}
			}
		}
	}
	count(1)
	return func() { count(-1) }
}

// load returns the routes and nodes, after refreshing them if they are stale. The caller must not
// modify the results.
func (t *routeTable) load(ctx context.Context, s *clusterServer) ([]*almanacv1.Route, []*almanacv1.Node, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Now().Before(t.staleAt) {
		return t.routes, t.nodes, t.err
	}
	pages, err := t.refresh(ctx, s)
	if ctx.Err() != nil && err != nil { // that error does not apply to other callers
		return nil, nil, err
	}
	delay := time.Duration(len(t.routes))*refreshDelayPerRange + time.Duration(pages)*refreshDelayPerPage
	t.err, t.covered, t.staleAt = err, maps.Clone(t.followers), time.Now().Add(max(routePollInterval/2, delay))
	return t.routes, t.nodes, err
}

// refresh loads the followed ranges, and returns how many requests to placement that has taken.
func (t *routeTable) refresh(ctx context.Context, s *clusterServer) (pages int, err error) {
	o, err := s.owners(ctx)
	if err != nil {
		return 0, err
	}
	before := make(map[uint64]*almanacv1.Route, len(t.routes))
	for _, r := range t.routes {
		before[r.RangeId] = r
	}
	var routes []*almanacv1.Route
	var v *view
	for todo := t.records(&o); len(todo) > 0; pages++ {
		if v, err = s.viewOf(ctx, o, todo[0], rangesPerRoutePage); err != nil {
			return pages, err
		}
		for i := range v.ranges {
			r := v.route(&v.ranges[i])
			if old := before[r.RangeId]; proto.Equal(old, r) {
				r = old
			}
			routes = append(routes, r)
		}
		if todo[0].Start = catalogue.RangesAfter(v.next).Start; len(v.next) == 0 {
			todo = todo[1:]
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
	return pages, nil
}

// records returns the spans of the catalogue that hold the followed ranges. If there are
// none, it returns that of the system range, so that a refresh still learns of the nodes.
func (t *routeTable) records(o *owners) []base.Span {
	if t.followers[everyOwner] > 0 {
		return []base.Span{catalogue.RangesSpan()}
	}
	var list []base.Span
	for _, id := range slices.Sorted(maps.Keys(o.keyspaces)) {
		if t.followers[routeOwner{keyspace: o.keyspaces[id].Name}] > 0 {
			list = append(list, catalogue.RangesOf(keys.KeyspaceSpan(id)))
		}
	}
	for _, id := range slices.Sorted(maps.Keys(o.topics)) {
		if topic := o.topics[id]; t.followers[routeOwner{topic: topic.Name}] > 0 {
			list = append(list, catalogue.RangesOf(topic.Span()))
		}
	}
	if len(list) == 0 {
		return []base.Span{catalogue.RangesOf(keys.KeyspaceSpan(base.SystemKeyspace))}
	}
	return list
}

func (v *view) route(d *base.RangeDescriptor) *almanacv1.Route {
	info := v.info(d)
	r := &almanacv1.Route{
		RangeId: info.RangeId, Keyspace: info.Keyspace, Topic: info.Topic, Start: info.Start, End: info.End,
		SpanEpoch: info.SpanEpoch, ConfigEpoch: info.ConfigEpoch, Leader: info.Leader, Replicas: info.Replicas,
		Partitions: v.topics[d.Topic].Partitions,
	}
	for _, m := range d.Replicas {
		if m.Role.Newest() {
			r.Readers = append(r.Readers, uint64(m.Node))
		}
	}
	return r
}
