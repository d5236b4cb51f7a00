package timeline

import (
	"bytes"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

// checkRecords checks that CheckRecord takes all that a topic has on disk.
func (m *machine) checkRecords(t *rapid.T) {
	for _, f := range keys.SpanFamilies {
		it, err := m.e.NewIter(keys.FamilySpan(f, keys.PartitionSpan(m.ids[0].Topic, 0, 300)))
		if err != nil {
			t.Fatal(err)
		}
		for ok := it.First(); ok; ok = it.Next() {
			_, logical, suffix, err := keys.Decode(it.Key())
			if err != nil {
				t.Fatal(err)
			}
			p, err := keys.DecodePartition(logical)
			value, failed := it.Value()
			if err != nil || failed != nil {
				t.Fatal(err, failed)
			}
			if err := CheckRecord(p, f, suffix, value); err != nil {
				t.Fatalf("the record %x with %x: %v", it.Key(), value, err)
			}
			if err := CheckRecord(p, f, append(bytes.Clone(suffix), 0), value); err == nil &&
				f != keys.FamilyMessageID {
				t.Fatalf("a key %x that is too long was taken", it.Key())
			}
		}
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// Records are read from backups, which may have been tampered with.
func FuzzCheckRecord(f *testing.F) {
	p := newPartition(testPartition)
	prefix := len(p.metaKey())
	add := func(family keys.Family, key, value []byte) { f.Add(byte(family), bytes.Clone(key[prefix:]), value) }
	add(keys.FamilyPartition, p.metaKey(), appendMeta(nil, &Stats{NextSeq: 300}))
	add(keys.FamilyTimeline, p.eventKey(fullEvent().Position), appendEvent(nil, fullEvent()))
	add(keys.FamilyMessageID, p.idKey(bucket{1, 2}, jobName{id: "id"}),
		appendID(nil, &takenID{freeMS: 300, located: located{pos(5, 9), pos(3, 7)}}))
	add(keys.FamilyMoved, p.movedKey(4), appendMoved(nil, pos(5, 9)))
	add(keys.FamilyGroup, p.groupKey(4), appendGroup(nil, fullGroup()))
	add(keys.FamilyGroup, p.groupKey(5), appendGroup(nil, &Group{Start: StartLatest, BlockedKeys: 300}))
	add(keys.FamilyDead, p.blockKey(5, block{keyHash: 7, position: pos(5, 9)}), make([]byte, 8))
	add(keys.FamilyAcked, p.ackedKey(4, pos(5, 9)), nil)
	add(keys.FamilyRetry, p.retryKey(4, pos(5, 9)), appendRetry(nil, fullRetry()))
	add(keys.FamilyDead, p.deadKey(4, 5), fullDead())
	add(keys.FamilyDead, p.copiesKey(4, 5), appendCopies(nil, []uint64{3, 300}))
	add(keys.FamilyRequest, p.requestKey(&Part{Events: 1}), appendPublishResults(nil, []Published{made(5, 9)}))
	add(keys.FamilyCountCheckpoint, p.checkpointKey(pos(5, 9)), appendCheckpoint(nil, Sum{3, 300, 1}))
	add(keys.FamilyKeyIndex, p.keyedKey([]byte("k"), 5), appendKeyed(nil, 9))
	add(keys.FamilyKeyIndex, p.keyedKey([]byte("k"), 5), []byte{keyedFormat + 1, 9})
	f.Fuzz(func(t *testing.T, family byte, suffix, value []byte) {
		fuzztest.Bounded(t, len(suffix)+len(value), func() {
			wantCorrupt(t, CheckRecord(testPartition, keys.Family(family), suffix, value))
		})
	})
}

// CheckRecord accepts the records that only transactions and guards write, and similar-looking
// records of publishes and cancels.
func TestCheckRecordAcceptsTransactionRecords(t *testing.T) {
	p := newPartition(testPartition)
	prefix := len(p.metaKey())
	request := bytes.Clone(p.requestKey(&Part{Request: base.RequestID{Client: 1, Number: 2}})[prefix:])
	for name, err := range map[string]error{
		"a committed request": CheckRecord(testPartition, keys.FamilyRequest, request, appendEnded(nil, 7, nil)),
		"a cancel": CheckRecord(testPartition, keys.FamilyRequest,
			append(bytes.Clone(request), changesSuffix), AppendChanges([]byte{changesFormat}, nil)),
		"a refused request": CheckRecord(testPartition, keys.FamilyRequest, request,
			appendEnded(nil, 0, fault.New(fault.NotFound, "no"))),
		// its format, and no answers
		"an empty publish": CheckRecord(testPartition, keys.FamilyRequest, request, []byte{1}),
		"an event with a guard": CheckRecord(testPartition, keys.FamilyGuard, p.guardKey(pos(5, 9))[prefix:],
			[]byte{guardFormat}),
	} {
		if err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A valid record is rejected if it is in the wrong family or is truncated.
func TestCheckRecordRejectsForeignAndTruncatedRecords(t *testing.T) {
	p := newPartition(testPartition)
	suffix, value := bytes.Clone(p.eventKey(pos(5, 9))[len(p.metaKey()):]), appendEvent(nil, fullEvent())
	for what, err := range map[string]error{
		"an event in the retry list": CheckRecord(testPartition, keys.FamilyRetry, suffix, value),
		"half an event":              CheckRecord(testPartition, keys.FamilyTimeline, suffix, value[:len(value)/2]),
		"half a position":            CheckRecord(testPartition, keys.FamilyTimeline, suffix[:8], value),
		"a lock":                     CheckRecord(testPartition, keys.FamilyIntent, suffix, value),
	} {
		if err == nil {
			t.Errorf("%s was taken", what)
		}
		wantCorrupt(t, err)
	}
}
