package client

import (
	"context"
	"net"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
)

// gRPC reports only whole messages, and a large one can take many seconds on a slow link. The
// client therefore counts the bytes that it receives, as a sign of life.

type countingConn struct {
	net.Conn
	server *server
	local  *countingAddr
}

// countingAddr is a local address with the counter of its connection. gRPC tells a stream nothing
// else by which it could find that.
type countingAddr struct {
	net.Addr
	received atomic.Uint64
}

// LocalAddr implements net.Conn.
func (c countingConn) LocalAddr() net.Addr { return c.local }

// Read implements net.Conn.
func (c countingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.local.received.Add(uint64(n))
	c.server.received.Add(uint64(n))
	return n, err
}

// counting returns a connection that adds the bytes that it reads to s.received.
func (s *server) counting(conn net.Conn) net.Conn {
	if _, counted := conn.(countingConn); counted {
		return conn
	}
	return countingConn{conn, s, &countingAddr{Addr: conn.LocalAddr()}}
}

// byteMeter watches the connection of one stream. Behind a load balancer, a later connection to the
// same address says nothing about the stream's node. The zero value sees no bytes.
type byteMeter struct {
	connection *countingAddr
	last       uint64
}

func meterOf(stream grpc.ClientStream) (m byteMeter) {
	if p, ok := peer.FromContext(stream.Context()); ok {
		m.connection, _ = p.LocalAddr.(*countingAddr)
	}
	m.read()
	return m
}

// read returns the number of bytes since the previous call.
func (m *byteMeter) read() uint64 {
	if m.connection == nil {
		return 0
	}
	before := m.last
	m.last = m.connection.received.Load()
	return m.last - before
}

// countingCredentials counts the bytes of a server's connections. If the dialer did that, gRPC
// could not set the sockets' options.
type countingCredentials struct {
	credentials.TransportCredentials
	server *server
}

// ClientHandshake implements credentials.TransportCredentials.
func (c countingCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return c.TransportCredentials.ClientHandshake(ctx, authority, c.server.counting(raw))
}

// Clone implements credentials.TransportCredentials.
func (c countingCredentials) Clone() credentials.TransportCredentials { return c }

// dialCounting is the dialer of a client whose DialOptions may replace countingCredentials.
func (s *server) dialCounting(ctx context.Context, address string) (net.Conn, error) {
	conn, err := s.dial(ctx, address)
	if err != nil {
		return nil, err
	}
	return s.counting(conn), nil
}

// ownConnection returns a new entry for a server, which counts only one stream's bytes. Its
// connection closes when ctx ends, or the client is closed.
func (c *Client) ownConnection(ctx context.Context, s *server) *server {
	own, err := newServer(s.address, c.requests, c.opts)
	if err != nil { // The same arguments have succeeded for s.
		return s
	}
	go func() {
		select {
		case <-ctx.Done():
		case <-c.ctx.Done():
		}
		_ = own.close()
	}()
	return own
}
