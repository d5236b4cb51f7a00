package client

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/client/internal/transport"
)

// An update uses only a connection that is ready. A firewall may hide the discovered nodes, and a
// congested link or a full proxy may allow no new connection although the stream works.

// updateRoute is the connection of one call of UpdateDeliveries.
type updateRoute struct {
	node         *transport.Server
	via          *transport.Server   // normally the node's second connection
	besideStream bool                // `via` is the stream's connection instead
	checkedAt    time.Time           // when the call began, or was last found to be slow
	received     transport.ByteMeter // last read at that time
}

// routeUpdates returns a route to the first possible node, or nil. It skips busy connections.
func (s *Subscription) routeUpdates(
	ctx context.Context, first *transport.Server, busy map[*transport.Server]*updateRoute,
) *updateRoute {
	for _, node := range s.c.pool.Candidates(first) {
		route := s.routeTo(ctx, node)
		if route != nil && busy[route.via] == nil {
			route.checkedAt = time.Now()
			route.received = route.via.Meter()
			return route
		}
	}
	return nil
}

func (s *Subscription) routeTo(ctx context.Context, node *transport.Server) *updateRoute {
	second, err := s.c.pool.SecondConnection(node)
	if err != nil { // The client is closed.
		return nil
	}
	if second.ReadySoon(ctx) {
		return &updateRoute{node: node, via: second}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if node != s.node || s.streamErr != nil {
		return nil
	}
	return &updateRoute{node: node, via: s.heartbeat.via, besideStream: true}
}

// renewRoute dials the node of a slow call again if its connection is silent, or if a new one may
// lead to another node. It reports whether another call on the route is worthwhile.
func (s *Subscription) renewRoute(route *updateRoute) bool {
	if route.besideStream { // The stream replaces its connection itself.
		return true
	}
	route.checkedAt = time.Now()
	if route.received.Read() == 0 {
		return route.via.Redial()
	}
	return s.c.pool.Reconnect(route.via)
}
