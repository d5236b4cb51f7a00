package steps

import "time"

const (
	minChildrenDelay = 100 * time.Millisecond
	maxChildrenDelay = time.Minute
)

// maxAwaitedChildren limits the children of one call that a suspension names.
const maxAwaitedChildren = 16

// AwaitedChildren returns those of a call's unfinished children after whose ends the node should
// wake their parent. The last children tend to end last.
func AwaitedChildren(unfinished []int) []int {
	return unfinished[max(len(unfinished)-maxAwaitedChildren, 0):]
}

// ChildrenDelay returns how long a parent waits before it checks children of this age again.
func ChildrenDelay(age time.Duration) time.Duration {
	return min(max(age/2, minChildrenDelay), maxChildrenDelay)
}

// PairChildren returns the index of each listed hash among the published ones, and pairs equal
// hashes in order. It reports false if the lists differ in more than their order.
func PairChildren[H comparable](published, listed []H) (indexes []int, same bool) {
	unpaired := map[H][]int{}
	for i, hash := range published {
		unpaired[hash] = append(unpaired[hash], i)
	}
	for _, hash := range listed {
		equal := unpaired[hash]
		if len(equal) == 0 {
			return nil, false
		}
		indexes = append(indexes, equal[0])
		unpaired[hash] = equal[1:]
	}
	return indexes, len(listed) == len(published)
}
