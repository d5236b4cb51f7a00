package engine

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

// Files of snapshots come from other nodes. The test corrects the checksum, so that the fuzzer
// reaches the parser.
func FuzzParseMemFile(f *testing.F) {
	w := NewMem(MemOptions{}).NewSST()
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
	f.Add([]byte{memFileSet, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f})
	f.Fuzz(func(t *testing.T, body []byte) {
		b := binary.BigEndian.AppendUint32(body[:len(body):len(body)], crc32.Checksum(body, castagnoli))
		fuzztest.Bounded(t, len(b), func() {
			if _, err := parseMemFile("f", b); err != nil && fault.KindOf(err) != fault.Corrupt {
				t.Errorf("got %v", err)
			}
		})
		b[len(b)-1] ^= 1
		if _, err := parseMemFile("f", b); fault.KindOf(err) != fault.Corrupt {
			t.Errorf("a wrong checksum gave %v", err)
		}
	})
}

// The test gives the writes a frame with the right checksum, so that the fuzzer reaches the parser.
func FuzzJournal(f *testing.F) {
	j := &Journal{}
	b := j.NewBatch(false).(*journalBatch)
	_ = errors.Join(b.Set([]byte("key"), []byte("value")), b.Delete([]byte("a")),
		b.DeleteRange([]byte("b"), []byte("c")))
	f.Add((*b.frame)[headerBytes:])
	f.Add([]byte{writeNothing})
	f.Fuzz(func(t *testing.T, writes []byte) {
		fs := vfs.NewMem()
		first := partStart{salt: 7}.frame()
		header{length: uint32(len(first) - headerBytes), number: 1, first: 1}.seal(first, 0)
		frame := append(make([]byte, headerBytes), writes...)
		header{uint32(len(writes)), 1, uint32(len(first)), uint32(len(first)), 1}.seal(frame, 7)
		putFile(t, fs, "000000001.log", append(first, frame...))
		j, err := OpenJournal("log", Options{FS: fs})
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
