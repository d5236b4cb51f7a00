package transport

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// A client works with one cluster. Each connection shows its cluster's ID before it carries a call
// or a credential. clients/writing-a-client.md has the rules.

const (
	// identityService is the name of both the health check and the header that report the ID.
	identityService = "almanac-cluster"
	// identityLevel is the feature level from which all nodes report the ID.
	identityLevel   = 10
	identityTimeout = 5 * time.Second
	// surveyPatience is how long a client waits for its other endpoints once one has responded.
	surveyPatience = 500 * time.Millisecond
	// Another cluster replaces the client's only after this many surveys in a row, because a load
	// balancer may lead to both.
	successionSurveys  = 20
	successionInterval = 150 * time.Millisecond
)

// identity says that an address belongs to a cluster. The ID is empty if the node does not show it.
type identity struct{ address, id string }

// shownIdentity is valid for one connection, because the next one may reach another node.
type shownIdentity struct {
	id         string
	connection *countingConn
}

// membership decides which servers belong to the client's cluster.
type membership struct {
	pool    *Pool
	own     atomic.Pointer[identity] // nil until an endpoint has responded to a survey
	surveys singleflight.Group
}

// admit returns an error unless the server may receive calls.
func (m *membership) admit(ctx context.Context, s *Server) *rpcerr.Error {
	if m.admitted(s) {
		return nil
	}
	if m.own.Load() == nil {
		if e := m.survey(ctx); e != nil {
			return e
		}
	}
	id, e := s.identify(ctx)
	if e != nil || m.accepts(s, id) {
		return e
	}
	switch {
	case !m.isEndpoint(s):
	case m.settled():
		m.surveys.DoChan("successor", func() (any, error) {
			m.seekSuccessor()
			return nil, nil
		})
	default: // The endpoint is the first to show an ID.
		if e := m.survey(ctx); e != nil || m.accepts(s, id) {
			return e
		}
	}
	own := m.own.Load()
	if id == "" || own == nil || own.id == "" {
		return rpcerr.MarkNotSent(&rpcerr.Error{
			Reason: rpcerr.ReasonUnavailable, Remedy: rpcerr.RemedyUnreachable,
			Message: s.address + " has not shown that it belongs to the cluster of the client's endpoints",
		})
	}
	return errTwoClusters(rpcerr.ReasonUnavailable, identity{s.address, id}, *own)
}

// admitted is like admit, but never waits. A client with one endpoint has nothing to compare that
// with, until it learns of other nodes.
func (m *membership) admitted(s *Server) bool {
	if m.own.Load() == nil {
		return len(m.pool.endpoints) == 1 && m.isEndpoint(s)
	}
	id, known := s.knownIdentity()
	return known && m.accepts(s, id)
}

func (m *membership) accepts(s *Server, id string) bool {
	own := m.own.Load()
	switch {
	case own != nil && own.id != "" && id != "":
		return id == own.id
	case m.isEndpoint(s):
		return id == ""
	}
	return s.level.Load() < identityLevel // The cluster may have nodes that cannot show the ID.
}

func (m *membership) isEndpoint(s *Server) bool {
	return slices.ContainsFunc(m.pool.endpoints, func(e *Server) bool { return e.address == s.address })
}

// settled reports whether the client knows the ID of its cluster.
func (m *membership) settled() bool {
	own := m.own.Load()
	return own != nil && own.id != ""
}

// survey asks the endpoints for the client's first cluster. Concurrent calls share one survey,
// which therefore does not end with ctx.
func (m *membership) survey(ctx context.Context) *rpcerr.Error {
	shared := m.surveys.DoChan("first", func() (any, error) {
		if m.settled() {
			return nil, nil
		}
		if e := m.choose(collect(m.pool.ctx, m.pool.endpoints)); e != nil {
			return nil, e
		}
		return nil, nil
	})
	_, e := awaitShared(ctx, shared)
	return e
}

// collect returns what the servers that respond have shown.
func collect(ctx context.Context, servers []*Server) (shown []identity) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan *identity, len(servers))
	for _, s := range servers {
		go func() {
			if id, e := s.identify(ctx); e == nil {
				results <- &identity{s.address, id}
			} else {
				results <- nil
			}
		}()
	}
	var impatient <-chan time.Time
	for range servers {
		select {
		case r := <-results:
			if r != nil {
				shown = append(shown, *r)
			}
		case <-impatient:
			return shown
		}
		if len(shown) > 0 && impatient == nil {
			impatient = time.After(surveyPatience)
		}
	}
	return shown
}

// choose adopts the cluster that the endpoints have shown.
func (m *membership) choose(shown []identity) *rpcerr.Error {
	if len(shown) == 0 {
		return nil
	}
	shown = slices.DeleteFunc(shown, func(i identity) bool { return i.id == "" })
	if len(shown) == 0 {
		m.own.CompareAndSwap(nil, &identity{})
		return nil
	}
	if rival := slices.IndexFunc(shown, func(i identity) bool { return i.id != shown[0].id }); rival >= 0 {
		return errTwoClusters(rpcerr.ReasonInvalid, shown[0], shown[rival])
	}
	m.own.Store(&shown[0])
	return nil
}

// seekSuccessor adopts another cluster if the endpoints keep showing it, while no known address
// shows the client's own.
func (m *membership) seekSuccessor() {
	ctx, cancel := context.WithCancel(m.pool.ctx)
	defer cancel()
	own := m.own.Load()
	for _, s := range m.pool.Candidates(m.pool.endpoints[0]) {
		go func() {
			if id, _ := s.identify(ctx); id == own.id {
				cancel()
			}
		}()
	}
	var successor identity
	for i := range successionSurveys {
		if retry.Sleep(ctx, successionInterval, nil) != nil {
			return
		}
		shown, agreed := m.consensus(ctx)
		changed := i > 0 && shown.id != successor.id
		if !agreed || changed || shown.id == own.id {
			return
		}
		successor = shown
	}
	m.own.Store(&successor)
}

// consensus returns the only cluster that the endpoints show on new connections. It takes a
// majority of them, because a single node may have lost its disk while the others are down.
func (m *membership) consensus(ctx context.Context) (_ identity, agreed bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var fresh []*Server
	for _, s := range m.pool.endpoints {
		fresh = append(fresh, m.pool.OwnConnection(ctx, s))
	}
	shown := slices.DeleteFunc(collect(ctx, fresh), func(i identity) bool { return i.id == "" })
	if 2*len(shown) <= len(fresh) {
		return identity{}, false
	}
	return shown[0], !slices.ContainsFunc(shown, func(i identity) bool { return i.id != shown[0].id })
}

// refreshLevel asks a node of the client's cluster whether that has reached identityLevel. Without
// a prompt response, the last known level applies.
func (m *membership) refreshLevel(ctx context.Context) {
	if !m.settled() || m.pool.Options.level.Load() >= identityLevel {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, surveyPatience)
	defer cancel()
	for _, s := range m.pool.Candidates(m.pool.current()) {
		if id, _ := s.knownIdentity(); id == m.own.Load().id {
			_, _ = s.awaitLevel(ctx, 0)
			return
		}
	}
}

func errTwoClusters(reason rpcerr.Reason, a, b identity) *rpcerr.Error {
	return rpcerr.MarkNotSent(&rpcerr.Error{
		Reason: reason,
		Message: fmt.Sprintf("the endpoints belong to different clusters: %s has shown the ID %s, and %s the ID %s",
			a.address, a.id, b.address, b.id),
		Remedy: "correct the endpoints, or stop the node that has founded a second cluster; " +
			"if you have replaced the cluster, restart the client",
	})
}

// knownIdentity returns the ID that the server's current connection has shown.
func (s *Server) knownIdentity() (id string, known bool) {
	shown := s.shown.Load()
	if shown == nil || shown.connection != s.latest.Load() || s.Conn.GetState() != connectivity.Ready {
		return "", false
	}
	return shown.id, true
}

// identify returns the ID of the server's cluster, or "" if it does not show one.
func (s *Server) identify(ctx context.Context) (string, *rpcerr.Error) {
	if id, known := s.knownIdentity(); known {
		return id, nil
	}
	id, e := awaitShared(ctx, s.identityRequests.DoChan("", s.requestIdentity))
	if e != nil {
		return "", e
	}
	return id.(string), nil
}

func (s *Server) requestIdentity() (any, error) {
	ctx, cancel := context.WithTimeout(s.membership.pool.ctx, identityTimeout)
	defer cancel()
	var header metadata.MD
	request := &healthpb.HealthCheckRequest{Service: identityService}
	_, err := healthpb.NewHealthClient(s.Conn).Check(ctx, request, grpc.Header(&header))
	switch e := rpcerr.FromStatus(err); {
	case e != nil && e.Reason == rpcerr.ReasonDeadline: // The callers may have time for another node.
		return nil, s.errNoResponse()
	case e != nil && !rpcerr.IsRejected(e):
		return nil, e
	}
	shown := &shownIdentity{connection: s.latest.Load()}
	if ids := header.Get(identityService); len(ids) > 0 {
		shown.id = ids[0]
	}
	if shown.id == "" && !s.membership.isEndpoint(s) {
		s.membership.refreshLevel(ctx)
	}
	s.shown.Store(shown)
	return shown.id, nil
}

// awaitShared waits for a request that precedes several calls. Each gets its own error.
func awaitShared(ctx context.Context, shared <-chan singleflight.Result) (any, *rpcerr.Error) {
	select {
	case <-ctx.Done():
		return nil, rpcerr.MarkNotSent(rpcerr.FromContext(ctx.Err()))
	case result := <-shared:
		if result.Err != nil {
			own := *rpcerr.FromStatus(result.Err)
			return nil, rpcerr.MarkNotSent(&own)
		}
		return result.Val, nil
	}
}
