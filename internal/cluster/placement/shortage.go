package placement

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// maxNamedNodes limits each list of nodes in the text of a shortage.
const maxNamedNodes = 5

// shortageProblems reports the replicas that wait for disk space, and how much of it is missing.
func shortageProblems(s allocator.Shortage) []wire.Problem {
	if len(s.Ranges) == 0 {
		return nil
	}
	text := fmt.Sprintf("there is no room for a new replica of range %d", s.Ranges[0])
	if len(s.Ranges) > 1 {
		text = fmt.Sprintf("there is no room for new replicas of %d ranges, such as range %d",
			len(s.Ranges), s.Ranges[0])
	}

	leaving := s.Leaving[:min(len(s.Leaving), maxNamedNodes)]
	var sources []string
	for _, id := range leaving {
		sources = append(sources, fmt.Sprintf("node %d", id))
	}
	if len(sources) > 0 {
		text += ", in place of " + strings.Join(sources, " and ")
	}

	var total int64
	var lacking []base.NodeID
	var shares []string
	for _, id := range slices.Sorted(maps.Keys(s.Missing)) {
		mib := allocator.CeilMiB(s.Missing[id])
		total += mib
		if len(lacking) < maxNamedNodes {
			lacking = append(lacking, id)
			shares = append(shares, fmt.Sprintf("%d MiB on node %d", mib, id))
		}
	}
	if others := len(s.Missing) - len(lacking); others > 0 {
		shares = append(shares, fmt.Sprintf("the rest on %d other nodes", others))
	}
	text += fmt.Sprintf(": about %d MiB are missing (%s); free that space, enlarge the disks or add a node",
		total, strings.Join(shares, ", "))
	return []wire.Problem{{Text: text, Nodes: slices.Concat(leaving, lacking), Ranges: s.Ranges[:1]}}
}
