package simtest

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// A block of a node's state store may become unreadable, as long as each of the node's ranges has
// one other replica with a state that is as recent. Several replicas of a range are often damaged
// at once. The node finds the corruption, exits, and repairs its store when it starts.

// damage is the fault.
func (m *nemesis) damage(n *node) {
	w := m.w
	if !n.up || n.placement == nil ||
		slices.ContainsFunc(n.store.Replicas(), func(v *replica.Visible) bool { return !w.hasCopy(n, v) }) {
		return
	}
	for _, other := range w.nodes { // so that a crash does not make a copy older
		if other.up && other.state.Flush() != nil {
			return
		}
	}
	var keys [][]byte
	_ = engine.Scan(n.state, nil, nil, func(key, _ []byte) error {
		keys = append(keys, bytes.Clone(key))
		return nil
	})
	keys = append(keys, []byte{0xff})
	var at [4]int // the bounds of the file, and those of the block within them
	at[1] = w.rng.IntN(len(keys))
	if w.chance(0.2) {
		at[1] = w.rng.IntN(min(len(keys), len(w.ranges))) // the state records come first
	}
	at[2] = min(len(keys)-1, at[1]+1+w.rng.IntN(1<<w.rng.IntN(8)))
	at[0], at[3] = w.rng.IntN(at[1]+1), at[2]+w.rng.IntN(len(keys)-at[2])
	if at[1] == at[2] {
		return
	}
	w.tracef("nemesis: node %d cannot read its keys from %x to %x", n.id, keys[at[1]], keys[at[2]])
	w.count.Corruptions++
	n.crash(w.partly)
	n.state.Damage(keys[at[0]], keys[at[1]], keys[at[2]], keys[at[3]])
	n.corrupt = true
	n.restartLater()
}

// hasCopy reports whether another node could repair the replica v of node n.
func (w *World) hasCopy(n *node, v *replica.Visible) bool {
	return slices.ContainsFunc(w.nodes, func(other *node) bool {
		if other == n || !other.up || other.leaves {
			return false
		}
		has := other.store.Replica(v.Descriptor.Range)
		if has == nil || has.Applied.Index < v.Applied.Index {
			return false
		}
		own, _ := has.Descriptor.ReplicaOn(other.id)
		return own.Replica == has.Replica && own.Role.Settled()
	})
}

// repair does what a starting node does after it has found corruption. The process may die in it.
func (n *node) repair(logs *logstore.Store) error {
	if !n.corrupt {
		return nil
	}
	plan, err := store.PlanRepair(logs, n.state)
	if err == nil {
		err = plan.Run()
	}
	if err != nil {
		return err
	}
	n.w.tracef("node %d has damaged replicas of the ranges %v", n.id, plan.Damaged)
	n.corrupt = false
	n.w.count.Damaged += len(plan.Damaged)
	if n.w.cfg.Mutation.is(discardsLog) {
		b := logs.NewBatch()
		for _, r := range plan.Damaged {
			b.DeleteRange(r)
		}
		return b.Commit(true)
	}
	return nil
}

// unrepaired describes the damaged replicas, or returns "" if there are none.
func (w *World) unrepaired() (text string) {
	for _, n := range w.nodes {
		switch {
		case n.left:
		case n.corrupt:
			text += fmt.Sprintf("%v has not repaired its store; ", n)
		case n.up && len(n.store.Damaged()) > 0:
			text += fmt.Sprintf("%v has damaged replicas of the ranges %v; ", n, n.store.Damaged())
		}
	}
	return text
}

var corruptedClusters = []Config{
	{Nodes: 3, Protocol: base.ProtocolRaft}, {Nodes: 3, Protocol: base.ProtocolChain},
	{Nodes: 3, Protocol: base.ProtocolRaft, Merges: true}, {Grow: true, Protocol: base.ProtocolRaft},
	{Nodes: 5, Protocol: base.ProtocolChain}, {Nodes: 3, Switch: true},
}

// Blocks are corrupted on all nodes, among the other faults. Nothing is lost or read wrongly, and
// every replica is repaired.
func TestClusterSurvivesCorruption(t *testing.T) {
	tier.Long(t)
	var sum Counts
	for i, cfg := range corruptedClusters {
		for k := range uint64(max(1, *seeds)) {
			cfg.Seed, cfg.Faults, cfg.Damage = 400+*first+uint64(i)+10*k, 20*time.Second, true
			res := simulate(t, cfg)
			sum.add(&res.Counts)
			report(t, cfg, res)
		}
	}
	if t.Logf("%d corruptions damaged %d replicas", sum.Corruptions, sum.Damaged); sum.Damaged < 10 {
		t.Error("too few replicas were damaged")
	}
}
