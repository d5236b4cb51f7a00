package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// eventReads counts the lookups of events.
type eventReads struct {
	storage.View
	count int
}

func (v *eventReads) Get(key []byte) ([]byte, bool, error) {
	if keys.Family(key[0]) == keys.FamilyTimeline {
		v.count++
	}
	return v.View.Get(key)
}

func expiringJob(lifetimeMS string) NewEvent {
	return NewEvent{MessageID: "expiring", Headers: []Header{{Name: HeaderExpires, Value: []byte(lifetimeMS)}}}
}

func TestDuplicateReadsOnlyAHolderThatCanExpire(t *testing.T) {
	w := newKeyedWorld(t, t)
	w.publish(NewEvent{MessageID: "plain"}, expiringJob("1000"))
	reads := &eventReads{View: w.v}
	w.v = reads
	w.wantOutcome(OutcomeDuplicate, NewEvent{MessageID: "plain"})
	if reads.count > 0 {
		t.Errorf("a duplicate has read %d events", reads.count)
	}
	w.wantOutcome(OutcomeDuplicate, NewEvent{MessageID: "expiring"})
	w.nowMS += 1001
	w.wantOutcome(OutcomePublished, NewEvent{MessageID: "expiring"})
}

func TestJobLapsesInATopicWithoutGroups(t *testing.T) {
	w := &waitingWorld{t: t, v: newView(t), nowMS: 1000, level: JobHeadersLevel}
	w.policy.DedupWindowMS = oneDayMS
	w.wantOutcome(OutcomePublished, expiringJob("1000"))
	w.wantOutcome(OutcomeDuplicate, expiringJob("1000"))
	w.nowMS += 1001
	w.wantOutcome(OutcomePublished, expiringJob("1000"))
}

func TestCopyOfALateEventIsValidAndExpiresAlike(t *testing.T) {
	for _, lateMS := range []int64{999, 1000, 1001, 1002, 50_000} {
		w := newKeyedWorld(t, t)
		w.nowMS = oneDayMS
		e := expiringJob("1000")
		e.DueMS = w.nowMS - lateMS
		for _, id := range []string{"original", "copy"} {
			e.MessageID = id
			if _, f := CheckJobHeaders(e.Headers); f != nil {
				t.Fatalf("%d ms late, the %s is refused: %v", lateMS, id, f)
			}
			stored, _, err := ReadEvent(w.v, testPartition, w.wantOutcome(OutcomePublished, e))
			w.check(err)
			expiryMS, err := ExpiryMS(w.v, testPartition, 1, &stored)
			w.check(err)
			if expiryMS == 0 || (expiryMS < w.nowMS) != (lateMS >= 1000) {
				t.Errorf("%d ms late, the %s expires at %d", lateMS, id, expiryMS)
			}
			e = NewEvent{Headers: stored.Headers, DueMS: stored.Position.DueMS}
		}
	}
}
