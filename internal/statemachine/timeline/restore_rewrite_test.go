package timeline

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/keys"
)

func TestEditGuardReachesEveryCopyOfAnEvent(t *testing.T) {
	p := newPartition(testPartition)
	prefix := len(p.metaKey())
	event := func(guard string) []byte {
		return appendEvent(nil, &Event{Revision: 1, Flags: FlagGuarded, OnlyIf: []byte(guard), Decided: 2})
	}
	for _, test := range []struct {
		family keys.Family
		key    []byte
		value  func(guard string) []byte
	}{
		{keys.FamilyTimeline, bytes.Clone(p.eventKey(pos(5, 9))), event},
		{keys.FamilyRetry, bytes.Clone(p.retryKey(4, pos(5, 9))), func(guard string) []byte {
			return appendRetry(nil, &Retry{Deliveries: 1, Event: string(event(guard))})
		}},
		{keys.FamilyDead, bytes.Clone(p.deadKey(4, 5)), func(guard string) []byte {
			return appendDead(nil, &DeadLetter{Reason: DeadAttempts}, pos(5, 9), event(guard))
		}},
		{keys.FamilyDead, bytes.Clone(p.copiesKey(4, 5)), func(string) []byte {
			return appendCopies(nil, []uint64{3})
		}},
	} {
		value := test.value("old")
		err := EditGuard(test.family, test.key[prefix:], value, func(guard []byte, _ bool) { copy(guard, "new") })
		if want := test.value("new"); err != nil || !bytes.Equal(value, want) {
			t.Errorf("family %x: got %q, %v; want %q", test.family, value, err, want)
		}
	}
}
