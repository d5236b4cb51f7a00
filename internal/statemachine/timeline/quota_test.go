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
		res, err := ApplyPublish(testEnv(v, at(100), &limits), at(100), &Publish{Batches: []Batch{b}})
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

func TestQuotaCoversAllMovesOfATransaction(t *testing.T) {
	v, limits := newView(t), base.TopicPolicy{QuotaBytes: 3000}
	b := Batch{Partition: testPartition}
	var items []Item
	for i, id := range []string{"a", "b"} {
		b.Events = append(b.Events, NewEvent{MessageID: id, DueMS: 1000})
		items = append(items, Item{Index: uint32(i), Partition: testPartition, Move: &Move{
			Event: Ref{MessageID: id}, DueMS: 2000, Replace: true, Payload: make([]byte, 2000),
		}})
	}
	if _, err := ApplyPublish(testEnv(v, at(100), &limits), at(100), &Publish{Batches: []Batch{b}}); err != nil {
		t.Fatal(err)
	}
	p, err := Prepare(NewEnv(v, at(200), &limits, GrowthLevel-1, true), items)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Rejected(base.RequestID{}); err != nil {
		t.Errorf("below the feature level: %v", err)
	}
	p.rules = rulesAt(GrowthLevel)
	err = p.Rejected(base.RequestID{})
	if fault.KindOf(err) != fault.ItemRefused {
		t.Fatalf("got %v, want a refused item", err)
	}
	if item := fault.As(err).Item; item.Index != 1 || item.Reason != fault.QuotaExceeded {
		t.Errorf("refused %+v, want the second move to exceed the quota", item)
	}
}
