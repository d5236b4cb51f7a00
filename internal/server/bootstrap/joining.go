package bootstrap

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Join adds this node to an existing cluster, and returns the cluster ID and this node's ID. It
// tries the given peers in order, and joins through the first one that belongs to a cluster. Join
// also succeeds if this node is already in that cluster. If this node is in a different cluster,
// Join fails and changes nothing.
func (f *Bootstrapper) Join(ctx context.Context, peers []string) (base.ClusterID, base.NodeID, error) {
	err := error(fault.New(fault.Invalid, "no peer address was given").
		WithRemedy("pass the peer address of a node in the cluster"))
	for _, addr := range peers {
		if err = f.joinAt(ctx, addr); err == nil {
			return f.joined(ctx)
		}
	}
	return base.ClusterID{}, 0, err
}

func (f *Bootstrapper) joinAt(ctx context.Context, addr string) error {
	rep, err := describe(ctx, f.dial, addr)
	if err != nil {
		return err
	}
	if rep.Cluster.IsZero() {
		return fault.New(fault.Uninitialized, "peer %s has not joined a cluster yet", addr).
			WithRemedy("pass the address of a node in the cluster, or form a new cluster with `almanac init`")
	}
	if f.self.Identity() == nil {
		if err := f.registerAt(ctx, addr); err != nil {
			return err
		}
	}
	if ours := f.self.Identity().Bootstrap.Cluster; ours != rep.Cluster {
		return fault.New(fault.WrongCluster, "node %s belongs to cluster %s, but peer %s belongs to cluster %s",
			f.address(), ours, addr, rep.Cluster).
			WithRemedy("to move the node, keep its data, and start it with another, empty --data-dir and --join %s",
				addr)
	}
	return nil
}

// Wait blocks until the node has joined a cluster or ctx is done. The node joins in one of two
// ways:
//   - When a new cluster is formed, one of its founding nodes offers membership to this node, which
//     accepts.
//   - If a node listed in --join already belongs to a cluster, Wait registers with that node.
//
// Wait returns an error if the cluster requires a newer version of Almanac.
func (f *Bootstrapper) Wait(ctx context.Context) error {
	join, interval := f.joinListed, 300*time.Millisecond
	if len(f.lookups) > 0 {
		join, interval = f.joinDiscovered, lookupInterval
	}
	// An offer can arrive while this node is still asking addresses that do not respond.
	asking, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-f.self.Joined():
			cancel()
		case <-asking.Done():
		}
	}()
	for f.self.Identity() == nil && asking.Err() == nil {
		if err := join(asking); err != nil {
			return err
		}
		select {
		case <-asking.Done():
		case <-time.After(interval):
		}
	}
	return nil
}

// joinListed registers with the first member of a cluster among the addresses in --join.
func (f *Bootstrapper) joinListed(ctx context.Context) error {
	for _, addr := range f.founders() {
		if addr == f.address() {
			continue
		}
		rep, err := describeFounder(ctx, f.dial, addr)
		if err == nil && !rep.Cluster.IsZero() {
			return f.tryRegister(ctx, addr)
		}
		// Stay silent at first, because nodes that are started together need some time.
		if e := fault.As(err); e != nil && ctx.Err() == nil &&
			(e.Kind == fault.Invalid || time.Since(f.started) > 2*time.Second) {
			f.warnOnce(addr, "waiting for a node in --join", "peer", addr, "err", e, "remedy", e.Remedy)
		}
	}
	return nil
}

// tryRegister registers with a member. It returns only an error that no retry can fix.
func (f *Bootstrapper) tryRegister(ctx context.Context, addr string) error {
	err := f.registerAt(ctx, addr)
	if fault.KindOf(err) == fault.Unimplemented {
		return err
	}
	if err != nil && ctx.Err() == nil {
		f.logger.Warn("cannot register with the cluster yet", "peer", addr, "err", err)
	}
	return nil
}

func (f *Bootstrapper) registerAt(ctx context.Context, addr string) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	rep, err := call[membership](ctx, f.dial, addr, "Register", joinRequest{f.self.Descriptor(), command.Level})
	if err != nil {
		return err
	}
	f.deciding.Lock()
	defer f.deciding.Unlock()
	if f.self.Identity() != nil {
		return nil
	}
	if err := rep.Bootstrap.Check(); err != nil || rep.Node == 0 {
		return fault.New(fault.Corrupt, "peer %s returned an invalid node ID (%d) or cluster configuration",
			addr, rep.Node)
	}
	return f.self.joinLater(rep)
}

// FindMoved rediscovers the cluster after a restart. If other nodes changed their addresses while
// this node was down, an administrator lists the new addresses in --join. FindMoved polls each of
// those addresses until a node responds. It then passes that node's descriptor to the callback
// `learn`, and saves the current location of the system range.
//
// A node that has data never changes clusters. If a node in --join belongs to a different cluster,
// FindMoved only logs an error.
func (f *Bootstrapper) FindMoved(ctx context.Context, learn func([]base.NodeDescriptor)) {
	t := time.NewTicker(time.Second)
	defer t.Stop()
	for left := slices.Clone(f.joins); ; {
		left = slices.DeleteFunc(left, func(addr string) bool {
			return addr == f.address() || f.find(ctx, addr, learn)
		})
		if len(left) == 0 {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
	}
}

// find queries one address from --join. It returns true if a node responds and belongs to a
// cluster.
func (f *Bootstrapper) find(ctx context.Context, addr string, learn func([]base.NodeDescriptor)) bool {
	rep, err := describeFrom(ctx, f.dial, addr, f.address())
	return err == nil && f.learnFrom(rep, learn)
}

// learnFrom records the addresses in a peer's description. It returns false if the peer belongs to
// no cluster, or has not started as a member yet.
func (f *Bootstrapper) learnFrom(rep *describeReply, learn func([]base.NodeDescriptor)) bool {
	if rep.Cluster.IsZero() {
		return false
	}
	id := f.self.Identity()
	if ours := id.Bootstrap.Cluster; rep.Cluster != ours {
		if _, logged := f.warned.LoadOrStore(rep.Node.Peer+" cluster", true); !logged {
			f.logger.Error("a node in --join belongs to a different cluster; this node stays in its own cluster",
				"peer", rep.Node.Peer, "its_cluster", rep.Cluster, "this_cluster", ours,
				"remedy", "remove that peer from --join; or to move this node, keep its data, and give it another, "+
					"empty --data-dir")
		}
		return true
	}
	if rep.Node.Incarnation == (base.Incarnation{}) {
		return false // The peer is in AwaitRelease, and a new address needs a newer incarnation.
	}
	if rep.Node.Node != id.Node {
		learn([]base.NodeDescriptor{rep.Node})
	}
	if err := f.self.Remember(id.Known, &rep.System); err != nil {
		f.logger.Warn("cannot save the location of the system range", "err", err)
	}
	return true
}
