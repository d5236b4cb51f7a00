package grpcapi

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// routePollInterval is how often a Routes stream checks for changed routes.
	routePollInterval = time.Second
	// maxRouteOwners limits the keyspaces and topics that one stream can name.
	maxRouteOwners = 64
	// maxRoutesPerResponse limits the number of routes in one response. maxRouteKeyBytes limits,
	// approximately, the total size of the start and end keys of those routes.
	maxRoutesPerResponse = 1000
	maxRouteKeyBytes     = 1 << 20
)

// Routes implements almanacv1.ClusterServer.
func (s *clusterServer) Routes(r *almanacv1.RoutesRequest, stream almanacv1.Cluster_RoutesServer) error {
	if _, err := s.resolve(stream.Context(), r.Keyspace); err != nil {
		return s.status(err)
	}
	wanted, err := ownersOf(r)
	if err != nil {
		return s.status(err)
	}
	defer s.table.follow(wanted)()
	watcher := routeWatcher{wanted: wanted, known: make(map[uint64]*almanacv1.Route)}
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

// ownersOf returns the owners of the ranges that a request asks for.
func ownersOf(r *almanacv1.RoutesRequest) ([]routeOwner, error) {
	keyspaces, topics := r.GetOnly().GetKeyspaces(), r.GetOnly().GetTopics()
	switch n := len(keyspaces) + len(topics); {
	case r.Keyspace != "" && r.Only != nil:
		return nil, fault.New(fault.Invalid, "the fields keyspace and only cannot be combined")
	case r.Keyspace != "":
		return []routeOwner{{keyspace: r.Keyspace}}, nil
	case r.Only == nil:
		return []routeOwner{everyOwner}, nil
	case n > maxRouteOwners:
		return nil, fault.New(fault.Invalid, "the request names %d keyspaces and topics, but the limit is %d",
			n, maxRouteOwners).WithRemedy("omit the field only, to get all routes")
	}
	var list []routeOwner
	for _, name := range keyspaces {
		list = append(list, routeOwner{keyspace: cmp.Or(name, "default")})
	}
	for _, name := range topics {
		if name != "" {
			list = append(list, routeOwner{topic: name})
		}
	}
	return list, nil
}

// routeWatcher is the state of one client's Routes stream.
type routeWatcher struct {
	wanted []routeOwner
	known  map[uint64]*almanacv1.Route // the routes that the client already has, by range ID
	nodes  []*almanacv1.Node
	routes []*almanacv1.Route // the routing table that sendChanges last processed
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
			if !slices.ContainsFunc(f.wanted, func(o routeOwner) bool { return o.owns(r) }) {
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
