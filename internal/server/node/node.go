// Package node creates, starts and stops everything in a process: ports, data directory and
// stores, and, once the node belongs to a cluster, transport, replicas, router and gateways. It
// starts each part after those that it needs, and stops them in reverse order. It does not know
// how clusters are formed, how data is replicated, or how clients are answered.
package node

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/gateway/admin"
	"github.com/almanacdb/almanac/internal/gateway/dashboard"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/server/logging"
)

// Node is a running process. Safe for concurrent use.
type Node struct {
	opts     Options
	started  time.Time
	memory   *memory
	failure  *failure
	admin    *admin.Server
	listener *observe.Listener
	audit    auditor

	ports        *ports.Ports
	tls          *tlsconn.Layer // nil: connections are not encrypted
	dial         bootstrap.Dial // connects to other nodes
	stores       stores
	self         *bootstrap.Self
	bootstrapper *bootstrap.Bootstrapper

	// certProblems describes what the last check found wrong with the certificate files.
	certProblems atomic.Pointer[[]string]

	cancel  context.CancelFunc
	work    sync.WaitGroup
	joining sync.WaitGroup // the goroutine that makes a waiting node a member

	mu      sync.Mutex
	waiting *waiting // until the node belongs to a cluster
	member  *member  // from then on
}

// Start brings a node up. It returns once the node answers clients: as a member of its
// cluster, or, with --join and an empty directory, to be formed into one.
func Start(o Options) (*Node, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	o.setDefaults()
	n := &Node{opts: o, started: time.Now(), memory: divideBudget(o.Memory), failure: newFailure(o.Logger)}
	n.memory.limitGo()
	var pages http.Handler
	if o.HTTPAPI { // they are its clients
		pages = dashboard.New()
	}
	n.admin = admin.New(admin.Options{
		Pages:           pages,
		Groups:          o.MetricsGroups,
		Version:         o.Version,
		Logger:          o.Logger,
		Address:         n.Address,
		Memory:          o.Memory,
		Parts:           func() []admin.MemoryPart { return n.memory.parts(&n.stores) },
		Disk:            n.stores.disk,
		Failed:          n.failure.get,
		LogDropped:      o.LogDropped,
		AuditLost:       n.audit.lost,
		CertificateEnds: n.certificateExpiry,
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

// open takes the ports and the data directory, which no other process may use.
func (n *Node) open() (err error) {
	o := &n.opts
	if err := o.checkCerts(); err != nil {
		return err
	}
	// The ports come first: a second node on the same ones fails before it touches a disk.
	n.ports, err = ports.Open(ports.Options{
		Listen: o.Listen, Peer: o.Peer, HTTP: o.HTTP, Advertise: o.Advertise, AdvertisePeer: o.AdvertisePeer,
		Joins: len(o.Join) > 0, Connections: o.Limits.Connections, Observe: n.listener,
	})
	if err != nil {
		return err
	}
	if limit := n.ports.Client.Limit(); limit < o.Limits.Connections {
		o.Logger.Warn("the limit of open files leaves room for fewer client connections than --max-connections; "+
			"raise it, by ulimit -n or LimitNOFILE",
			"connections", limit, "asked", o.Limits.Connections)
	}
	// The stores need Self, which reads its identity in them; Self needs the addresses.
	n.self = bootstrap.NewSelf(base.NodeDescriptor{
		Address: n.ports.Client.Address, Peer: n.ports.Peer.Address, HTTP: n.ports.HTTP.Address, Version: o.Version,
		Incarnation: base.Incarnation{Process: rand.Uint64()},
	}, o.Logger)
	n.self.FormsClosed = o.encrypts() && !o.Insecure // so root can prove who he is, and nobody comes in without proof
	n.stores = stores{
		self: n.self, memory: n.memory, adjust: o.Storage, logger: o.Logger, listener: n.listener, fail: n.failure.set,
	}
	if err := n.stores.open(o.DataDir); err != nil {
		return err
	}
	if err := n.encrypt(); err != nil {
		return err
	}
	n.bootstrapper = bootstrap.New(n.self, o.Join, n.dial, o.Logger)
	return nil
}

// begin serves: as a member if the node has an identity or makes a cluster of itself, else
// waiting to be formed into one.
func (n *Node) begin(ctx context.Context) error {
	if id := n.self.Identity(); id != nil && id.Closed {
		n.admin.Withhold() // Metrics and profiles need credentials, which the node cannot check yet.
	}
	// Health and metrics are there from the first moment to the last.
	http := n.ports.HTTP.Listener()
	n.work.Go(func() { _ = n.admin.HTTPServer().Serve(http) }) // ends when the server is closed
	n.work.Go(func() { n.memory.manageHeap(ctx) })
	if n.audit.log != nil {
		n.work.Go(func() { every(ctx, time.Minute, n.audit.log.Repeat) })
	}
	if n.tls != nil {
		n.work.Go(func() { n.watchCerts(ctx) })
	}
	if n.self.Identity() == nil && len(n.opts.Join) > 0 {
		n.wait()
		n.joining.Go(func() { n.join(ctx) })
		return nil
	}
	if n.self.Identity() == nil {
		if err := n.self.FormAlone(); err != nil {
			return err
		}
	}
	return n.serve(ctx)
}

// join turns a waiting node into a member.
func (n *Node) join(ctx context.Context) {
	n.opts.Logger.Info("waiting to be formed into a cluster", "command", "almanac init --endpoints "+n.Address())
	err := n.bootstrapper.Wait(ctx)
	if ctx.Err() != nil {
		return
	}
	if err == nil {
		err = n.serve(ctx)
	}
	if err != nil {
		n.failure.set(err)
	}
}

// serve makes the node a member.
func (n *Node) serve(ctx context.Context) error {
	m, err := newMember(n)
	if fault.KindOf(err) == fault.Corrupt {
		if err = n.stores.repair(err); err == nil {
			m, err = newMember(n)
		}
	}
	if err != nil {
		return err
	}
	n.mu.Lock()
	w := n.waiting
	n.waiting, n.member = nil, m
	n.mu.Unlock()
	if w != nil {
		w.stop() // the member's servers need its ports
	}
	return m.start(ctx)
}

// Stop stops the node in the reverse order of its start. The node refuses new requests, gives
// leadership to other nodes, and makes applied writes durable. When ctx ends, it cancels the calls
// that still run.
func (n *Node) Stop(ctx context.Context) {
	n.cancel()
	n.joining.Wait() // Stop ends the servers that it may have started
	n.admin.Stopping()
	n.mu.Lock()
	w, m := n.waiting, n.member
	n.mu.Unlock()
	if w != nil {
		w.stop()
	}
	if m != nil {
		m.stop(ctx)
	}
	_ = n.admin.HTTPServer().Close()
	n.work.Wait()
	n.close()
}

// close gives up the stores and the ports.
func (n *Node) close() {
	err := n.stores.close()
	if n.ports != nil {
		err = errors.Join(err, n.ports.Close())
	}
	n.audit.close()
	if err != nil {
		n.opts.Logger.Warn("closing", "err", err)
	}
}

// serveOn runs a server in a goroutine that Stop waits for.
func (n *Node) serveOn(s *grpc.Server, l net.Listener) {
	n.work.Go(func() { _ = s.Serve(l) }) // ends when the server is stopped
}

// Address returns the client address that the node advertises.
func (n *Node) Address() string { return n.ports.Client.Address }

// HTTPAddress returns the address that health checks and metrics are served at.
func (n *Node) HTTPAddress() string { return n.ports.HTTP.Address }

// PeerAddress returns the peer address that the node advertises.
func (n *Node) PeerAddress() string { return n.ports.Peer.Address }

// DataDir returns the absolute path of the data directory.
func (n *Node) DataDir() string { return n.stores.dir.Path() }

// Failed delivers the error that the node can't go on with. It delivers nil if the node has left
// its cluster.
func (n *Node) Failed() <-chan error { return n.failure.errs }
