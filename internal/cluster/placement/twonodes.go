package placement

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// twoNodeAdvice reports that a cluster of two nodes tolerates no more failures than a single node.
func (t *term) twoNodeAdvice() []wire.Problem {
	nodes := t.view.SoleCopies()
	var text string
	switch {
	case t.view.NeedsBothNodes():
		text = "the cluster has shrunk to two nodes, and stops if either is down"
		if len(nodes) > 0 {
			text += "; some of its data has only one copy, which is " + whereCopiesAre(nodes)
		}
	case len(nodes) > 0:
		text = "a cluster of two nodes keeps only one copy of its data, which is " + whereCopiesAre(nodes)
	default:
		return nil
	}
	return []wire.Problem{{Text: text + "; start a third node to get three copies", Nodes: nodes, Advice: true}}
}

func whereCopiesAre(nodes []base.NodeID) string {
	if len(nodes) == 1 {
		return fmt.Sprintf("on node %d", nodes[0])
	}
	return fmt.Sprintf("partly on node %d and partly on node %d, so the loss of either loses data", nodes[0], nodes[1])
}
