package transport

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/connectivity"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

const (
	// followDelay is how long the client waits after its first call before it starts to watch the
	// routing table. Short-lived programs therefore never fetch the table.
	followDelay = 200 * time.Millisecond
	// avoidFor is how long calls at most avoid a node that was unresponsive or failed a call.
	avoidFor = 30 * time.Second
	// maxPlaces is the number of keyspaces and topics above which the client follows all routes.
	maxPlaces = 16
)

// routes is the client's cached routing table. The client uses it to send each call to the leader
// of the call's range. Any node accepts any call, so a stale or missing route only costs an extra
// network hop.
type routes struct {
	table atomic.Pointer[table] // nil until the first table has arrived

	mu      sync.Mutex
	used    []place // the keyspaces and topics to follow; at most maxPlaces+1
	restart func()  // ends the current stream, because it lacks a place; may be nil
}

// table is one version of the routing table. It holds the cluster's nodes and the ranges of each
// keyspace and topic. The ranges are sorted by start key.
type table struct {
	ranges map[place][]route
	nodes  map[uint64]*Server // by node ID
	// partial is set if the table covers only the places that are keys of `ranges`.
	partial bool
}

// place identifies a keyspace or a topic by name. The routing keys of a topic are its partition
// numbers (see partitionKey).
type place struct{ keyspace, topic string }

type route struct {
	start, end []byte
	partitions uint32    // the topic's partition count; 0 for a keyspace
	leader     *Server   // nil if it is unknown
	readers    []*Server // the servers that can serve reads without contacting the leader
}

// in returns the ranges of a keyspace or topic, or nil if the client does not know them.
func (r *routes) in(p place) []route {
	if p == (place{}) {
		p.keyspace = "default"
	}
	if t := r.table.Load(); t != nil {
		if list, covered := t.ranges[p]; covered || !t.partial {
			return list
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.used) <= maxPlaces && !slices.Contains(r.used, p) {
		if r.used = append(r.used, p); r.restart != nil {
			time.AfterFunc(followDelay, r.restart)
		}
	}
	return nil
}

// request returns the request for the routes that are in use. If more come into use, `restart` is
// called.
func (r *routes) request(restart func()) *almanacv1.RoutesRequest {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.restart = restart; len(r.used) > maxPlaces {
		return &almanacv1.RoutesRequest{}
	}
	only := &almanacv1.RouteOwners{}
	for _, p := range r.used {
		if p.topic != "" {
			only.Topics = append(only.Topics, p.topic)
		} else {
			only.Keyspaces = append(only.Keyspaces, p.keyspace)
		}
	}
	return &almanacv1.RoutesRequest{Only: only}
}

// find returns the range that contains a key, or nil.
func find(list []route, key []byte) *route {
	i, found := slices.BinarySearchFunc(list, key, func(r route, key []byte) int { return bytes.Compare(r.start, key) })
	if !found {
		i--
	}
	if i < 0 || len(list[i].end) > 0 && bytes.Compare(key, list[i].end) >= 0 {
		return nil
	}
	return &list[i]
}

// leader returns the server that leads the range of a key. It returns nil unless the client knows
// that server and is connected to it.
func (r *routes) leader(in place, key []byte) *Server {
	to := find(r.in(in), key)
	if !to.hasLeader() || !to.leader.ready() {
		return nil
	}
	return to.leader
}

// ready reports whether the client is connected to the server, and has admitted it. If not, it
// starts that in the background for later calls.
func (s *Server) ready() bool {
	if s.live() != nil {
		return true
	}
	state := s.Conn.GetState()
	if state == connectivity.Ready && s.membership.admitted(s) {
		return true
	}
	if _, known := s.knownIdentity(); !known && (state == connectivity.Idle || state == connectivity.Ready) {
		s.identityRequests.DoChan("", s.requestIdentity) // That also connects.
	}
	return false
}

// hasLeader reports whether the range has a known leader that the client is not avoiding.
func (r *route) hasLeader() bool { return r != nil && r.leader != nil && !r.leader.avoided() }

// avoid steers calls away from the server until avoidFor has passed.
func (s *Server) avoid() { s.avoidUntil.Store(time.Now().Add(avoidFor).UnixNano()) }

func (s *Server) avoided() bool {
	until := s.avoidUntil.Load()
	return until != 0 && time.Now().UnixNano() < until
}

// FollowSoon starts watching the routing table after followDelay. Only its first call has an
// effect.
func (p *Pool) FollowSoon() {
	p.following.Do(func() { time.AfterFunc(followDelay, func() { p.follow(p.ctx) }) })
}

// follow keeps the routes up to date until ctx ends.
func (p *Pool) follow(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		// Do not keep retrying a wrong password. Each failed login also delays the logins of this
		// user's other clients on the same host.
		if p.Options.auth.passwordRejected() {
			_ = retry.Sleep(ctx, time.Second, nil)
			continue
		}
		c, began := Call{Pool: p, unreachable: unreachable{notified: true}}, time.Now()
		s, e := c.reach(ctx, p.current())
		if m := p.Options.membership; e == nil && m.own.Load() == nil {
			e = m.survey(ctx) // The other nodes must show the same cluster, also if the endpoint has gone.
		}
		if e == nil {
			stream, restart := context.WithCancel(ctx)
			request := p.routes.request(restart)
			e = s.FollowRoutes(stream, request, func(known map[uint64]*almanacv1.Route, nodes map[uint64]string) bool {
				p.learn(request.Only, known, nodes)
				return true
			})
			outdated := stream.Err() != nil
			if restart(); outdated {
				n--
				continue
			}
			if e.Reason != rpcerr.ReasonUnauthenticated { // expired credentials are not the node's fault
				p.failOver(s)
			}
		}
		if time.Since(began) > StableStreamAge {
			n = 0
		}
		_ = p.Pause(ctx, n, nil) // the error means that ctx has ended, which also ends the loop
	}
}

// FollowRoutes watches the requested routes. After each change, it passes two maps to the callback
// f: routes by range ID, and addresses by node ID. It returns nil once f returns false.
func (s *Server) FollowRoutes(
	ctx context.Context, r *almanacv1.RoutesRequest, f func(map[uint64]*almanacv1.Route, map[uint64]string) bool,
) *rpcerr.Error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := almanacv1.NewClusterClient(s.Conn).Routes(ctx, r)
	if err != nil {
		return rpcerr.FromStatus(err)
	}
	known, addresses := map[uint64]*almanacv1.Route{}, map[uint64]string{}
	for {
		m, err := stream.Recv()
		if err != nil {
			return rpcerr.FromStatus(err)
		}
		for _, r := range m.GetChanged() {
			known[r.GetRangeId()] = r
		}
		for _, id := range m.GetGone() {
			delete(known, id)
		}
		for _, n := range m.GetNodes() {
			addresses[n.GetNodeId()] = n.GetAddress()
		}
		if m.GetComplete() && !f(known, addresses) {
			return nil
		}
	}
}

// learn installs a new routing table. It also remembers the cluster's nodes. The client falls back
// to them if none of its configured endpoints responds.
func (p *Pool) learn(only *almanacv1.RouteOwners, known map[uint64]*almanacv1.Route, addresses map[uint64]string) {
	nodes := make(map[uint64]*Server)
	for id, address := range addresses {
		if s, err := p.server(address); err == nil { // if this fails, calls go to another node
			nodes[id] = s
		}
	}
	p.mu.Lock()
	p.nodes = nil
	for _, id := range slices.Sorted(maps.Keys(nodes)) { // A rotation needs a stable order.
		p.nodes = append(p.nodes, nodes[id])
	}
	p.mu.Unlock()
	t := table{make(map[place][]route), nodes, only != nil}
	for _, name := range only.GetKeyspaces() {
		t.ranges[place{keyspace: name}] = nil
	}
	for _, name := range only.GetTopics() {
		t.ranges[place{topic: name}] = nil
	}
	for _, r := range known {
		in, to := place{r.GetKeyspace(), r.GetTopic()}, route{
			r.GetStart(), r.GetEnd(), r.GetPartitions(), nodes[r.GetLeader()], nil,
		}
		for _, id := range r.GetReaders() {
			if s := nodes[id]; s != nil {
				to.readers = append(to.readers, s)
			}
		}
		if in.topic != "" {
			if to.partitions == 0 {
				continue // unusable route: its sender did not know the topic's partition count
			}
			to.start, to.end = partitionBound(to.start), partitionBound(to.end)
		}
		t.ranges[in] = append(t.ranges[in], to)
	}
	for _, list := range t.ranges {
		slices.SortFunc(list, func(a, b route) int { return bytes.Compare(a.start, b.start) })
	}
	p.routes.table.Store(&t)
}
