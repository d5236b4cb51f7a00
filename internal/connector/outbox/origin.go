package outbox

import (
	"slices"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
)

// A row can reach Almanac long after its call, or a second time after a restore. Its origin makes
// the effect independent of that: a job gets its idempotency keys from the row's UUID, and a signal
// counts from the time of its call.

// addSeeds gives a seed to each row that needs one.
func addSeeds(rows []*row) {
	for _, row := range rows {
		if row.needsSeed() {
			row.seed = row.rowID
		}
	}
}

// needsSeed reports whether a row publishes an event without a seed. A workflow's step adds its
// own, which also holds when that step is repeated.
func (r *row) needsSeed() bool {
	publishes := r.operation == opPublish || r.operation == opReplace
	isSeed := func(h client.Header) bool { return h.Name == history.HeaderSeed }
	return publishes && !slices.ContainsFunc(r.event.Headers, isSeed)
}

func (r *row) seededEvent() client.NewEvent {
	e := r.event
	if r.seed != "" {
		e.Headers = append(slices.Clip(e.Headers), client.Header{Name: history.HeaderSeed, Value: []byte(r.seed)})
	}
	return e
}
