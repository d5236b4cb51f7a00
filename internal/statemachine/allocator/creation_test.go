package allocator

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestReviewCreatesFewReplicasAndNoQueuedOnes(t *testing.T) {
	v := sleepingView(t, 2*maxCreates)
	v.Report(3, true, nil, nil).LastHeard = minute
	v.Queued[10] = 1
	if v.Pass(minute).balances() {
		t.Error("placement balances while a range waits for its creation")
	}
	if list := v.Review(3, minute).Create; len(list) != maxCreates || list[0].Range != 11 {
		t.Errorf("the response creates %d replicas: %v", len(list), list)
	}
}

// The remainders of several keyspaces must not add up on the same nodes.
func TestNewRangesHaveEvenLeaders(t *testing.T) {
	v, c := view(t, 3, 1, 2, 3), catalogue.Counters{Range: 10}
	led := map[base.NodeID]int{}
	for range 6 {
		h, err := v.Hosts(3, catalogue.Domains{}, minute)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range h.KeyspaceRanges([][]byte{{1}, {2}, {3}}, &c) {
			v.Queued[d.Range] = d.Replicas[0].Node
			led[d.Replicas[0].Node]++
		}
		c.Range += 2 // every keyspace starts at the same node
	}
	if led[1] != 8 || led[2] != 8 || led[3] != 8 {
		t.Errorf("the numbers of leaders by node are %v", led)
	}
}
