package timeline

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

func TestRunOfAcksCostsAsMuchAsAShortOne(t *testing.T) {
	steps := func(n int) int {
		v := &probe{View: newView(t)}
		createGroup1(t, v, 1000, StartEarliest)
		var run []base.Position
		for _, p := range publish(t, v, 1000, make([]NewEvent, n)...) {
			run = append(run, p.Position)
		}
		v.steps = 0
		outcomes := ack(t, v, 1000, run...)
		if !slices.Equal(outcomes, slices.Repeat([]Outcome{Done}, n)) || group1(t, v).Cursor != run[n-1] {
			t.Errorf("the outcomes are %v, and the group is %+v", outcomes, group1(t, v))
		}
		return v.steps
	}
	if short, long := steps(minRun), steps(500); short != long {
		t.Errorf("a short run takes %d steps, and a long one %d", short, long)
	}
}

// Earlier releases read every event, and must reach the same state from the same log.
func TestSkippingRunsLeavesTheSameState(t *testing.T) {
	const clockMS, n = 1000, 120
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 0))
		rarely := func() bool { return r.IntN(40) == 0 }
		events := make([]NewEvent, n)
		for i := range events {
			if rarely() { // leaves a gap in the sequence numbers of the others
				events[i].DueMS = clockMS + 1
			}
		}
		policy := Policy{}
		if seed%3 == 0 {
			policy.Mode = Ordered
		}
		skipping, reading := newView(t), newView(t)
		for _, v := range []storage.View{skipping, reading} {
			c := &CreateGroup{Group: 1, Start: Start{Rule: StartEarliest}, Policy: policy}
			c.Partitions = []base.PartitionID{testPartition}
			if err := ApplyCreateGroup(testEnv(v, at(clockMS), nil), c); err != nil {
				t.Fatal(err)
			}
			publish(t, v, clockMS, events...)
		}
		for _, share := range []int{2, 98, 98, 100} { // The first batch leaves ack markers.
			b := &acks().Batches[0]
			for seq := range uint64(r.IntN(2 * n)) {
				pos := base.Position{DueMS: clockMS, Seq: seq}
				if r.IntN(200) == 0 {
					b.Failures = append(b.Failures, Failure{Position: pos, Kind: FailureNack, Attempt: 1})
				} else if r.IntN(100) < share {
					b.Acks = append(b.Acks, pos)
					b.Attempts = append(b.Attempts, uint32(1+r.IntN(100)/99))
				}
			}
			got := settleWith(t, skipping, b, true)
			want := settleWith(t, reading, b, false)
			for i := range got {
				if got[i] != want[i] && (got[i] != Done || want[i] != NotFound) {
					t.Fatalf("seed %d: outcome %d is %d, not %d", seed, i, got[i], want[i])
				}
			}
			if !maps.Equal(allRecords(t, skipping), allRecords(t, reading)) {
				t.Fatalf("seed %d: the groups are %+v and %+v", seed, group1(t, skipping), group1(t, reading))
			}
		}
	}
}

func settleWith(t *testing.T, v storage.View, b *SettleBatch, skipsRuns bool) []Outcome {
	s := newSettler(testEnv(v, at(1000), nil), newPartition(testPartition), new(group1(t, v)))
	s.skipsRuns = skipsRuns
	outcomes := make([]Outcome, b.Len())
	if err := s.settle(b, outcomes); err != nil {
		t.Fatal(err)
	}
	return outcomes
}

func allRecords(t *testing.T, v storage.View) map[string]string {
	it, err := v.NewIter([]byte{0}, []byte{0xff})
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	records := map[string]string{}
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			t.Fatal(err)
		}
		records[string(it.Key())] = string(value)
	}
	return records
}
