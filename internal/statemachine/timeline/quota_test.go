package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A replacement needs quota only for the bytes by which it is larger than the old event, both alone
// and in an atomic request. A partition that is already over its quota accepts smaller
// replacements.
func TestQuotaOfAnEventThatReplacesAnother(t *testing.T) {
	v, limits := newView(t), base.TopicPolicy{QuotaBytes: 3000}
	send := func(atomic bool, sizes ...int) (results []PublishOutcome) {
		t.Helper()
		b := Batch{Partition: testPartition, Parts: []Part{{Events: uint32(len(sizes)), Atomic: atomic}}}
		for i, n := range sizes {
			b.Events = append(b.Events, NewEvent{
				MessageID: string(rune('a' + i)), DueMS: 1000, Payload: make([]byte, n), Replace: true,
			})
		}
		res, err := ApplyPublish(v, at(100), at(100), &limits, &Publish{Batches: []Batch{b}})
		if err != nil {
			t.Fatal(err)
		}
		for _, p := range res {
			if results = append(results, p.Outcome); p.Rejection != nil && p.Rejection.Kind != fault.QuotaExceeded {
				t.Error(p.Rejection)
			}
		}
		return results
	}
	want := func(got []PublishOutcome, each ...PublishOutcome) {
		t.Helper()
		for i := range each {
			if got[i] != each[i] {
				t.Errorf("answered %v, want %v", got, each)
				return
			}
		}
	}
	want(send(false, 1400, 1400), OutcomePublished, OutcomePublished)
	want(send(false, 1400, 1400), OutcomeReplaced, OutcomeReplaced)
	want(send(true, 1300, 1500), OutcomeReplaced, OutcomeReplaced)
	want(send(true, 1300, 1800), OutcomeRejected, OutcomeRejected)
	want(send(true, 1300, 1500, 200), OutcomeRejected, OutcomeRejected, OutcomeRejected)
	limits.QuotaBytes = 1000
	want(send(false, 1200, 1600), OutcomeReplaced, OutcomeRejected)
}
