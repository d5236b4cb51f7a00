package updates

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
func (s *Sender) routeUpdates(
	ctx context.Context, first *transport.Server, busy map[*transport.Server]*updateRoute,
) *updateRoute {
	for _, node := range s.env.Pool.Candidates(first) {
		route := s.routeTo(ctx, node)
		if route != nil && busy[route.via] == nil {
			route.checkedAt = time.Now()
			route.received = route.via.Meter()
			return route
		}
	}
	return nil
}

func (s *Sender) routeTo(ctx context.Context, node *transport.Server) *updateRoute {
	second, err := s.env.Pool.SecondConnection(node)
	if err != nil { // The client is closed.
		return nil
	}
	if second.ReadySoon(ctx) {
		return &updateRoute{node: node, via: second}
	}
	s.env.Mu.Lock()
	defer s.env.Mu.Unlock()
	streamNode, via := s.env.Stream()
	if node != streamNode || via == nil {
		return nil
	}
	return &updateRoute{node: node, via: via, besideStream: true}
}

// renewRoute dials the node of a slow call again if its connection is silent, or if a new one may
// lead to another node. It reports whether another call on the route is worthwhile.
func (s *Sender) renewRoute(route *updateRoute) bool {
	if route.besideStream { // The stream replaces its connection itself.
		return true
	}
	route.checkedAt = time.Now()
	if route.received.Read() == 0 {
		return route.via.Redial()
	}
	return s.env.Pool.Reconnect(route.via)
}
