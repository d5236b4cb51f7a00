package node

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"slices"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/gateway/admin"
	"github.com/almanacdb/almanac/internal/gateway/cronos"
	"github.com/almanacdb/almanac/internal/gateway/etcd"
	"github.com/almanacdb/almanac/internal/gateway/grpcapi"
	"github.com/almanacdb/almanac/internal/gateway/httpapi"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// servers holds the gRPC and HTTP servers of a node that has joined a cluster, and the services
// behind them.
type servers struct {
	client  *grpc.Server
	web     *httpapi.Discoverable
	peer    *grpc.Server
	gateway *grpcapi.Server
	etcd    *etcd.Server
	cronos  *cronos.Server
	json    *httpapi.EtcdGateway
	health  *admin.Checks
	waits   *admission.Waits
	watches *watch.Hub
}

func newServers(m *member) *servers {
	n := m.node
	o, l := &n.opts, &n.opts.Limits
	unserved := []grpc.ServerOption{grpc.UnknownServiceHandler(cronos.RejectUnserved)}
	s := &servers{
		client:  grpc.NewServer(slices.Concat(clientServerOptions(), n.admin.ServerOptions(), unserved)...),
		peer:    grpc.NewServer(peerServerOptions(n.Address())...),
		health:  n.admin.Checks(),
		watches: m.watches,
		waits: &admission.Waits{
			Now: time.Now, MaxWait: o.ClientTimeout, MaxWaitUnderPressure: min(o.ClientTimeout, 5*time.Second),
			Scarce: n.memory.scarceForReaders,
		},
	}
	limiter := &admission.MemoryLimiter{
		Bytes: n.memory.requests, Streams: n.memory.streams, Headers: n.memory.headers,
		OnReject: func() {
			s.waits.NotePressure()
			n.listener.Busy(observe.Memory)
		},
	}
	// admitting returns a gRPC service registrar that adds admission control to every service.
	admitting := func(methods auth.Methods, status func(context.Context, error) error) *admission.Registrar {
		return &admission.Registrar{
			Server: s.client, MemoryLimiter: limiter, Status: status, Unary: n.admin.Unary, Waits: s.waits,
			Kind: methods.StreamKind,
		}
	}
	cluster := n.self.Identity().Bootstrap.Cluster
	s.gateway = grpcapi.New(grpcapi.Options{
		Authorizer:      m.authorizer,
		Now:             m.clock.wall,
		MemoryLimiter:   limiter,
		Keys:            m.txns.Keys(),
		Watches:         m.watches,
		Events:          grpcapi.EventsOf(m.events),
		UntilIsolated:   m.events.Subscriptions.UntilIsolated,
		Timeline:        m.events,
		Groups:          events.Groups{Gateway: m.events},
		Records:         m.events,
		Jobs:            events.Groups{Gateway: m.events},
		Pusher:          m.pusher,
		Schedules:       events.Schedules{Gateway: m.events},
		Backups:         m.backups,
		Catalogue:       m.router,
		Cluster:         cluster,
		Node:            status{m},
		Bootstrapper:    n.bootstrapper,
		Upgrades:        m.upgrades,
		LargeEventDelay: n.opts.LargeEventDelay,
		Limits: grpcapi.Limits{
			KeyBytes: l.KeyBytes, RequestBytes: l.BatchBytes, PayloadBytes: l.PayloadBytes,
			PublishEvents: l.BatchEvents, MaxScheduleAhead: l.MaxScheduleAhead,
		},
	})
	s.gateway.Register(admitting(grpcapi.Methods, s.gateway.Status))
	s.web = &httpapi.Discoverable{ClusterID: cluster.String(), Members: m.directory.Members}
	s.web.Server = n.newHTTPAPI(httpapi.Options{
		Node: n.self.Identity().Node, MemoryLimiter: limiter, Status: s.gateway.Status,
		RequestBytes: s.gateway.Limits().RequestBytes, PayloadBytes: s.gateway.Limits().PayloadBytes,
		Admitted: m.authorizer.Admitted,
	})
	s.gateway.Register(s.web)
	if d := o.Development; d != nil {
		for _, r := range []grpc.ServiceRegistrar{admitting(nil, s.gateway.Status), s.web} {
			d.Register(auth.Registrar{ServiceRegistrar: r, Authorizer: m.authorizer, Status: s.gateway.Status}, Time{m})
		}
	}
	s.etcd = etcd.New(m.txns.Keys(), etcdStatus{m}, etcd.Options{
		Authorizer: m.authorizer, Access: s.gateway, Timeout: -1, MaxKey: l.KeyBytes, MaxRequest: l.EtcdBytes,
		Watches: m.watches, Leases: m.leases, MemoryLimiter: limiter, Counts: m.router,
	})
	forEtcd := admitting(s.etcd.Methods(), etcd.StatusOf)
	forEtcd.StreamStatus = etcd.StreamStatusOf
	s.etcd.Register(forEtcd)
	s.json = n.newEtcdGateway(httpapi.EtcdOptions{
		Options: httpapi.Options{
			Node: n.self.Identity().Node, MemoryLimiter: limiter,
			RequestBytes: cmp.Or(l.EtcdBytes, etcd.MaxRequestBytes),
		},
		KeyBytes: s.gateway.Limits().KeyBytes, Admission: forEtcd, Health: s.etcd.Health,
		Metadata: metadata.Pairs(etcd.NeedsResponseKey, "true"),
	})
	s.etcd.Register(s.json)
	limits := s.gateway.Limits()
	s.cronos = cronos.New(cronos.Options{
		Events: m.events, Placement: m.router.CallPlacement, Timestamp: m.router.FreshTimestamp,
		UpdateDeliveries: s.gateway.UpdateDeliveries, Status: s.gateway.Status,
		Authorizer: m.authorizer, MemoryLimiter: limiter,
		Now: m.clock.wall, Metrics: n.admin, TimerResolution: o.TimerResolution, Level: m.store.Level,
		Limits: cronos.Limits{
			PayloadBytes: limits.PayloadBytes, BatchBytes: limits.RequestBytes, BatchEvents: limits.PublishEvents,
			MaxScheduleAhead: limits.MaxScheduleAhead,
		},
	})
	s.cronos.Register(admitting(cronos.Methods, s.cronos.Status))
	healthpb.RegisterHealthServer(s.client, grpcapi.Identity{HealthServer: s.health, Cluster: cluster})
	reflection.Register(s.client)
	n.bootstrapper.Register(s.peer)
	m.transport.Register(s.peer)
	return s
}

// sweep periodically closes the connections of clients that have stalled while reading or sending,
// until ctx is done.
func (s *servers) sweep(ctx context.Context) {
	every(ctx, max(min(time.Second, s.waits.MaxWait/4), time.Millisecond), func() {
		if s.watches.Congested() {
			s.waits.NotePressure()
		}
		s.waits.Sweep()
	})
}

// waiting holds the servers of a node that has not joined a cluster yet. The peer server lets other
// nodes form a cluster with this node. The client servers reject ordinary requests with an error
// that explains how to form the cluster.
type waiting struct {
	client, peer *grpc.Server
	web          *httpapi.Server
	json         *httpapi.EtcdGateway
}

func (n *Node) wait() {
	api := grpcapi.NewUninitialized(n.bootstrapper, n.Address())
	api.Authorizer = auth.New(auth.Options{Mono: func() clock.Mono { return 0 }, Validity: 1, Audit: n.audit.log})
	// The cluster has no users or roles yet. Enable access control anyway, because the user root
	// can authenticate with a certificate alone.
	if n.self.FormsWithAccessControl {
		api.Authorizer.Install(rbac.NewSnapshot(rbac.Rules{On: true}, nil, nil, nil), 0)
	}
	peer := grpc.NewServer(peerServerOptions(n.Address())...)
	n.bootstrapper.Register(peer)
	n.serveWaiting(api, peer)
}

// serveWaiting serves the ports until the node starts as a member.
func (n *Node) serveWaiting(api *grpcapi.Uninitialized, peer *grpc.Server) {
	n.rejectClients(api, peer)
	// Close all replication connections from other nodes. Those nodes will reconnect.
	n.serveOn(peer, n.ports.Peer.PeerListener(func(c net.Conn) { _ = c.Close() }))
}

// rejectClients serves the client and HTTP ports until the node starts as a member. The node then
// also stops the server `peer`.
func (n *Node) rejectClients(api *grpcapi.Uninitialized, peer *grpc.Server) {
	w := &waiting{
		client: grpc.NewServer(append(clientServerOptions(), grpc.UnknownServiceHandler(api.Reject))...),
		peer:   peer,
		web: n.newHTTPAPI(httpapi.Options{
			MemoryLimiter: &admission.MemoryLimiter{Bytes: n.memory.requests}, Status: api.Status,
		}),
		json: n.newEtcdGateway(httpapi.EtcdOptions{
			Options:   httpapi.Options{MemoryLimiter: &admission.MemoryLimiter{Bytes: n.memory.requests}},
			Rejection: api.Reject(nil, nil),
		}),
	}
	api.Register(w.client)
	api.Register(w.web)
	n.mu.Lock()
	n.waiting = w
	n.mu.Unlock()
	n.serveClients(w.client, w.json)
	n.serveHTTPAPI(w.web)
}

// stop shuts the servers down gracefully, so that calls in flight can finish, including the Init
// call that formed the cluster.
func (w *waiting) stop() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	stopServer(ctx, w.client)
	w.json.Stop(ctx)
	w.web.Stop(ctx)
	stopServer(ctx, w.peer)
}

// newHTTPAPI returns an HTTP API server with no services registered yet.
func (n *Node) newHTTPAPI(o httpapi.Options) *httpapi.Server {
	o.Unary, o.Local, o.Streams, o.MaxWait = n.admin.Unary, n.ports.HTTP.Local(), n.ports.HTTP.Limit()/2,
		n.opts.ClientTimeout
	o.Host, _, _ = net.SplitHostPort(n.HTTPAddress())
	o.Authenticates = n.admin.AccessControlEnabled
	o.Stream = n.admin.Stream
	o.OnStreamRejected = n.notePollRejected
	return httpapi.New(o)
}

// newEtcdGateway returns a JSON gateway with no services registered yet.
func (n *Node) newEtcdGateway(o httpapi.EtcdOptions) *httpapi.EtcdGateway {
	o.Unary, o.Local, o.MaxWait = n.admin.Unary, n.ports.Client.Local(), n.opts.ClientTimeout
	o.Streams = n.ports.Client.Limit() / 2
	o.Host, _, _ = net.SplitHostPort(n.Address())
	o.Authenticates, o.Status = n.admin.AccessControlEnabled, etcd.StatusOf
	o.Stream = n.admin.Stream
	o.Version, o.Logger = etcd.APIVersion, n.opts.Logger
	if !n.opts.HTTPAPI {
		o.Rejection = fault.New(fault.Unimplemented,
			"this node does not serve etcd's JSON gateway, because it was started with --http-api=false")
	}
	return httpapi.NewEtcdGateway(o)
}

// serveClients runs the two servers that share the client port.
func (n *Node) serveClients(s *grpc.Server, json *httpapi.EtcdGateway) {
	forGRPC, forHTTP := n.ports.Client.ClientListeners()
	n.serveOn(s, forGRPC)
	n.work.Go(func() { json.Serve(forHTTP) })
}

// serveHTTPAPI mounts s on the HTTP port, if the HTTP API is enabled.
func (n *Node) serveHTTPAPI(s http.Handler) {
	if n.opts.HTTPAPI {
		n.admin.SetAPI(s)
	}
}

// stopServer lets a server finish its calls until ctx is done, and then cancels them.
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

// clientServerOptions returns the gRPC options that limit the resources that a client may use.
func clientServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxRecvMsgSize(32 << 20),   // a 16 MiB publish batch, plus headroom
		grpc.MaxConcurrentStreams(1024), // per connection
		// Reuse a pool of goroutines whose stacks have already grown. Calls beyond the pool size
		// get their own goroutines.
		grpc.NumStreamWorkers(256),
		grpc.ConnectionTimeout(5 * time.Second),
		grpc.MaxHeaderListSize(64 << 10),
		admission.Codec(),
		// The server's keepalive pings detect within 40 s that a client is gone or has stopped
		// reading its socket. The server also accepts pings from clients, up to one every 5 s,
		// because etcd clients are advised to send them.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 30 * time.Second, Timeout: 10 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}),
	}
}

// peerServerOptions returns the gRPC options that limit resource use on the peer port. If a client
// calls this port by mistake, the error tells it to use the address `clients` instead.
func peerServerOptions(clients string) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxConcurrentStreams(16),
		grpc.ConnectionTimeout(5 * time.Second),
		grpc.MaxRecvMsgSize(1 << 20),
		grpc.MaxHeaderListSize(16 << 10),
		grpc.UnknownServiceHandler(grpcapi.WrongPort(clients)),
	}
}
