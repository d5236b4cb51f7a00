package journal

import (
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// The test wraps the input in a frame with a valid checksum, so that the fuzzer reaches the parser.
func FuzzJournal(f *testing.F) {
	j := &Journal{}
	b := j.NewBatch(false).(*batch)
	_ = errors.Join(b.Set([]byte("key"), []byte("value")), b.Delete([]byte("a")),
		b.DeleteRange([]byte("b"), []byte("c")))
	f.Add((*b.frame)[headerBytes:])
	f.Add([]byte{writeNothing})
	f.Fuzz(func(t *testing.T, writes []byte) {
		fs := vfs.NewMem()
		first := segmentStart{salt: 7}.frame()
		header{length: uint32(len(first) - headerBytes), number: 1, first: 1}.encode(first, 0)
		frame := append(make([]byte, headerBytes), writes...)
		header{uint32(len(writes)), 1, uint32(len(first)), uint32(len(first)), 1}.encode(frame, 7)
		putFile(t, fs, "000000001.log", append(first, frame...))
		j, err := Open("log", Options{FS: fs})
		if err != nil {
			if fault.KindOf(err) != fault.Corrupt {
				t.Errorf("%x: %v", writes, err)
			}
			return
		}
		defer j.Close()
		want := contents(t, j)
		for k, v := range want {
			if got, ok, err := j.Get([]byte(k)); string(got) != v || !ok || err != nil {
				t.Errorf("%x: %x is %x, %v, %v", writes, k, got, ok, err)
			}
		}
	})
}
