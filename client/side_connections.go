package client

import (
	"context"
	"time"

	"google.golang.org/grpc/connectivity"
)

// A load balancer binds a connection to one node, so a member that knows only the balancer's
// address needs a new connection to reach another node. It leaves the client's main connection
// alone, because other calls may be in flight there.

// minConnectionAge limits how often the failures of many partitions replace a second connection.
const minConnectionAge = 400 * time.Millisecond

// ownConnection returns a new entry for a server. Its connection closes when ctx ends, or the
// client is closed.
func (c *Client) ownConnection(ctx context.Context, s *server) *server {
	own, err := newServer(s.address, c.requests, c.opts)
	if err != nil { // The same arguments have succeeded for s.
		return s
	}
	go c.closeWhen(ctx.Done(), own)
	return own
}

func (c *Client) closeWhen(done <-chan struct{}, s *server) {
	select {
	case <-done:
	case <-c.ctx.Done():
	}
	_ = s.close()
}

func secondName(s *server) string { return "second " + s.address }

// secondConnection returns another entry for a server, whose calls never wait behind deliveries.
func (c *Client) secondConnection(s *server) (*server, error) {
	return c.serverNamed(secondName(s), s.address)
}

// retireSecondConnection makes later calls use a new connection, and lets the current ones finish.
func (c *Client) retireSecondConnection(second *server) {
	c.mu.Lock()
	defer c.mu.Unlock()
	connected := second.conn.GetState() == connectivity.Ready
	if !connected || c.servers[secondName(second)] != second || time.Since(second.createdAt) < minConnectionAge {
		return
	}
	delete(c.servers, secondName(second))
	go func() {
		ctx, cancel := context.WithTimeout(c.ctx, defaultRetryFor)
		defer cancel()
		c.closeWhen(ctx.Done(), second)
	}()
}
