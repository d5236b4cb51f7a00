package dispatch

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestEveryPartitionIsServedWhateverTheRhythmOfTheMembers(t *testing.T) {
	const jobs = 60
	for returned := range uint64(3) { // Members before each job that take an event and give it back.
		f := newFixture(t, Options{}, timeline.Policy{})
		f.due(0, jobs)
		f.due(1, jobs)
		var served [2]int
		for id := range jobs * (returned + 1) {
			f.open(id, 1, modelParts[:2]...)
			d := f.pump()[id][0].Deliveries[0]
			if id%(returned+1) == 0 {
				p := slices.Index(modelParts, d.Partition)
				served[p]++
				f.ack(p, d.Event.Position)
			}
			f.close(id, wire.Numbers{To: 1})
		}
		if min(served[0], served[1]) < jobs/3 {
			t.Errorf("with %d returns for each job, the partitions had %v jobs", returned, served)
		}
	}
}
