package timeline

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A partition keeps request records for a few minutes. They do not accumulate while it receives
// publishes.
func TestOldRequestRecordsAreDeleted(t *testing.T) {
	v := newView(t)
	records := func() (n int) {
		it, err := v.NewIter(keys.FamilySpan(keys.FamilyRequest, base.PointSpan(keys.Partition(testPartition))))
		if err != nil {
			t.Fatal(err)
		}
		defer it.Close()
		for ok := it.First(); ok; ok = it.Next() {
			n++
		}
		return n
	}
	publish := func(atMS, firstMS int64) Published {
		part := Part{Request: base.RequestID{Client: 1, Number: base.RequestNumberAt(firstMS)}, Events: 1}
		now := base.TimestampAt(atMS)
		got, err := ApplyPublish(testEnv(v, now, &untilDue), now,
			&Publish{Batches: []Batch{{Partition: testPartition, Events: make([]NewEvent, 1), Parts: []Part{part}}}})
		if err != nil {
			t.Fatal(err)
		}
		return got[0]
	}
	const start = 1000 * minuteMS
	var first []Published
	for i := range int64(20) {
		now := start + i*minuteMS
		if first = append(first, publish(now, now)); i >= 5 {
			if again := publish(now, now-5*minuteMS); again != first[i-5] {
				t.Errorf("minute %d: the event was at %v and is at %v", i, first[i-5], again)
			}
		}
		if n := records(); n > keptMinutes+1 {
			t.Fatalf("minute %d: %d records", i, n)
		}
	}
}

// deletions counts how often a view deletes a span.
type deletions struct {
	storage.View
	n int
}

func (d *deletions) DeleteRange(lower, upper []byte) error {
	d.n++
	return d.View.DeleteRange(lower, upper)
}

// A partition without expired records writes no range delete, because each range tombstone slows
// down reads for a while.
func TestCleanupWithoutOldRecordsWritesNoRangeDelete(t *testing.T) {
	v := &deletions{View: newView(t)}
	for i := range int64(20) {
		publish(t, v, (1000+i)*minuteMS, NewEvent{MessageID: fmt.Sprint(i)})
	}
	if v.n > 0 {
		t.Errorf("%d spans were deleted", v.n)
	}
}
