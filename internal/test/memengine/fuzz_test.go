package memengine

import (
	"encoding/binary"
	"hash/crc32"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

// Snapshot files come from other nodes. The test fixes the checksum, so that the fuzzer reaches the
// parser.
func FuzzParseMemFile(f *testing.F) {
	w := New(Options{}).NewSST()
	for _, err := range []error{
		w.DeleteRange([]byte("a"), []byte("m")), w.Set([]byte("b"), []byte("value")), w.Set([]byte("c"), nil),
	} {
		if err != nil {
			f.Fatal(err)
		}
	}
	file, err := w.Finish()
	if err != nil {
		f.Fatal(err)
	}
	f.Add(file[:len(file)-4])
	f.Add([]byte{tagSet, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f})
	f.Fuzz(func(t *testing.T, body []byte) {
		b := binary.BigEndian.AppendUint32(body[:len(body):len(body)], crc32.Checksum(body, castagnoli))
		fuzztest.Bounded(t, len(b), func() {
			if _, err := parseSST("f", b); err != nil && fault.KindOf(err) != fault.Corrupt {
				t.Errorf("got %v", err)
			}
		})
		b[len(b)-1] ^= 1
		if _, err := parseSST("f", b); fault.KindOf(err) != fault.Corrupt {
			t.Errorf("a wrong checksum gave %v", err)
		}
	})
}
