// Package bootstrap turns processes into a cluster. It keeps what a node knows about itself and
// the other nodes. It lets one node decide about the cluster for all, and helps nodes that come
// late or have moved to find it. It does not know what a member does.
//
// Nodes use gRPC calls with JSON on the peer port for this. They cannot use the transport,
// because that needs an identity on both sides.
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
)

// Bootstrapper is a node's part in forming its cluster. Safe for concurrent use.
type Bootstrapper struct {
	self     *Self
	joins    []string // peer addresses in --join
	dial     Dial
	logger   *slog.Logger
	member   atomic.Pointer[Member]
	deciding sync.Mutex // one decision on the node's identity at a time
}

// Member has the parts of a member that help other nodes join.
type Member struct {
	Directory *Directory
	// Register asks placement for the id of a node, and returns it with the cluster's nodes.
	Register func(context.Context, *base.NodeDescriptor) (base.NodeID, []base.NodeDescriptor, error)
	// Level returns the cluster's feature level, as far as the node knows it.
	Level func() uint32
}

// New returns the part of a node that forms a cluster with the nodes in joins.
func New(self *Self, joins []string, dial Dial, logger *slog.Logger) *Bootstrapper {
	return &Bootstrapper{self: self, joins: joins, dial: dial, logger: logger}
}

// SetMember says that the node serves as a member, and can let others join.
func (f *Bootstrapper) SetMember(m *Member) { f.member.Store(m) }

// address is the peer address by which others know this node.
func (f *Bootstrapper) address() string { return f.self.advertised.Peer }

// founders returns the peer addresses that form the cluster, sorted: those of --join
// and this node's own. The first decides.
func (f *Bootstrapper) founders() []string {
	list := append(slices.Clone(f.joins), f.address())
	slices.Sort(list)
	return slices.Compact(list)
}

// Init forms the cluster, or returns the one that was formed, and this node's id in it.
func (f *Bootstrapper) Init(ctx context.Context) (base.ClusterID, base.NodeID, error) {
	if _, err := f.init(ctx, nil); err != nil {
		return base.ClusterID{}, 0, err
	}
	return f.joined(ctx)
}

// joined returns the cluster and this node's id, once the node has them.
func (f *Bootstrapper) joined(ctx context.Context) (base.ClusterID, base.NodeID, error) {
	select {
	case <-f.self.Joined():
		id := f.self.Identity()
		return id.Bootstrap.Cluster, id.Node, nil
	case <-ctx.Done():
		return base.ClusterID{}, 0, ctx.Err()
	}
}

// init forms the cluster, or says that it is formed. It may be called on several nodes
// at once and again after a failure: the first node in the sorted list decides, once.
func (f *Bootstrapper) init(ctx context.Context, _ *struct{}) (*base.ClusterID, error) {
	founders := f.founders()
	decides := founders[0] == f.address()
	if id := f.self.Identity(); id != nil && (!decides || id.Node != 1 || len(id.Bootstrap.Nodes) == 1) {
		return &id.Bootstrap.Cluster, nil
	}
	if !decides {
		if _, err := describeFounder(ctx, f.dial, founders[0]); err != nil {
			return nil, err
		}
		return call[base.ClusterID](ctx, f.dial, founders[0], "Init", struct{}{})
	}
	id, err := f.decide(ctx, founders)
	if err != nil {
		return nil, err
	}
	return f.offerAll(ctx, id) // also if it was decided before, so that a majority knows
}

// decide makes the cluster's identity and this node's, and saves them before any other node gets an
// offer. If the node has an identity already, decide returns that. The instance of a node that does
// not answer is unknown. Its replicas never begin; when it registers, it gets others in their
// place.
func (f *Bootstrapper) decide(ctx context.Context, founders []string) (*Identity, error) {
	f.deciding.Lock()
	defer f.deciding.Unlock()
	if id := f.self.Identity(); id != nil {
		return id, nil
	}
	nodes := make([]base.NodeDescriptor, len(founders))
	responded := 0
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
				"peer %s belongs to cluster %s already; this node will register there",
				addr, rep.Cluster).WithRemedy("wait a moment and see `almanac cluster status`")
		}
		nodes[i] = rep.Node
		responded++
	}
	if responded <= len(founders)/2 {
		return nil, noMajority(responded, len(founders))
	}
	b, err := newBootstrap(nodes)
	if err != nil {
		return nil, err
	}
	if err := f.self.join(&membership{Node: 1, Bootstrap: b, Closed: f.self.FormsClosed}); err != nil {
		return nil, err
	}
	return f.self.Identity(), nil
}

func noMajority(responded, of int) *fault.Error {
	return fault.New(fault.Unavailable, "only %d of the %d nodes named in --join answer", responded, of).
		WithRemedy("start the others, then run `almanac init` again")
}

// known returns the cluster's nodes as this member knows them.
func (f *Bootstrapper) known() []base.NodeDescriptor {
	if m := f.member.Load(); m != nil {
		return m.Directory.List()
	}
	return f.self.Identity().Known
}

// offerAll offers the cluster to the founders; a majority must have accepted.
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
			_, errs[i] = call[struct{}](ctx, f.dial, n.Peer, "Offer",
				membership{Node: n.Node, Bootstrap: id.Bootstrap, Known: f.known(), Closed: id.FormedClosed})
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

// describe returns this node's descriptor and its cluster.
func (f *Bootstrapper) describe(context.Context, *struct{}) (*describeReply, error) {
	d := &describeReply{Node: f.self.Descriptor()}
	if id := f.self.Identity(); id != nil {
		d.Cluster, d.System = id.Bootstrap.Cluster, id.System
	}
	return d, nil
}

// offer accepts the first cluster offered, durably, and refuses others (R7).
func (f *Bootstrapper) offer(_ context.Context, req *membership) (*struct{}, error) {
	f.deciding.Lock()
	defer f.deciding.Unlock()
	if err := req.Bootstrap.Check(); err != nil {
		return nil, err
	}
	if nodes := len(req.Bootstrap.Nodes); req.Node == 0 || uint64(req.Node) > uint64(nodes) {
		return nil, fault.New(fault.Invalid, "a cluster of %d nodes was offered, with the place of node %d",
			nodes, req.Node).
			WithRemedy("run the same release on all nodes")
	}
	if id := f.self.Identity(); id != nil {
		if id.Bootstrap.Cluster != req.Bootstrap.Cluster {
			return nil, fault.New(fault.WrongCluster, "node %s belongs to cluster %s",
				f.address(), id.Bootstrap.Cluster).
				WithRemedy("give it an empty --data-dir, or take it out of --join")
		}
		return &struct{}{}, nil
	}
	own := req.Bootstrap.Nodes[req.Node-1] // a founder's id is its place in the list
	if own.Peer != f.address() {
		return nil, fault.New(fault.Invalid, "node %s was offered the place of %s in a cluster", f.address(), own.Peer).
			WithRemedy("write the same addresses in --join on every node")
	}
	if own.Instance != f.self.Descriptor().Instance {
		return nil, fault.New(fault.Invalid, "node %s has a data directory that the cluster was not formed with",
			f.address()).
			WithRemedy("wait: it registers by itself")
	}
	return &struct{}{}, f.self.join(req)
}

// register gives a node its id. Placement decides, except about a founding instance that has missed
// the offer: the system range may need it for its majority.
func (f *Bootstrapper) register(ctx context.Context, n *joinRequest) (*membership, error) {
	id := f.self.Identity()
	if id == nil {
		return nil, fault.New(fault.Uninitialized, "node %s belongs to no cluster yet", f.address())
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
	if supported, level := max(n.Level, defaultLevel), m.Level(); supported < level {
		return nil, fault.New(fault.Unimplemented,
			"the cluster uses features of level %d, and the version of Almanac on node %s knows those up to %d",
			level, n.Peer, supported).
			WithRemedy("run a newer version on that node")
	}
	founder := func(k base.NodeDescriptor) bool { return k.Peer == n.Peer && k.Instance == n.Instance }
	if i := slices.IndexFunc(id.Bootstrap.Nodes, founder); i >= 0 {
		return &membership{
			Node:      id.Bootstrap.Nodes[i].Node,
			Bootstrap: id.Bootstrap,
			Known:     m.Directory.List(),
			Closed:    id.FormedClosed,
		}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	node, nodes, err := m.Register(ctx, &n.NodeDescriptor)
	if err != nil {
		return nil, err
	}
	return &membership{Node: node, Bootstrap: id.Bootstrap, Known: nodes, Closed: id.FormedClosed}, nil
}
