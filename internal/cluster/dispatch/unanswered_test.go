package dispatch

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Only the deliveries that an application has taken count.
func TestUnansweredCountsMembersThatWentAway(t *testing.T) {
	for mode := timeline.Shared; mode <= timeline.Ordered; mode++ {
		f := newFixture(t, Options{}, timeline.Policy{Mode: mode})
		f.keyed("a")
		for i, step := range []struct {
			want  uint32
			taken uint64
		}{{0, 1}, {1, 0}, {1, 1}, {2, 0}, {2, 0}} {
			id := uint64(i)
			f.open(id, 1, modelParts[0])
			if i == 0 && mode == timeline.Ordered {
				f.openGroup()
			}
			if got := f.send()[id][0].Deliveries[0].Unanswered; got != step.want {
				t.Fatalf("mode %d, step %d: %d deliveries are unanswered, want %d", mode, i, got, step.want)
			}
			f.tell(id, SessionUpdate{Taken: step.taken})
			f.close(id)
			f.expire(0)
		}
	}
}
