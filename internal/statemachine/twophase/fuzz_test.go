package twophase

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

// Records are read from the state store.
func FuzzDecodeRecord(f *testing.F) {
	f.Add(appendRecord(nil, &Record{
		State: Prepared, At: 7, Primary: true, Implicit: true,
		Parts: []Part{{[]byte("a"), []byte("b")}, {[]byte("c"), nil}},
	}))
	f.Add(appendRecord(nil, &Record{State: Aborted}))
	f.Fuzz(func(t *testing.T, b []byte) {
		var rec Record
		var err error
		fuzztest.Bounded(t, len(b), func() { rec, err = decodeRecord(b) })
		if err != nil {
			if fault.KindOf(err) != fault.Corrupt {
				t.Errorf("got %v", err)
			}
			return
		}
		if again := appendRecord(nil, &rec); !bytes.Equal(again, b) {
			t.Errorf("%x is encoded as %x", b, again)
		}
	})
}
