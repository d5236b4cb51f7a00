package transport

import (
	"context"
	"net"
	"reflect"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
)

// gRPC reports only whole messages, and a large one can take many seconds on a slow link. The
// client therefore counts the bytes that it receives, as a sign of life.

type countingConn struct {
	net.Conn
	received atomic.Uint64
}

// Read implements net.Conn.
func (c *countingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.received.Add(uint64(n))
	return n, err
}

// counting makes a new connection the server's latest one, and counts its bytes.
func (s *Server) counting(conn net.Conn) net.Conn {
	counted, ok := conn.(*countingConn)
	if !ok {
		counted = &countingConn{Conn: conn}
	}
	s.latest.Store(counted)
	return counted
}

// ByteMeter watches the connection of one stream or call. Behind a load balancer, another
// connection to the same address says nothing about its node. The zero value sees no bytes.
type ByteMeter struct {
	connection *countingConn
	last       uint64
}

// Meter watches the connection that new calls use.
func (s *Server) Meter() ByteMeter {
	m := ByteMeter{connection: s.latest.Load()}
	m.Read()
	return m
}

// MeterOf watches the connection of a stream that has just been created, unless that connection has
// already been replaced.
func (s *Server) MeterOf(stream grpc.ClientStream) ByteMeter {
	m := s.Meter()
	p, ok := peer.FromContext(stream.Context())
	if !ok || m.connection == nil || !reflect.DeepEqual(p.LocalAddr, m.connection.LocalAddr()) {
		return ByteMeter{}
	}
	return m
}

// Read returns the number of bytes since the previous call.
func (m *ByteMeter) Read() uint64 {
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
	server *Server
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
func (s *Server) dialCounting(ctx context.Context, address string) (net.Conn, error) {
	conn, err := s.dial(ctx, address)
	if err != nil {
		return nil, err
	}
	return s.counting(conn), nil
}
