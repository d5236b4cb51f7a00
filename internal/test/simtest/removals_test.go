package simtest

// dieAtRemoval has the next node die that is told to remove a replica: in one of the writes that
// the removal takes, or a little before or after. In a growing cluster most such replicas were
// split, and the node still has the other half.
func (m *nemesis) dieAtRemoval(*node) { m.w.removing = true }

// dieRemoving arms the node's death if it is time for that.
func (n *node) dieRemoving() {
	w := n.w
	if !w.removing || !w.harm || n.armed != 0 {
		return
	}
	w.removing = false
	n.armed, n.armedAt, n.survive = 1+w.rng.IntN(4), "log commit", w.partly
	if w.chance(0.3) {
		n.armed, n.armedAt = 1+w.rng.IntN(30), ""
	}
	w.count.Removals++
	w.tracef("nemesis: node %d will die while it removes a replica, at its point %d %s", n.id, n.armed, n.armedAt)
}
