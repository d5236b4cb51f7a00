package node

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/gateway/admin"
	"github.com/almanacdb/almanac/internal/gateway/etcd"
	"github.com/almanacdb/almanac/internal/gateway/grpcapi"
	"github.com/almanacdb/almanac/internal/gateway/httpapi"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// servers are a member's servers, and the services behind them.
type servers struct {
	client  *grpc.Server
	web     *httpapi.Server
	peer    *grpc.Server
	gateway *grpcapi.Server
	health  *admin.Checks
	waits   *admission.Waits
}

func newServers(m *member) *servers {
	n := m.node
	o, l := &n.opts, &n.opts.Limits
	s := &servers{
		client: grpc.NewServer(append(clientServerOptions(), n.admin.ServerOptions()...)...),
		peer:   grpc.NewServer(peerServerOptions(n.Address())...),
		health: n.admin.Checks(),
		waits:  &admission.Waits{Now: time.Now, MaxWait: o.ClientTimeout, Pressed: min(o.ClientTimeout, 5*time.Second)},
	}
	limiter := &admission.MemoryLimiter{Bytes: n.memory.requests, Streams: n.memory.streams, OnReject: func() {
		s.waits.Press()
		n.listener.Busy(observe.Memory)
	}}
	// admitting registers services whose calls come out of the intake.
	admitting := func(status func(context.Context, error) error) grpc.ServiceRegistrar {
		return &admission.Registrar{
			Server: s.client, MemoryLimiter: limiter, Status: status, Unary: n.admin.Unary, Waits: s.waits,
		}
	}
	s.gateway = grpcapi.New(grpcapi.Options{
		Authorizer:      m.authorizer,
		MemoryLimiter:   limiter,
		Keys:            m.txns.Keys(),
		Events:          grpcapi.EventsOf(m.events),
		Timeline:        m.events,
		Groups:          events.Groups{Gateway: m.events},
		Backups:         m.backups,
		Catalogue:       m.router,
		Cluster:         n.self.Identity().Bootstrap.Cluster,
		Node:            status{m},
		Bootstrapper:    n.bootstrapper,
		LargeEventDelay: n.opts.LargeEventDelay,
		Limits: grpcapi.Limits{
			KeyBytes: l.KeyBytes, RequestBytes: l.BatchBytes, PayloadBytes: l.PayloadBytes,
			PublishEvents: l.BatchEvents, DueAhead: l.DueAhead,
		},
	})
	s.gateway.Register(admitting(s.gateway.Status))
	s.web = n.newHTTPAPI(httpapi.Options{
		Node: n.self.Identity().Node, MemoryLimiter: limiter, Status: s.gateway.Status,
		RequestBytes: s.gateway.Limits().RequestBytes, PayloadBytes: s.gateway.Limits().PayloadBytes,
	})
	s.gateway.Register(s.web)
	etcd.New(m.txns.Keys(), etcdStatus{m}, etcd.Options{
		Authorizer: m.authorizer, Access: s.gateway, Timeout: -1, MaxKey: l.KeyBytes, MaxRequest: l.EtcdBytes,
	}).Register(admitting(etcd.StatusOf))
	healthpb.RegisterHealthServer(s.client, s.health)
	reflection.Register(s.client)
	n.bootstrapper.Register(s.peer)
	m.transport.Register(s.peer)
	return s
}

// sweep closes, until ctx ends, the connections of clients that don't read or don't send their
// messages.
func (s *servers) sweep(ctx context.Context) {
	every(ctx, max(min(time.Second, s.waits.MaxWait/4), time.Millisecond), s.waits.Sweep)
}

// waiting serves a node that belongs to no cluster yet: it tells clients what to do, and lets
// peers form a cluster.
type waiting struct {
	client, peer *grpc.Server
	web          *httpapi.Server
}

func (n *Node) wait() {
	api := grpcapi.NewUninitialized(n.bootstrapper, n.Address())
	api.Authorizer = auth.New(auth.Options{Mono: func() clock.Mono { return 0 }, Validity: 1, Audit: n.audit.log})
	if n.self.FormsClosed { // there are no records yet, and root needs none
		api.Authorizer.Install(rbac.NewSnapshot(rbac.Rules{On: true}, nil, nil, nil), 0)
	}
	w := &waiting{
		client: grpc.NewServer(append(clientServerOptions(), grpc.UnknownServiceHandler(api.Reject))...),
		peer:   grpc.NewServer(peerServerOptions(n.Address())...),
		web: n.newHTTPAPI(httpapi.Options{
			MemoryLimiter: &admission.MemoryLimiter{Bytes: n.memory.requests}, Status: api.Status,
		}),
	}
	api.Register(w.client)
	api.Register(w.web)
	n.bootstrapper.Register(w.peer)
	n.mu.Lock()
	n.waiting = w
	n.mu.Unlock()
	n.serveOn(w.client, n.ports.Client.Listener())
	n.serveHTTPAPI(w.web)
	n.serveOn(w.peer, n.ports.Peer.PeerListener(func(c net.Conn) { _ = c.Close() })) // members try again
}

// stop lets the calls under way finish, among them the Init that formed the cluster.
func (w *waiting) stop() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	stopServer(ctx, w.client)
	w.web.Stop(ctx)
	stopServer(ctx, w.peer)
}

// newHTTPAPI returns a server of the API over HTTP, still without services.
func (n *Node) newHTTPAPI(o httpapi.Options) *httpapi.Server {
	o.Unary, o.Local, o.Streams, o.MaxWait = n.admin.Unary, n.ports.HTTP.Local(), n.ports.HTTP.Limit()/2,
		n.opts.ClientTimeout
	o.Authenticates = n.admin.Judges
	return httpapi.New(o)
}

// serveHTTPAPI has a server answer clients at the HTTP address, if they may use the API there.
func (n *Node) serveHTTPAPI(s *httpapi.Server) {
	if n.opts.HTTPAPI {
		n.admin.SetAPI(s)
	}
}

// stopServer lets a server finish its calls until ctx ends, then cuts them off.
func stopServer(ctx context.Context, s *grpc.Server) {
	done := make(chan struct{})
	go func() {
		s.GracefulStop()
		close(done)
	}()
	select {
	case <-done:
	case <-ctx.Done():
		s.Stop()
		<-done
	}
}

// clientServerOptions limit the resources that a client may use.
func clientServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxRecvMsgSize(32 << 20),   // a publish batch of 16 MiB, with room
		grpc.MaxConcurrentStreams(1024), // of one connection
		// Goroutines that stay, their stacks grown, for as many calls at once; more get their own.
		grpc.NumStreamWorkers(256),
		grpc.ConnectionTimeout(5 * time.Second),
		grpc.MaxHeaderListSize(64 << 10),
		admission.Codec(),
		// The server notices within 40 s that a client is gone, or takes nothing from its socket.
		// A ping every 5 s is no abuse: etcd's clients are told to send some.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 30 * time.Second, Timeout: 10 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}),
	}
}

// peerServerOptions limit the resources that a caller on the peer port may use. If a client calls
// there, the error names the address for clients.
func peerServerOptions(clients string) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxConcurrentStreams(16),
		grpc.ConnectionTimeout(5 * time.Second),
		grpc.MaxRecvMsgSize(1 << 20),
		grpc.MaxHeaderListSize(16 << 10),
		grpc.UnknownServiceHandler(grpcapi.WrongPort(clients)),
	}
}
