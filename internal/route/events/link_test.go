package events_test

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/test/bufconn"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/gateway/grpcapi"
	"github.com/almanacdb/almanac/internal/route/events"
)

// listeners holds the client port of each node of a world.
type listeners map[string]*bufconn.Listener

func clientAddress(id base.NodeID) string { return fmt.Sprintf("n%d:2", id) }

// serveClients starts the services for workers on every node.
func (w *world) serveClients() (_ listeners, stop func()) {
	ports := listeners{}
	var servers []*grpc.Server
	for _, n := range w.nodes {
		g, port := w.at(n.id).events, bufconn.Listen(64<<10)
		server := grpc.NewServer(grpc.WaitForHandlers(true),
			grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second}))
		grpcapi.New(grpcapi.Options{
			Events: grpcapi.EventsOf(g), Groups: events.Groups{Gateway: g}, Records: g,
			UntilIsolated: g.Subscriptions.UntilIsolated,
			Node:          gatewayNode{},
		}).Register(workerServices{server})
		go func() { _ = server.Serve(port) }()
		ports[clientAddress(n.id)] = port
		servers = append(servers, server)
	}
	return ports, func() {
		for _, server := range servers {
			server.Stop()
		}
	}
}

// link is the network between one client and all nodes.
type link struct {
	bytesPerSecond atomic.Int64 // limits what each connection receives; 0 means no limit
	cutUpTo        atomic.Int64 // the nodes with IDs up to this one are silent
}

// connect returns a client that knows all nodes, and begins with the given one.
func (l *link) connect(t *testing.T, ports listeners, first base.NodeID, options ...grpc.DialOption) *client.Client {
	var endpoints []string
	ids := map[string]base.NodeID{}
	for i := range base.NodeID(len(ports)) {
		id := 1 + (first-1+i)%base.NodeID(len(ports))
		endpoints = append(endpoints, clientAddress(id))
		ids[clientAddress(id)] = id
	}
	options = append(options, grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := ports[address].DialContext(ctx)
		return &linkConn{conn, l, ids[address]}, err
	}))
	c, err := client.Open(t.Context(), client.Options{Endpoints: endpoints, DialOptions: options})
	must(err)
	return c
}

type linkConn struct {
	net.Conn
	link *link
	to   base.NodeID
}

func (c *linkConn) cut() bool { return int64(c.to) <= c.link.cutUpTo.Load() }

func (c *linkConn) Read(b []byte) (n int, err error) {
	n, err = c.Conn.Read(b)
	for err == nil && c.cut() {
		n, err = c.Conn.Read(b)
	}
	if rate := c.link.bytesPerSecond.Load(); rate > 0 {
		<-time.After(time.Duration(n) * time.Second / time.Duration(rate))
	}
	return n, err
}

func (c *linkConn) Write(b []byte) (int, error) {
	if c.cut() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// Close ends only the client's side of a cut connection.
func (c *linkConn) Close() error {
	if c.cut() {
		return c.SetDeadline(time.Now())
	}
	return c.Conn.Close()
}
