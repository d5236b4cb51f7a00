package placement

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

func TestShortageProblemsNameTheMissingSpace(t *testing.T) {
	if got := shortageProblems(allocator.Shortage{}); got != nil {
		t.Errorf("no shortage has the problems %v", got)
	}
	got := shortageProblems(allocator.Shortage{
		Ranges: []base.RangeID{5, 8}, Leaving: []base.NodeID{4}, Missing: map[base.NodeID]int64{2: 1, 1: 40 << 20},
	})
	const want = "there is no room for new replicas of 2 ranges, such as range 5, in place of node 4: about 41 MiB " +
		"are missing (40 MiB on node 1, 1 MiB on node 2); free that space, enlarge the disks or add a node"
	// The commands that drain a node print the problems that name it and a range.
	if len(got) != 1 || got[0].Text != want || !slices.Contains(got[0].Nodes, 4) || len(got[0].Ranges) == 0 {
		t.Errorf("got %+v", got)
	}
}
