package mvcc

import (
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/property"
)

func TestVersionRoundTrip(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		at := rapid.Uint64Range(1, uint64(base.MaxTimestamp)).Draw(t, "at")
		mod := rapid.OneOf(rapid.Just(at), rapid.Uint64Range(1, at)).Draw(t, "mod")
		by := base.RequestID{Client: rapid.Uint64().Draw(t, "client"), Number: rapid.Uint64().Draw(t, "number")}
		want := KeyValue{
			Value:          rapid.SliceOf(rapid.Byte()).Draw(t, "value"),
			CreateRevision: base.Timestamp(rapid.Uint64Range(1, mod).Draw(t, "create")),
			ModRevision:    base.Timestamp(mod),
			Version:        rapid.Int64Min(1).Draw(t, "version"),
			Lease:          rapid.Int64().Draw(t, "lease"),
		}
		var got KeyValue
		b := appendVersion(nil, &want, base.Timestamp(at), by)
		live, err := decodeVersion(b, base.Timestamp(at), &got)
		if err != nil || !live || !reflect.DeepEqual(got, want) || writerOf(b) != by {
			t.Fatalf("got %+v, %v, %v by %v; want %+v by %v", got, live, err, writerOf(b), want, by)
		}
		b = appendTombstone(nil, by)
		if live, err := decodeVersion(b, base.Timestamp(at), &got); live || err != nil || writerOf(b) != by {
			t.Fatalf("a tombstone by %v came back as %v by %v, %v", by, live, writerOf(b), err)
		}
	})
}

func TestVersionSize(t *testing.T) {
	created := KeyValue{CreateRevision: base.MaxTimestamp, ModRevision: base.MaxTimestamp, Version: 1}
	for by, request := range map[base.RequestID]int{{}: 0, {Client: 1, Number: 1}: 16} {
		if n := len(appendVersion(nil, &created, base.MaxTimestamp, by)); n != 3+request {
			t.Errorf("a new key without lease, written by %v, costs %d bytes besides its value, want %d",
				by, n, 3+request)
		}
		if n := len(appendTombstone(nil, by)); n != 1+request {
			t.Errorf("a tombstone by %v costs %d bytes, want %d", by, n, 1+request)
		}
	}
}

func TestDecodeVersionRejectsCorruption(t *testing.T) {
	var kv KeyValue
	for _, b := range [][]byte{
		{}, {16}, {0x80}, {3}, {1, 0}, // flags
		{4}, {5, 1}, append([]byte{5}, make([]byte, 16)...), // request: missing, cut, zero
		{0}, {0, 0x80}, {0, 11, 1}, // age: missing, cut, above the timestamp
		{0, 0}, {0, 0, 0}, {0, 0, 0x80}, // version count: missing, zero, cut
		{2, 0, 1}, {2, 0, 1, 0x80}, {2, 0, 1, 0}, // lease: missing, cut, zero
		{8, 0, 1}, {8, 0, 1, 0}, {8, 1, 1, 10}, // kept: missing, zero, from before the creation
	} {
		if _, err := decodeVersion(b, 10, &kv); fault.KindOf(err) != fault.Corrupt {
			t.Errorf("%x: got %v, want a corrupt fault", b, err)
		}
	}
	property.Check(t, func(t *rapid.T) {
		b := rapid.SliceOf(rapid.Byte()).Draw(t, "bytes")
		if _, err := decodeVersion(b, 1<<40, &kv); err != nil && fault.KindOf(err) != fault.Corrupt {
			t.Fatal(err)
		}
	})
}
