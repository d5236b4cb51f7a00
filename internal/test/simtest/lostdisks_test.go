package simtest

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// A node may lose both disks, unless one of its ranges has lost another replica that was not
// replaced yet. It starts with empty disks, as another instance, and placement has its replicas
// replaced. Any number of power losses may happen at the same time.

// freshDisks gives a node empty disks.
func (n *node) freshDisks() {
	n.log = memengine.New(memengine.Options{WAL: true, Fail: n.diskStep("log")})
	n.state = memengine.New(memengine.Options{Fail: n.diskStep("state")})
}

// loseDisks is the fault.
func (m *nemesis) loseDisks(n *node) {
	w := m.w
	if len(w.nodes) < 3 || w.cfg.Damage || w.nodes[0].placement == nil || !w.catalogued || !w.spares(n) {
		return // there is no second copy, or nobody to make one
	}
	m.lose(n)
}

func (m *nemesis) lose(n *node) {
	w := m.w
	w.tracef("nemesis: node %d loses its disks", n.id)
	w.count.DisksLost++
	if n.up {
		n.crash(w.partly)
		n.restartLater()
	}
	n.freshDisks()
	if !w.cfg.Mutation.is(startsEmpty) {
		n.instance++
	}
}

// spares says whether a node may be lost: in each of its ranges, no other member is, and the others
// are a majority, also while the members change.
func (w *World) spares(n *node) bool {
	for i := range w.ranges {
		d := &w.ranges[i]
		if _, member := d.ReplicaOn(n.id); !member {
			continue
		}
		if d.Protocol == base.ProtocolChain {
			if !w.survives(d, n) {
				return false
			}
			continue
		}
		voters := map[base.Role]int{}
		for _, r := range d.Replicas {
			if r.Node != n.id && w.gone(r) {
				return false
			}
			voters[r.Role]++
		}
		if voters[base.RoleVoter]+min(voters[base.RoleOutgoing], voters[base.RoleIncoming]) < 3 {
			return false
		}
	}
	return true
}

// gone says whether a replica will never come back.
func (w *World) gone(r base.ReplicaDescriptor) bool {
	n := w.node(r.Node)
	return n.left || n.leaves || r.Instance != n.instance
}

// whole says whether every range has at least three voters, or one on each node, and none of them
// is lost.
func (w *World) whole() bool {
	return !slices.ContainsFunc(w.ranges, func(d base.RangeDescriptor) bool {
		return len(d.Replicas) < min(3, len(w.nodes)) ||
			slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
				return !r.Role.Settled() || w.gone(r)
			})
	})
}

// Nodes lose their disks repeatedly, among all other faults.
func TestClusterSurvivesLostDisks(t *testing.T) {
	tier.Long(t)
	var sum Counts
	for seed := uint64(301); seed <= 310; seed++ {
		cfg := Config{Seed: seed, Faults: 20 * time.Second, LoseDisks: true}
		res := simulate(t, cfg)
		sum.add(&res.Counts)
		report(t, cfg, res)
	}
	t.Logf("%+v", sum)
	if sum.DisksLost < 10 {
		t.Errorf("disks were lost %d times", sum.DisksLost)
	}
}
