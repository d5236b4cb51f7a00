package timeline

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

func wantCorrupt(t *testing.T, err error) {
	t.Helper()
	if err != nil && fault.KindOf(err) != fault.Corrupt {
		t.Errorf("got %v", err)
	}
}

// Events are read from the state store.
func FuzzDecodeEvent(f *testing.F) {
	f.Add(appendEvent(nil, fullEvent()), int64(0), uint64(0))
	f.Add(appendEvent(nil, movedEvent()), int64(5000), uint64(9))
	f.Fuzz(func(t *testing.T, b []byte, due int64, seq uint64) {
		pos := base.Position{DueMS: due, Seq: seq}
		var e Event
		var err error
		fuzztest.Bounded(t, len(b), func() { e, err = decodeEvent(pos, b) })
		flags, flagged := eventFlags(pos, b)
		wantCorrupt(t, err)
		wantCorrupt(t, flagged)
		if err != nil {
			return
		}
		if flagged != nil || flags != e.Flags {
			t.Errorf("the flags alone are %v, %v; in the event %v", flags, flagged, e.Flags)
		}
		if again := appendEvent(nil, &e); !bytes.Equal(again, b) {
			t.Errorf("%x is encoded as %x", b, again)
		}
	})
}

// Meta records, requests, message ids and groups are read from the state store.
func FuzzDecodeRecords(f *testing.F) {
	f.Add(appendMeta(nil, &Stats{NextSeq: 300, Sum: Sum{Events: 2, Bytes: 1 << 30}}))
	f.Add(appendMeta(nil, &Stats{NextSeq: 300, Minute: 9}))
	f.Add(appendPublishResults(nil, []Published{made(5, 9)}))
	f.Add(appendPublishResults(nil, []Published{refused(fault.Invalid)}))
	f.Add(appendID(nil, &takenID{freeMS: 300, located: located{pos(5, 9), pos(3, 7)}}))
	f.Add(appendID(nil, cancelledID()))
	f.Add(appendMeta(nil, &Stats{Buckets: buckets{1, 4}}))
	f.Add(appendGroup(nil, fullGroup()))
	f.Add(appendRetry(nil, fullRetry()))
	f.Add(appendCheckpoint(nil, Sum{3, 300, 1}))
	f.Add(fullDead())
	f.Add(AppendSchedule([]byte{scheduleFormat}, &Schedule{PlannedMS: 5, Definition: Definition{Payload: []byte("p")}}))
	f.Add(appendMoved(nil, pos(5, 9)))
	f.Add(appendCopies(nil, []uint64{3, 300}))
	f.Add(AppendChanges([]byte{changesFormat}, []Changed{{ResultMoved, pos(5, 9)}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		same := func(again []byte) {
			t.Helper()
			if !bytes.Equal(again, b) {
				t.Errorf("%x is encoded as %x", b, again)
			}
		}
		m, err := decodeMeta(testPartition, b)
		if wantCorrupt(t, err); err == nil {
			same(appendMeta(nil, &m))
		}
		results, err := decodePublishResults(testPartition, nil, 1, b)
		if wantCorrupt(t, err); err == nil {
			same(appendPublishResults(nil, results))
		}
		changes, err := decodeChanges(testPartition, 1, b)
		if wantCorrupt(t, err); err == nil {
			same(AppendChanges([]byte{changesFormat}, changes))
		}
		schedule, err := decodeSchedule(testPartition, "s", b)
		if wantCorrupt(t, err); err == nil {
			same(AppendSchedule([]byte{scheduleFormat}, &schedule))
		}
		id, err := decodeID(testPartition, b)
		if wantCorrupt(t, err); err == nil {
			same(appendID(nil, &id))
		}
		g, err := decodeGroup(testPartition, 4, b)
		if wantCorrupt(t, err); err == nil {
			same(appendGroup(nil, &g))
		}
		e, err := decodeRetry(testPartition, base.Position{}, b)
		if wantCorrupt(t, err); err == nil {
			same(appendRetry(nil, &e))
		}
		if a, err := decodeAssignment(testPartition, make([]byte, 17), b); err == nil {
			same(AppendAssignment([]byte{assignmentFormat}, &a))
		}
		s, err := decodeCheckpoint(testPartition, b)
		if wantCorrupt(t, err); err == nil {
			same(appendCheckpoint(nil, s))
		}
		to, err := decodeMoved(testPartition, b)
		if wantCorrupt(t, err); err == nil {
			same(appendMoved(nil, to))
		}
		numbers, err := decodeCopies(testPartition, b)
		if wantCorrupt(t, err); err == nil {
			same(appendCopies(nil, numbers))
		}
		_, err = decodeDead(testPartition, 4, b)
		wantCorrupt(t, err)
	})
}

// What transactions leave in a partition is read from the state store.
func FuzzDecodeIntents(f *testing.F) {
	one := Item{
		Index: 3, Partition: testPartition,
		Publish: &NewEvent{MessageID: "id", Payload: []byte("p"), Expects: true, LastSeq: 5},
	}
	ack := Item{Partition: testPartition, Ack: &Ack{Group: 4, Generation: 2, Position: pos(5, 9), Attempt: 1}}
	move := Item{
		Partition: testPartition, Move: &Move{
			Partition: testPartition, Event: Ref{Position: pos(5, 9)}, DelayMS: 7, Replace: true, Payload: []byte("q"),
		},
	}
	drop := Item{Partition: testPartition, Cancel: &Ref{MessageID: "id"}}
	f.Add(appendIntent(nil, &intent{
		lockKeys: [][]byte{{kindEvent, 1}},
		items:    []intentItem{{one, pos(5, 9)}, {ack, base.Position{}}, {move, pos(5, 9)}, {drop, pos(5, 9)}},
	}))
	f.Add(appendLock(nil, base.Attempt{Expires: 5, Random: 9}, true))
	f.Add(appendEnded(nil, 5, nil))
	f.Add(appendEnded(nil, 0, one.rejection(uint8(OutcomeRejected), fault.New(fault.TooLarge, "large"), "no")))
	f.Fuzz(func(t *testing.T, b []byte) {
		same := func(again []byte) {
			t.Helper()
			if !bytes.Equal(again, b) {
				t.Errorf("%x is encoded as %x", b, again)
			}
		}
		var in intent
		var err error
		fuzztest.Bounded(t, len(b), func() { in, err = decodeIntent(testPartition, b) })
		if wantCorrupt(t, err); err == nil {
			same(appendIntent(nil, &in))
		}
		of, void, err := decodeLock(b)
		if wantCorrupt(t, err); err == nil {
			same(appendLock(nil, of, void))
		}
		at, cause, err := decodeEnded(testPartition, b)
		if wantCorrupt(t, err); err == nil {
			same(appendEnded(nil, at, cause))
		}
	})
}
