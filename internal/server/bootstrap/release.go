package bootstrap

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A node assumes that its cluster has at least command.MinLevel (K12). If its data directory does
// not prove that, the node must first rule out that the cluster still runs an earlier release.

const (
	// releaseInterval is the pause between two rounds of questions about the peers' release.
	releaseInterval = 300 * time.Millisecond
	// releaseLogInterval is how often the node logs that it is still waiting for their answers.
	releaseLogInterval = 10 * time.Second
)

// UpgradeRemedy names both ways to upgrade a cluster that is below command.MinLevel.
const UpgradeRemedy = "either start this node with the cluster's current release, upgrade one release at a time " +
	"to 0.5.0, run `almanac cluster finalize`, and then upgrade to this release; or stop all nodes, and then " +
	"start them all with this release"

// callers is a set of at most maxResolved peer addresses. It is safe for concurrent use.
type callers struct {
	mu        sync.Mutex
	addresses []string
}

func (c *callers) add(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if addr != "" && len(c.addresses) < maxResolved && !slices.Contains(c.addresses, addr) {
		c.addresses = append(c.addresses, addr)
	}
}

func (c *callers) list() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.addresses)
}

// RegisterUnconverted is like Register, for a member that is in AwaitRelease. Such a node tells
// others who it is and which release it runs, and rejects all other calls with `reason`.
func (f *Bootstrapper) RegisterUnconverted(s grpc.ServiceRegistrar, id *Identity, reason error) {
	// The descriptor has no incarnation, because this process has not counted its start yet.
	self := f.self.Descriptor()
	self.Node = id.Node
	self.Instance = id.Instance
	self.Incarnation = base.Incarnation{}
	reply := &describeReply{Node: self, Cluster: id.Bootstrap.Cluster, System: id.System, Level: command.Level}
	f.registerDescription(s, reply, reason)
}

// registerDescription adds a bootstrap service that only describes this node, and notes who asks.
// It rejects all other calls with `reason`.
func (f *Bootstrapper) registerDescription(s grpc.ServiceRegistrar, reply *describeReply, reason error) {
	describe := func(_ context.Context, req *describeRequest) (*describeReply, error) {
		f.callers.add(req.From)
		return reply, nil
	}
	methods := []grpc.MethodDesc{method("Describe", describe)}
	reject := func(context.Context, *struct{}) (*struct{}, error) { return nil, reason }
	for _, name := range []string{"Init", "Offer", "Register", "ConfirmRebuild"} {
		methods = append(methods, method(name, reject))
	}
	s.RegisterService(&grpc.ServiceDesc{ServiceName: serviceName, HandlerType: (*any)(nil), Methods: methods}, f)
}

// AwaitRelease returns nil once a majority of the system range's voters runs this release, so that
// the nodes of an earlier release cannot form a working cluster. It returns an Invalid error if any
// node of the cluster answers with an earlier release.
//
// It does not count all known nodes, because that list keeps the removed ones. Their majority might
// never answer.
func (f *Bootstrapper) AwaitRelease(ctx context.Context, id *Identity) error {
	nextLog := time.Now().Add(2 * time.Second) // Nodes that start together need some time.
	for {
		missing, err := f.missingVoters(ctx, id)
		if err != nil || missing == nil {
			return err
		}
		if time.Now().After(nextLog) {
			nextLog = time.Now().Add(releaseLogInterval)
			f.logger.Warn("the data directory is from an earlier release; waiting for a majority of the nodes "+
				"to run this release", "missing_nodes", missing,
				"remedy", "start those nodes with this release; if their addresses have changed, list them in --join")
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(releaseInterval):
		}
	}
}

// missingVoters asks all nodes for their release. It returns the voters of the system range that
// have not answered, or nil if a majority has.
func (f *Bootstrapper) missingVoters(ctx context.Context, id *Identity) (missing []base.NodeID, err error) {
	system := id.System
	answered := map[base.NodeID]bool{id.Node: true}
	// A majority does not end the round, because a slower answer may come from an earlier release.
	f.describeAll(ctx, f.peerAddresses(ctx, id), func(addr string, reply *describeReply, callErr error) bool {
		if callErr != nil {
			f.warnSilent(addr, "a peer does not answer", callErr)
			return true
		}
		if reply.Cluster != id.Bootstrap.Cluster {
			return true
		}
		if reply.Level < command.Level {
			err = earlierRelease(&reply.Node)
			return false
		}
		answered[reply.Node.Node] = true
		if reply.System.ConfigEpoch > system.ConfigEpoch {
			system = reply.System
		}
		return true
	})
	if err != nil {
		return nil, err
	}
	if ctx.Err() != nil { // The round is incomplete.
		return nil, ctx.Err()
	}
	absent := make(map[base.ReplicaID]bool)
	for _, r := range system.Replicas {
		if !answered[r.Node] {
			absent[r.Replica] = true
			missing = append(missing, r.Node)
		}
	}
	if system.Survives(absent) {
		return nil, nil
	}
	return missing, nil
}

// peerAddresses returns the last known addresses of the other nodes, those that --join finds, and
// those of the nodes that have asked this one.
func (f *Bootstrapper) peerAddresses(ctx context.Context, id *Identity) []string {
	addresses := append(f.joinAddresses(ctx), f.callers.list()...)
	for _, n := range NewDirectory(id.Bootstrap.Nodes, id.Known).List() {
		if n.Node != id.Node && n.Peer != "" {
			addresses = append(addresses, n.Peer)
		}
	}
	slices.Sort(addresses)
	return slices.Compact(addresses)
}

func earlierRelease(n *base.NodeDescriptor) error {
	return fault.New(fault.Invalid,
		"a rolling upgrade must start from 0.5.0, finalized, but this node's data directory is older, and "+
			"node %d at %s still runs an earlier release", n.Node, n.Peer).WithRemedy(UpgradeRemedy)
}
