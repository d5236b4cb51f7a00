package placement

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// soleCopyAdvice reports that the second node of a cluster of two adds no copy of the data.
func (t *term) soleCopyAdvice() []wire.Problem {
	nodes := t.view.SoleCopies()
	if len(nodes) == 0 {
		return nil
	}
	where := fmt.Sprintf("on node %d", nodes[0])
	if len(nodes) > 1 {
		where = fmt.Sprintf("partly on node %d and partly on node %d, so the loss of either loses data",
			nodes[0], nodes[1])
	}
	text := "a cluster of two nodes keeps only one copy of its data, which is " + where +
		"; start a third node to get three copies"
	return []wire.Problem{{Text: text, Nodes: nodes, Advice: true}}
}
