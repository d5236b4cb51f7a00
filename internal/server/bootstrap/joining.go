package bootstrap

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Join has the node join the cluster of the first peer that answers as a member, and returns the
// cluster and this node's id. A node that is in that cluster already is well; one that is in
// another stays there, and gets an error.
func (f *Bootstrapper) Join(ctx context.Context, peers []string) (base.ClusterID, base.NodeID, error) {
	err := error(fault.New(fault.Invalid, "no peer is named").WithRemedy("name the peer address of a member"))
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
		return fault.New(fault.Uninitialized, "peer %s belongs to no cluster yet", addr).
			WithRemedy("name a member, or form a new cluster with `almanac init`")
	}
	if f.self.Identity() == nil {
		if err := f.registerAt(ctx, addr); err != nil {
			return err
		}
	}
	if ours := f.self.Identity().Bootstrap.Cluster; ours != rep.Cluster {
		return fault.New(fault.WrongCluster, "node %s belongs to cluster %s, and peer %s to cluster %s",
			f.address(), ours, addr, rep.Cluster).
			WithRemedy("to move the node, start it with an empty --data-dir and --join %s", addr)
	}
	return nil
}

// Wait waits until the node has an identity, or ctx ends. The node that decides may offer
// one; if a founder belongs to a cluster already, this node registers there. It returns an
// error if the cluster needs a newer version.
func (f *Bootstrapper) Wait(ctx context.Context) error {
	t := time.NewTicker(300 * time.Millisecond)
	defer t.Stop()
	unreachable := unreachableLog{began: time.Now(), logged: make(map[string]bool), logger: f.logger}
	for f.self.Identity() == nil {
		for _, addr := range f.founders() {
			if addr == f.address() {
				continue
			}
			rep, err := describeFounder(ctx, f.dial, addr)
			unreachable.warnOnce(addr, err)
			if err == nil && !rep.Cluster.IsZero() {
				err := f.registerAt(ctx, addr)
				if fault.KindOf(err) == fault.Unimplemented {
					return err
				}
				if err != nil {
					f.logger.Warn("cannot register yet", "peer", addr, "err", err)
				}
				break
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-f.self.Joined():
			return nil
		case <-t.C:
		}
	}
	return nil
}

// unreachableLog tells once of each node in --join that it cannot be asked. Nodes that start together get
// a moment to answer.
type unreachableLog struct {
	began  time.Time
	logged map[string]bool
	logger *slog.Logger
}

func (s *unreachableLog) warnOnce(addr string, err error) {
	if f := fault.As(err); f != nil &&
		!s.logged[addr] && (f.Kind == fault.Invalid || time.Since(s.began) > 2*time.Second) {
		s.logged[addr] = true
		s.logger.Warn("waiting for a node in --join", "peer", addr, "err", f, "remedy", f.Remedy)
	}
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
		return fault.New(fault.Corrupt, "peer %s gave node %d of a cluster that does not add up", addr, rep.Node)
	}
	return f.self.joinLater(rep)
}

// FindMoved asks each node in --join, until it has answered, for its descriptor, and passes that to
// learn. It also learns where the system range is now. Addresses may have changed while this node
// was down, and an operator writes new ones in --join. Whatever --join says, a node with data stays
// in its cluster; it logs an error if a node in --join belongs to another one.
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

// find asks one node in --join; false if it did not answer as a member.
func (f *Bootstrapper) find(ctx context.Context, addr string, learn func([]base.NodeDescriptor)) bool {
	rep, err := describe(ctx, f.dial, addr)
	if err != nil || rep.Cluster.IsZero() {
		return false
	}
	id := f.self.Identity()
	if ours := id.Bootstrap.Cluster; rep.Cluster != ours {
		f.logger.Error("a node in --join belongs to another cluster, and this one stays where its data is from",
			"peer", addr, "its_cluster", rep.Cluster, "this_cluster", ours,
			"remedy", "to move this node give it an empty --data-dir; else take that peer out of --join")
		return true
	}
	if rep.Node.Node != id.Node {
		learn([]base.NodeDescriptor{rep.Node})
	}
	if err := f.self.Remember(id.Known, &rep.System); err != nil {
		f.logger.Warn("cannot remember where the system range is", "err", err)
	}
	return true
}
