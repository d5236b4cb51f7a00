package mvcc

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Versions are read from the state store.
func FuzzDecodeVersion(f *testing.F) {
	const ts = 1 << 40
	f.Add(appendTombstone(nil, base.RequestID{Client: 1, Number: 2}), uint64(ts))
	for _, kv := range []KeyValue{
		{CreateRevision: ts, ModRevision: ts, Version: 1, Value: []byte("value")},
		{CreateRevision: 1, ModRevision: ts, Version: 1 << 62, Lease: -1},
	} {
		f.Add(appendVersion(nil, &kv, ts+1, base.RequestID{Client: 1, Number: 2}), uint64(ts+1))
	}
	f.Fuzz(func(t *testing.T, b []byte, ts uint64) {
		var kv, again KeyValue
		live, err := decodeVersion(b, base.Timestamp(ts), &kv)
		if err != nil && fault.KindOf(err) != fault.Corrupt {
			t.Errorf("got %v", err)
		}
		if err != nil || !live {
			return
		}
		if live, err := decodeVersion(appendVersion(nil, &kv, base.Timestamp(ts), writerOf(b)), base.Timestamp(ts),
			&again); !live || err != nil || !reflect.DeepEqual(again, kv) {
			t.Errorf("%x is %+v, then %+v, %v", b, kv, again, err)
		}
	})
}

// Locks are read from the state store.
func FuzzDecodeLock(f *testing.F) {
	f.Add(appendLock(nil, &Lock{
		Holder: base.Holder{At: 7, Primary: []byte("a"), First: []byte("b"), Last: []byte("c")}, Value: []byte("value"),
	}))
	f.Add(appendLock(nil, &Lock{Delete: true}))
	f.Fuzz(func(t *testing.T, b []byte) {
		var l Lock
		if err := decodeLock(b, &l); err != nil {
			if fault.KindOf(err) != fault.Corrupt {
				t.Errorf("got %v", err)
			}
			return
		}
		if again := appendLock(nil, &l); !bytes.Equal(again, b) {
			t.Errorf("%x is encoded as %x", b, again)
		}
	})
}

// Guards are stored in events, which come from the state store and from other nodes.
func FuzzDecodeGuard(f *testing.F) {
	key := keys.User(7, []byte("orders/17"))
	for _, cs := range [][]Compare{
		{{Span: base.PointSpan(key), Target: TargetValue, Relation: NotEqual, Value: []byte("paid")}},
		{{Span: base.PointSpan(key), Target: TargetMod, Number: -7},
			{Span: keys.UserSpan(7, []byte("a"), []byte("b")), Relation: Greater, Number: 1 << 60}},
	} {
		f.Add((&Guard{Keyspace: 7, Compares: cs}).Append(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		g, err := DecodeGuard(b)
		if err != nil {
			if k := fault.KindOf(err); k != fault.Corrupt && k != fault.Unimplemented {
				t.Errorf("got %v", err)
			}
			return
		}
		if again := g.Append(nil); !bytes.Equal(again, b) {
			t.Errorf("%x is encoded as %x", b, again)
		}
		MoveGuard(b, func(id base.KeyspaceID) base.KeyspaceID { return id + 1 })
		if moved, err := DecodeGuard(b); err != nil || moved.Keyspace != g.Keyspace+1 ||
			len(moved.Compares) != len(g.Compares) {
			t.Errorf("moved, it is %+v, %v", moved, err)
		}
	})
}
