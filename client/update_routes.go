package client

import (
	"context"
	"time"

	"google.golang.org/grpc/connectivity"
)

// An update uses only a connection that is ready. A firewall may hide the discovered nodes, and a
// congested link or a full proxy may allow no new connection although the stream works.

// updateRoute is the connection of one call of UpdateDeliveries.
type updateRoute struct {
	node         *server
	via          *server   // normally the node's second connection
	besideStream bool      // `via` is the stream's connection instead
	checkedAt    time.Time // when the call began, or was last found to be slow
	received     byteMeter // last read at that time
}

// routeUpdates returns a route to the first possible node, or nil. It skips busy connections.
func (s *Subscription) routeUpdates(ctx context.Context, first *server, busy map[*server]*updateRoute) *updateRoute {
	for _, node := range s.c.candidates(first) {
		route := s.routeTo(ctx, node)
		if route != nil && busy[route.via] == nil {
			route.checkedAt = time.Now()
			route.received = route.via.meter()
			return route
		}
	}
	return nil
}

func (s *Subscription) routeTo(ctx context.Context, node *server) *updateRoute {
	second, err := s.c.secondConnection(node)
	if err != nil { // The client is closed.
		return nil
	}
	if second.readySoon(ctx) {
		return &updateRoute{node: node, via: second}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if node != s.node || s.streamErr != nil {
		return nil
	}
	return &updateRoute{node: node, via: s.heartbeat.via, besideStream: true}
}

// readySoon waits briefly for a connection. If that is not ready, its dial continues.
func (s *server) readySoon(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, connectPause)
	defer cancel()
	return s.conn.GetState() != connectivity.TransientFailure && s.connected(ctx) == nil
}

// renewRoute dials the node of a slow call again if its connection is silent, or if a new one may
// lead to another node. It reports whether another call on the route is worthwhile.
func (s *Subscription) renewRoute(route *updateRoute) bool {
	if route.besideStream { // The stream replaces its connection itself.
		return true
	}
	route.checkedAt = time.Now()
	if route.received.read() == 0 {
		return route.via.redial()
	}
	return s.c.reconnect(route.via)
}
