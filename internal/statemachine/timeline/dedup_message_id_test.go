package timeline

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

func countIDs(t *testing.T, v storage.View) (n int) {
	t.Helper()
	it, err := v.NewIter(keys.FamilySpan(keys.FamilyMessageID, base.PointSpan(keys.Partition(testPartition))))
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		n++
	}
	return n
}

// Expired message IDs do not accumulate, and empty buckets are not searched.
func TestExpiredMessageIDsAreDeleted(t *testing.T) {
	v := newView(t)
	const day = 24 * hourMS
	for i := range int64(60) {
		p := &Publish{Batches: []Batch{{Partition: testPartition, Events: []NewEvent{{MessageID: fmt.Sprint(i)}}}}}
		if _, err := ApplyPublish(testEnv(v, at(1000*day+i*day), &base.TopicPolicy{}),
			at(1000*day+i*day), p); err != nil {
			t.Fatal(err)
		}
		if n := countIDs(t, v); n > 15 {
			t.Fatalf("after %d days %d ids are left of the last 14 days", i, n)
		}
		s, _, err := readStats(v, testPartition)
		now := bucketAt(7, 1000*day+i*day)
		for _, in := range [...]bucket{now, now.next()} {
			ids, e := firstUnder(v, newPartition(testPartition).bucketKey(in))
			if s.Buckets.has(in) != (ids != nil) || err != nil || e != nil {
				t.Errorf("after %d days bucket %v is searched: %v, and its first id is %q, %v, %v",
					i, in, s.Buckets.has(in), ids, err, e)
			}
		}
	}
	publish(t, v, 1100*day, NewEvent{})
	if s, _, err := readStats(v, testPartition); err != nil || s.Buckets != (buckets{}) || countIDs(t, v) != 0 {
		t.Errorf("buckets %b are in use for %d ids, %v", s.Buckets, countIDs(t, v), err)
	}
}

// For any deduplication window and at any later time, an unexpired message ID is in one of the two
// buckets of its level that a lookup searches.
func TestMessageIDIsInSearchedBucket(t *testing.T) {
	const now = 20_000*24*hourMS + 12345
	for _, ahead := range []int64{
		1, shortestBucketMS, shortestBucketMS + 1, 7 * 24 * hourMS, 7*24*hourMS + 1, 365 * 24 * hourMS, MaxDueMS - now,
	} {
		in := bucketFor(now, now+ahead)
		if length := int64(shortestBucketMS) << in.level; length < ahead || in.level > 0 && length/2 >= ahead {
			t.Errorf("%d ms ahead: buckets of %d ms", ahead, length)
		}
		for _, later := range []int64{0, ahead / 2, ahead - 1} {
			if at := bucketAt(in.level, now+later); in.number-at.number > 1 {
				t.Errorf("%d ms ahead: in bucket %d, at bucket %d after %d ms", ahead, in.number, at.number, later)
			}
		}
	}
	if in := bucketFor(now, now+7*24*hourMS); in.level != 7 {
		t.Errorf("ids of the default window are on level %d", in.level)
	}
}

// A message ID stays taken for the whole deduplication window, wherever the publish falls within
// its bucket.
func TestIDsAreTakenForTheirWindow(t *testing.T) {
	const day = 24 * hourMS
	for first := range int64(8) {
		v := newView(t)
		publish := func(atMS int64) PublishOutcome {
			p := &Publish{Batches: []Batch{{Partition: testPartition, Events: []NewEvent{{MessageID: "a"}}}}}
			got, err := ApplyPublish(testEnv(v, at(atMS), &base.TopicPolicy{}), at(atMS), p)
			if err != nil {
				t.Fatal(err)
			}
			return got[0].Outcome
		}
		start := 1000*day + first*day
		for later := range int64(8) {
			want := OutcomeDuplicate
			if later%7 == 0 {
				want = OutcomePublished
			}
			if got := publish(start + later*day); got != want {
				t.Errorf("published on day %d, %d days later it is answered %d, want %d", first, later, got, want)
			}
		}
	}
}
