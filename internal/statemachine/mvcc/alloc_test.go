package mvcc

import (
	"runtime/debug"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// oneKey is a view of a single key whose newest version is known. It allocates nothing.
type oneKey struct {
	storage.View
	key, value []byte // of the version
}

func (o *oneKey) Head(prefix []byte) (suffix, value []byte, t storage.HeadTicket, ok bool) {
	return o.key[len(prefix):], o.value, t, true
}
func (o *oneKey) Learn(storage.HeadTicket, []byte, []byte, []byte) {}
func (o *oneKey) Set(key, value []byte) error {
	o.key, o.value = append(o.key[:0], key...), append(o.value[:0], value...)
	return nil
}

// Every replica applies every put, so each allocation in a put is paid three times.
func TestPutsShareTheirMemory(t *testing.T) {
	at, tries := base.TimestampAt(1), new(RequestLog)
	txn := &Txn{Then: []Op{put("a", string(make([]byte, 256)))}}
	v := &oneKey{
		key:   keys.AppendVersion(nil, txn.Then[0].Span.Start, at),
		value: appendVersion(nil, &KeyValue{CreateRevision: at, ModRevision: at, Version: 1}, at, base.RequestID{}),
	}
	allocated := testing.AllocsPerRun(1000, func() {
		at += base.TimestampAt(1)
		c := Commit{
			At: at, RequestLog: tries.Above(0), RequestAttempt: base.RequestAttempt{
				Request: base.RequestID{Client: 1, Number: base.RequestNumberAt(at.Millis())},
			},
		}
		if _, _, err := Apply(v, txn, c); err != nil {
			t.Fatal(err)
		}
	})
	if allocated > 3 {
		t.Errorf("a put allocates %.0f objects", allocated)
	}
}

// A result for another node is encoded into a buffer of the right size, and is not copied
// repeatedly as it grows.
func TestLargeResultIsEncodedInOneAllocation(t *testing.T) {
	kvs := make([]KeyValue, 100)
	for i := range kvs {
		kvs[i] = KeyValue{
			Key: []byte("key"), Value: make([]byte, 64<<10), CreateRevision: 1 << 60, ModRevision: 1 << 60,
			Version: 1000,
		}
	}
	// Buffers of this size start collections, whose own allocations would be counted.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	if n := testing.AllocsPerRun(3, func() { AppendKeyValues(nil, kvs) }); n > 2 {
		t.Errorf("%v allocations", n)
	}
}
