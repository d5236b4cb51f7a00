// Package bootstrap forms a cluster and lets further nodes join it. It stores a node's identity and
// the addresses of the other nodes, and helps a node to find the cluster again after addresses have
// changed. What a node does once it has joined is outside this package.
//
// The nodes that form a cluster are its founders. The founder with the lowest peer address
// coordinates: it chooses the cluster ID and the node IDs, persists them, and offers them to the
// other founders.
//
// These calls use gRPC with JSON bodies on the peer port. They cannot use the regular node-to-node
// transport, because that requires an identity on both sides.
package bootstrap

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Bootstrapper runs one node's side of forming or joining a cluster. It is safe for concurrent use.
type Bootstrapper struct {
	self              *Self
	joins             []string // peer addresses from --join
	lookups           []Lookup // DNS names from --join
	dial, dialAnyHost Dial
	resolver          Resolver
	logger            *slog.Logger
	started           time.Time
	warned            sync.Map // see warnOnce
	member            atomic.Pointer[Member]
	deciding          sync.Mutex  // serializes the operations that can give this node an identity
	callers           callers     // the nodes that have called this one before it became a running member
	calledByMember    atomic.Bool // a node has dialed this one with the handshake of a cluster
}

// Member holds what a node needs in order to admit other nodes, once it has joined a cluster
// itself.
type Member struct {
	Directory *Directory
	// Register asks the placement service to assign an ID to a joining node. It returns that ID and
	// the list of the cluster's nodes.
	Register func(context.Context, *base.NodeDescriptor) (base.NodeID, []base.NodeDescriptor, error)
	// Level returns the cluster's feature level, as last seen by this node.
	Level func() uint32
	// ConfirmRebuild returns nil if every range can do without the stores of the given node.
	ConfirmRebuild func(ctx context.Context, node base.NodeID, request uint64) error
}

// Options configure a Bootstrapper.
type Options struct {
	Join []string // the values of --join; see ParseJoin
	Dial Dial
	// DialAnyHost is like Dial, but accepts a node's certificate for any host. The default is Dial.
	DialAnyHost Dial
	Resolver    Resolver // the default uses DNS
	Logger      *slog.Logger
}

// New returns a Bootstrapper.
func New(self *Self, o Options) (_ *Bootstrapper, err error) {
	f := &Bootstrapper{
		self: self, dial: o.Dial, dialAnyHost: o.DialAnyHost, resolver: o.Resolver, logger: o.Logger,
		started: time.Now(),
	}
	if f.dialAnyHost == nil {
		f.dialAnyHost = o.Dial
	}
	if f.resolver == nil {
		f.resolver = resolveByDNS
	}
	f.joins, f.lookups, err = ParseJoin(o.Join)
	return f, err
}

// SetMember records that the node is running as a cluster member and can admit other nodes.
func (f *Bootstrapper) SetMember(m *Member) { f.member.Store(m) }

// address returns the peer address that this node advertises.
func (f *Bootstrapper) address() string { return f.self.advertised.Peer }

// founders returns the sorted peer addresses of the nodes that form the cluster. The list consists
// of the addresses in --join and this node's address. The first node in the list coordinates the
// bootstrap.
func (f *Bootstrapper) founders() []string {
	list := append(slices.Clone(f.joins), f.address())
	slices.Sort(list)
	return slices.Compact(list)
}

// Init forms the cluster unless it already exists. It returns the cluster ID and this node's ID.
// `expect` is the number of founders. It may be 0, unless the node finds them by DNS.
func (f *Bootstrapper) Init(ctx context.Context, expect int) (base.ClusterID, base.NodeID, error) {
	if _, err := f.init(ctx, &initRequest{Expect: expect}); err != nil {
		return base.ClusterID{}, 0, err
	}
	return f.joined(ctx)
}

// joined waits until the node has joined a cluster, and returns the cluster ID and the node ID.
func (f *Bootstrapper) joined(ctx context.Context) (base.ClusterID, base.NodeID, error) {
	select {
	case <-f.self.Joined():
		id := f.self.Identity()
		return id.Bootstrap.Cluster, id.Node, nil
	case <-ctx.Done():
		return base.ClusterID{}, 0, ctx.Err()
	}
}

// init forms the cluster if it does not exist yet, and returns the cluster ID. It is safe to retry
// init, or to call it on several nodes concurrently. Every founding node forwards the call to the
// same coordinator, which chooses the cluster ID only once.
func (f *Bootstrapper) init(ctx context.Context, req *initRequest) (_ *base.ClusterID, err error) {
	founders := f.founders()
	if id := f.self.Identity(); id != nil &&
		(len(f.lookups) > 0 || founders[0] != f.address() || id.Node != 1 || len(id.Bootstrap.Nodes) == 1) {
		return &id.Bootstrap.Cluster, nil
	}
	if len(f.lookups) > 0 {
		founders, err = f.discoverFounders(ctx, req.Expect)
	} else if req.Expect != 0 && req.Expect != len(founders) {
		err = fault.New(fault.Invalid, "expected %d nodes, but --join names %d: %s",
			req.Expect, len(founders), enumerate(founders)).WithRemedy("correct --join, or omit --expect")
	}
	switch {
	case err != nil:
		return nil, err
	case founders == nil: // a concurrent call has formed the cluster, and Wait is about to join it
		cluster, _, err := f.joined(ctx)
		return &cluster, err
	case req.Founders != nil && !slices.Equal(req.Founders, founders):
		return nil, fault.New(fault.Invalid, "node %s found the nodes %s, but another node found %s",
			f.address(), enumerate(founders), enumerate(req.Founders)).
			WithRemedy("stop the surplus nodes, give all nodes the same --join, and run `almanac init` again")
	}
	if founders[0] != f.address() {
		if req.Expect != 0 {
			req.Founders = founders
		}
		if _, err := describeFounder(ctx, f.dial, founders[0]); err != nil {
			return nil, err
		}
		return call[base.ClusterID](ctx, f.dial, founders[0], "Init", req)
	}
	id, err := f.decide(ctx, founders)
	if err != nil {
		return nil, err
	}
	// Offer membership to the other founding nodes, even if an earlier call of init has already
	// chosen the cluster ID. That earlier call may have failed before a majority of the nodes
	// accepted its offer.
	return f.offerAll(ctx, id)
}

// decide chooses the cluster ID and the node IDs. It persists them before any other node is invited
// to the cluster. If this node already has an identity, decide returns that identity.
//
// Each founding node is normally recorded with its instance ID, which identifies the contents of
// its data directory. A founding node that does not respond is recorded without one. Such a node
// never creates its initial replicas. It gets new replicas when it registers later.
func (f *Bootstrapper) decide(ctx context.Context, founders []string) (*Identity, error) {
	f.deciding.Lock()
	defer f.deciding.Unlock()
	if id := f.self.Identity(); id != nil {
		return id, nil
	}
	nodes := make([]base.NodeDescriptor, len(founders))
	responded := 0
	forRestore := f.self.FormsForRestore
	for i, addr := range founders {
		nodes[i] = base.NodeDescriptor{Peer: addr}
		if addr == f.address() {
			nodes[i] = f.self.Descriptor()
			responded++
			continue
		}
		rep, err := describeFounder(ctx, f.dial, addr)
		switch {
		case fault.KindOf(err) == fault.Invalid:
			return nil, err
		case err != nil:
			continue
		case !rep.Cluster.IsZero():
			return nil, fault.New(fault.AlreadyExists,
				"peer %s already belongs to cluster %s; this node will join that cluster",
				addr, rep.Cluster).WithRemedy("wait a moment, then run `almanac cluster status`")
		}
		nodes[i] = rep.Node
		forRestore = forRestore || rep.ForRestore
		responded++
	}
	if responded <= len(founders)/2 {
		return nil, noMajority(responded, len(founders))
	}
	b, err := newBootstrap(nodes)
	if err != nil {
		return nil, err
	}
	if err := f.self.form(b, forRestore); err != nil {
		return nil, err
	}
	return f.self.Identity(), nil
}

func noMajority(responded, of int) *fault.Error {
	return fault.New(fault.Unavailable, "only %d of the %d nodes named in --join responded, but a majority is required",
		responded, of).
		WithRemedy("start the other nodes, then run `almanac init` again")
}

// known returns this node's current list of the cluster's nodes.
func (f *Bootstrapper) known() []base.NodeDescriptor {
	if m := f.member.Load(); m != nil {
		return m.Directory.List()
	}
	return f.self.Identity().Known
}

// offerAll offers membership to all other founders. It fails unless a majority of the founders,
// counting this node, accepts.
func (f *Bootstrapper) offerAll(ctx context.Context, id *Identity) (*base.ClusterID, error) {
	nodes := id.Bootstrap.Nodes
	errs := make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		if n.Node == id.Node {
			continue
		}
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
			defer cancel()
			_, errs[i] = call[struct{}](ctx, f.dial, n.Peer, "Offer", id.membership(n.Node, f.known()))
		})
	}
	wg.Wait()
	accepted := 0
	for i, err := range errs {
		switch {
		case err == nil:
			accepted++
		case fault.KindOf(err) == fault.WrongCluster:
			return nil, err
		default:
			f.logger.Warn("a founding node has not joined yet", "peer", nodes[i].Peer, "err", err)
		}
	}
	if accepted <= len(nodes)/2 {
		return nil, noMajority(accepted, len(nodes))
	}
	return &id.Bootstrap.Cluster, nil
}

// describe returns this node's descriptor. If the node has joined a cluster, the response also has
// the cluster ID and the descriptor of the system range.
func (f *Bootstrapper) describe(context.Context, *struct{}) (*describeReply, error) {
	d := &describeReply{Node: f.self.Descriptor(), ForRestore: f.self.FormsForRestore, Level: command.Level}
	if id := f.self.Identity(); id != nil {
		d.Cluster, d.System = id.Bootstrap.Cluster, id.System
	}
	return d, nil
}

// offer handles an invitation to join a cluster. A node accepts the first cluster that invites it,
// and persists that choice. It rejects all other clusters (R7).
func (f *Bootstrapper) offer(_ context.Context, req *membership) (*struct{}, error) {
	f.deciding.Lock()
	defer f.deciding.Unlock()
	if err := req.Bootstrap.Check(); err != nil {
		return nil, err
	}
	if nodes := len(req.Bootstrap.Nodes); req.Node == 0 || uint64(req.Node) > uint64(nodes) {
		return nil, fault.New(fault.Invalid,
			"the offer to join a new cluster is invalid: the cluster has %d nodes, but the offered node ID is %d",
			nodes, req.Node).
			WithRemedy("run the same release on all nodes")
	}
	if id := f.self.Identity(); id != nil {
		if id.Bootstrap.Cluster != req.Bootstrap.Cluster {
			return nil, fault.New(fault.WrongCluster, "node %s already belongs to cluster %s",
				f.address(), id.Bootstrap.Cluster).
				WithRemedy("remove its address from --join; or keep its data, and give it another, empty --data-dir")
		}
		return &struct{}{}, nil
	}
	own := req.Bootstrap.Nodes[req.Node-1] // a founder's ID is its 1-based position in the list
	if own.Peer != f.address() {
		return nil, fault.New(fault.Invalid, "node %s received a membership offer that was meant for %s",
			f.address(), own.Peer).
			WithRemedy("use the same addresses in --join on every node")
	}
	if own.Instance != f.self.Descriptor().Instance {
		return nil, fault.New(fault.Invalid,
			"the data directory of node %s has been replaced since the cluster was formed",
			f.address()).
			WithRemedy("wait for the node to register automatically")
	}
	return &struct{}{}, f.self.join(req)
}

// register assigns an ID to a joining node. Normally it gets the ID from the placement service.
//
// The exception is a founding node that missed the invitation to the new cluster. That node gets
// its original ID directly. The placement service may be unavailable, because it runs on the system
// range, which may need that node for a quorum.
func (f *Bootstrapper) register(ctx context.Context, n *joinRequest) (*membership, error) {
	id := f.self.Identity()
	if id == nil {
		return nil, fault.New(fault.Uninitialized, "node %s has not joined a cluster yet", f.address())
	}
	for flag, addr := range map[string]string{"advertise": n.Address, "advertise-peer": n.Peer} {
		if err := ports.CheckAddress(flag, addr, true); err != nil {
			return nil, err
		}
	}
	m := f.member.Load()
	if m == nil {
		return nil, fault.New(fault.Unavailable, "node %s is still starting", f.address())
	}
	if level := m.Level(); n.Level < level {
		return nil, fault.New(fault.Unimplemented,
			"the cluster uses feature level %d, which the version of Almanac on node %s does not support",
			level, n.Peer).
			WithRemedy("upgrade Almanac on that node")
	}
	founder := func(k base.NodeDescriptor) bool { return k.Peer == n.Peer && k.Instance == n.Instance }
	if i := slices.IndexFunc(id.Bootstrap.Nodes, founder); i >= 0 {
		return id.membership(id.Bootstrap.Nodes[i].Node, m.Directory.List()), nil
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	node, nodes, err := m.Register(ctx, &n.NodeDescriptor)
	if err != nil {
		return nil, err
	}
	return id.membership(node, nodes), nil
}
