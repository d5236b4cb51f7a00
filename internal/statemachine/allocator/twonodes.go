package allocator

import (
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A cluster of two nodes keeps one copy of each range (R6). If both nodes held ranges, the loss of
// either would lose data, and two nodes would be less safe than one. The ranges therefore stay with
// the system range, without which the cluster cannot run anyway. Its node is called the home node.

// stays reports whether a node is neither being decommissioned nor replaced.
func (v *View) stays(n *catalogue.Node) bool { return !v.drained(n.Node) && n.Peer != "" }

// stayingCount returns the number of nodes that stay, whether or not they are alive.
func (v *View) stayingCount() (count int) {
	for _, n := range v.Catalogue.Nodes.All() {
		if v.stays(n) {
			count++
		}
	}
	return count
}

// home returns the home node, or 0 unless the cluster has two nodes. After a cluster has shrunk,
// both have the system range, and the lower ID decides.
func (v *View) home() (id base.NodeID) {
	system := v.Catalogue.Range(base.SystemRange)
	if system == nil || v.stayingCount() != 2 {
		return 0
	}
	for _, n := range v.Catalogue.Nodes.All() {
		if r, member := system.ReplicaOn(n.Node); member && r.Role.IsNewVoter() && v.stays(n) {
			return n.Node
		}
	}
	return 0
}

// onlyHome returns the home node if it is among the given nodes, and otherwise all of them.
func (v *View) onlyHome(nodes []*catalogue.Node) []*catalogue.Node {
	home := v.home()
	if i := slices.IndexFunc(nodes, func(n *catalogue.Node) bool { return n.Node == home }); i >= 0 {
		return nodes[i : i+1]
	}
	return nodes
}

// strayed reports whether a range with the default replica count was created on another node than
// the home node, and is still there. A replica that has been moved has a higher ID. Gathering thus
// moves a range at most once, and never undoes a user's move, a drain or the relief of a full disk.
func (v *View) strayed(d *base.RangeDescriptor, home base.NodeID) bool {
	first := d.Replicas[0]
	return home != 0 && first.Node != home && first.Replica == 1 && v.requestedReplicas(d) == 0
}

// Gather returns new moves of ranges to the home node. The caller must store them in the catalogue.
func (p *Pass) Gather() (moves []catalogue.Move) {
	to := p.hosts[p.home()]
	if to == nil || !p.balances() || !p.Complete(p.now) || !slices.Contains(p.usable, to) {
		return nil
	}
	for d := range each(p.steady, p.chains) {
		if len(p.moves) >= maxShedMoves {
			break
		}
		_, moving := p.moves[d.Range]
		if moving || len(d.Replicas) != 1 || d.leader.node == 0 || !p.strayed(d.RangeDescriptor, to.id) {
			continue
		}
		m := catalogue.Move{Range: d.Range, From: d.Replicas[0].Node, To: to.id}
		if p.staysEven(to, d.Range) && p.MayMove(m) == nil {
			p.planMove(m)
			moves = append(moves, m)
		}
	}
	return moves
}

// SoleCopies returns the nodes of a cluster of two that hold the only replica of a range, in order.
// The result is empty for any other cluster.
func (v *View) SoleCopies() []base.NodeID {
	if v.stayingCount() != 2 {
		return nil
	}
	nodes := make(map[base.NodeID]bool)
	for _, d := range v.Catalogue.Ranges.All() {
		if d.Voters() <= 1 { // A move appends its new replica.
			nodes[d.Replicas[0].Node] = true
		}
	}
	return slices.Sorted(maps.Keys(nodes))
}

// NeedsBothNodes reports whether a cluster has shrunk to two nodes. Its ranges keep their voters,
// so the system range has no quorum without either node.
func (v *View) NeedsBothNodes() bool {
	system := v.Catalogue.Range(base.SystemRange)
	return system != nil && system.Voters() > 1 && v.stayingCount() == 2
}
