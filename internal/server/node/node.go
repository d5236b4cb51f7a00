// Package node wires together the components of an Almanac process. Every node has network ports, a
// data directory and two stores. Once the node belongs to a cluster, it also has a transport,
// replicas, a router and gateways.
//
// The package starts each component after its dependencies, and stops the components in reverse
// order. Other packages implement cluster bootstrap, replication and request handling.
package node

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/gateway/admin"
	"github.com/almanacdb/almanac/internal/gateway/dashboard"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/server/logging"
	"github.com/almanacdb/almanac/internal/server/tracing"
)

// Node is a running Almanac server. It is safe for concurrent use.
type Node struct {
	opts     Options
	started  time.Time
	memory   *memory
	failure  *failure
	admin    *admin.Server
	listener *observe.Listener
	audit    auditor
	exporter *tracing.Exporter // nil if tracing is off, and until the node has joined a cluster
	tracer   trace.Tracer      // likewise

	ports        *ports.Ports
	tls          *tlsconn.Layer // nil if TLS is disabled
	dial         bootstrap.Dial // connects to other nodes
	stores       stores
	self         *bootstrap.Self
	saved        *bootstrap.Identity // the copy outside the stores, as of the start; nil if it is unreadable
	bootstrapper *bootstrap.Bootstrapper

	// certProblems lists the problems that were found when the certificate files were last checked.
	certProblems atomic.Pointer[[]string]
	// pollRejectedAt is when the HTTP API last had no slot for a poll or a stream.
	pollRejectedAt atomic.Pointer[time.Time]
	// clockErrorMS is the result of the last call of member.checkClock.
	clockErrorMS atomic.Int64

	cancel  context.CancelFunc
	work    sync.WaitGroup
	joining sync.WaitGroup // tracks the goroutine that waits until the node can serve

	mu      sync.Mutex
	waiting *waiting // set while the node waits to join a cluster, or for its peers' release
	member  *member  // set once the node has joined a cluster
}

// Start starts a node, and returns once the node accepts client connections. If --join is set and
// the data directory is empty, the node then waits to join a cluster. It also waits if it must
// first check the cluster's release, or listen for a cluster; see upgrade.go and founding.go.
// Otherwise it serves as a member immediately.
func Start(o Options) (*Node, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	o.setDefaults()
	n := &Node{opts: o, started: time.Now(), memory: divideBudget(o.Memory), failure: newFailure(o.Logger)}
	if o.OwnsProcess {
		n.memory.limitGo()
	}
	var pages http.Handler
	if o.HTTPAPI { // the dashboard is a client of the HTTP API
		pages = dashboard.New()
	}
	n.admin = admin.New(admin.Options{
		Pages:             pages,
		Groups:            o.MetricsGroups,
		Version:           o.Version,
		Logger:            o.Logger,
		Address:           n.Address,
		Memory:            o.Memory,
		Parts:             func() []admin.MemoryPart { return n.memory.parts(&n.stores) },
		Disk:              n.disk,
		Failed:            n.failure.get,
		LogDropped:        o.LogDropped,
		AuditLost:         n.audit.lost,
		CertificateExpiry: n.certificateExpiry,
		ClockError:        n.clockError,
		SlowRequest:       o.SlowRequest,
	})
	n.audit.open(o.Audit, o.Logger)
	n.listener = observe.Join(logging.Listener(o.Logger), n.admin.Listener())
	if err := n.open(); err != nil {
		n.close()
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	n.cancel = cancel
	if err := n.begin(ctx); err != nil {
		n.Stop(ctx)
		return nil, err
	}
	return n, nil
}

// open binds the node's ports and locks its data directory, so that no other process can use them.
func (n *Node) open() (err error) {
	o := &n.opts
	if err := o.checkCerts(); err != nil {
		return err
	}
	// Open the ports first, so that a second node with the same ports fails before it touches the
	// disk.
	n.ports, err = ports.Open(ports.Options{
		Listen: o.Listen, Peer: o.Peer, HTTP: o.HTTP, Advertise: o.Advertise, AdvertisePeer: o.AdvertisePeer,
		Joins: len(o.Join) > 0, Connections: o.Limits.Connections, Observe: n.listener,
	})
	if err != nil {
		return err
	}
	if limit := n.ports.Client.Limit(); limit < o.Limits.Connections {
		o.Logger.Warn("the open file limit allows fewer client connections than --max-connections; "+
			"raise it with ulimit -n or LimitNOFILE",
			"connections", limit, "asked", o.Limits.Connections, "peer_connections", n.ports.Peer.Limit())
	}
	// The order matters here. n.self needs the addresses of the open ports. It must exist before
	// the stores are opened, because they load the node's identity into it.
	n.self = bootstrap.NewSelf(base.NodeDescriptor{
		Address: n.ports.Client.Address, Peer: n.ports.Peer.Address, HTTP: n.ports.HTTP.Address, Version: o.Version,
		Incarnation: base.Incarnation{Process: rand.Uint64()},
	}, o.Logger)
	// If TLS is mandatory, a new cluster starts with access control enabled. This locks no one out,
	// because the user root can authenticate with a certificate.
	n.self.FormsWithAccessControl = o.encrypts() && !o.Insecure
	n.self.FormsForRestore = o.ForRestore
	n.stores = stores{
		self: n.self, memory: n.memory, adjust: o.Storage, logger: o.Logger, listener: n.listener, fail: n.failure.set,
		dial: sync.OnceValues(func() (bootstrap.Dial, error) {
			err := n.encrypt()
			return n.dial, err
		}),
	}
	if err := n.stores.lock(o.DataDir); err != nil {
		return err
	}
	// Loading changes the stores, so it waits if the earlier release may have to open them again.
	// Without a readable copy of the identity, only the stores can tell.
	n.saved, _ = bootstrap.SavedIdentity(n.stores.dir)
	if !n.stores.mustAskPeers(n.saved) {
		if err := n.stores.load(); err != nil {
			return err
		}
	}
	if _, err := n.stores.dial(); err != nil {
		return err
	}
	joining := bootstrap.Options{Join: o.Join, Dial: n.dial, Resolver: o.Resolver, Logger: o.Logger}
	if n.tls != nil {
		joining.DialAnyHost = n.tls.DialAnyHost
	}
	n.bootstrapper, err = bootstrap.New(n.self, joining)
	return err
}

// identity returns the node's identity, even before its stores are loaded. It returns nil if the
// node has not joined a cluster.
func (n *Node) identity() *bootstrap.Identity { return cmp.Or(n.self.Identity(), n.saved) }

// begin starts serving. The node serves as a cluster member if it has joined a cluster before, or
// if it forms a single-node cluster. Otherwise it waits to join a cluster.
func (n *Node) begin(ctx context.Context) error {
	id := n.identity()
	if id != nil && id.AccessControl {
		// Deny access to metrics and profiles for now. They require credentials, which the node
		// cannot check yet.
		n.admin.RequireAuthorizer()
	}
	// The HTTP server for health checks and metrics is the first to start and the last to stop.
	http := n.ports.HTTP.Listener()
	n.work.Go(func() { _ = n.admin.HTTPServer().Serve(http) }) // returns when the server is closed
	if n.opts.OwnsProcess {
		n.work.Go(func() { n.memory.manageHeap(ctx) })
	}
	if n.audit.log != nil {
		n.work.Go(func() { every(ctx, time.Minute, n.audit.log.FlushRepeats) })
	}
	if n.tls != nil {
		n.work.Go(func() { n.watchCerts(ctx) })
	}
	switch {
	case id == nil && len(n.opts.Join) > 0:
		n.wait()
		n.startLater(ctx, n.join)
	case id == nil && n.opts.ListensFirst && !n.opts.ForRestore:
		n.listen(ctx)
	case id == nil:
		return n.found(ctx)
	case n.stores.mustAskPeers(id):
		n.waitUnconverted(id)
		n.startLater(ctx, func(ctx context.Context) error { return n.upgrade(ctx, id) })
	case n.stores.converted() || !id.HasPeers():
		return n.resume(ctx)
	default: // The node has just joined, and may have to wait for a heartbeat response.
		n.startLater(ctx, n.resume)
	}
	return nil
}

// startLater runs a way of becoming a member that may wait for other nodes.
func (n *Node) startLater(ctx context.Context, start func(context.Context) error) {
	n.joining.Go(func() {
		err := start(ctx)
		if err != nil && ctx.Err() == nil {
			n.failure.set(err)
		}
	})
}

// resume starts a node that has been a member before.
func (n *Node) resume(ctx context.Context) error {
	if err := n.bootstrapper.CheckOriginal(ctx); err != nil {
		return n.stores.markRejected(err.Error())
	}
	return n.serve(ctx)
}

// join waits until the node has joined a cluster, and then starts it as a member.
func (n *Node) join(ctx context.Context) error {
	command := "almanac init --endpoints " + n.Address()
	if _, lookups, _ := bootstrap.ParseJoin(n.opts.Join); len(lookups) > 0 {
		command += " --expect N"
	}
	n.opts.Logger.Info("waiting for the cluster to be initialized", "command", command)
	if err := cmp.Or(n.bootstrapper.Wait(ctx), ctx.Err()); err != nil {
		return err
	}
	return n.serve(ctx)
}

// serve creates and starts the components of a cluster member.
func (n *Node) serve(ctx context.Context) error {
	if err := n.stores.convertIfProven(n.self.Identity()); err != nil {
		return err
	}
	if err := n.startTracing(); err != nil {
		return err
	}
	var m *member
	create := func() (err error) {
		m, err = newMember(n)
		return err
	}
	if err := n.stores.recoverFrom(create(), create); err != nil {
		return err
	}
	n.stores.dropUnlisted()
	n.mu.Lock()
	w := n.waiting
	n.waiting, n.member = nil, m
	n.mu.Unlock()
	if w != nil {
		w.stop() // free the ports: stop the servers that ran while the node waited
	}
	return m.start(ctx)
}

// startTracing starts the export to a collector, if there is one. The node must have its ID.
func (n *Node) startTracing() (err error) {
	o, id := &n.opts, n.self.Identity()
	if o.OTLPEndpoint == "" {
		return nil
	}
	export := tracing.Options{
		Endpoint: o.OTLPEndpoint, Version: o.Version, Cluster: id.Bootstrap.Cluster, Node: id.Node,
		Dropped: n.admin.CountDroppedSpans, Logger: o.Logger,
	}
	if o.OTLPMetrics {
		export.Metrics = n.admin.Metrics()
	}
	if n.exporter, err = tracing.Start(export); err != nil {
		return err
	}
	n.tracer = n.exporter.Tracer()
	n.admin.SetTracer(n.tracer, o.TraceSample)
	return nil
}

// Stop stops the node's components, in the reverse of the order in which they started. The node
// rejects new requests, transfers leadership to other nodes, and makes applied writes durable. When
// ctx is done, Stop cancels the calls that are still running.
func (n *Node) Stop(ctx context.Context) {
	n.cancel()
	n.joining.Wait() // wait, so that no server starts after the others have been stopped
	n.admin.SetStopping()
	n.mu.Lock()
	w, m := n.waiting, n.member
	n.mu.Unlock()
	if w != nil {
		w.stop()
	}
	if m != nil {
		m.stop(ctx)
	}
	if n.exporter != nil {
		n.exporter.Stop()
	}
	_ = n.admin.HTTPServer().Close()
	n.work.Wait()
	n.close()
}

// close releases the stores and the ports.
func (n *Node) close() {
	err := n.stores.close()
	if n.ports != nil {
		err = errors.Join(err, n.ports.Close())
	}
	n.audit.close()
	if err != nil {
		n.opts.Logger.Warn("cannot close the stores or ports", "err", err)
	}
}

// serveOn runs a server in a goroutine that Stop waits for.
func (n *Node) serveOn(s *grpc.Server, l net.Listener) {
	n.work.Go(func() { _ = s.Serve(l) }) // returns when the server is stopped
}

// Address returns the client address that the node advertises.
func (n *Node) Address() string { return n.ports.Client.Address }

// HTTPAddress returns the address at which the node serves health checks and metrics.
func (n *Node) HTTPAddress() string { return n.ports.HTTP.Address }

// PeerAddress returns the peer address that the node advertises.
func (n *Node) PeerAddress() string { return n.ports.Peer.Address }

// DataDir returns the absolute path of the data directory.
func (n *Node) DataDir() string { return n.stores.dir.Path() }

// Failed returns a channel that receives one value when the process must exit. The value is the
// node's fatal error, or nil if the node has left its cluster and should exit cleanly.
func (n *Node) Failed() <-chan error { return n.failure.errs }
