package journal

import (
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestJournalReusesALimitedNumberOfSegments(t *testing.T) {
	fs, o := vfs.NewMem(), Options{SegmentBytes: 1000}
	j := openTestJournal(t, fs, o)
	defer func() { _ = j.Close() }()
	fill := func(segments int) {
		for i := range segments {
			putSynced(t, j, fmt.Sprint("k", i), make([]byte, o.SegmentBytes))
		}
	}
	files := func() int {
		numbers, err := j.listSegments()
		if err != nil {
			t.Fatal(err)
		}
		return len(numbers)
	}
	fill(2 * maxSpares)
	write(t, j, true, func(b engine.Batch) error { return b.DeleteRange([]byte("k"), []byte("l")) })
	poll.True(t, "the removal of all but the spares", func() bool { return files() == maxSpares+1 })

	const reused = maxSpares / 2
	fill(1 + reused)
	if n := files(); n != maxSpares+1 {
		t.Errorf("the journal has %d files, although it had enough spares", n)
	}
	if err := j.Close(); err != nil {
		t.Fatal(err)
	}
	j = openTestJournal(t, fs, o)
	if n, keys := files(), len(contents(t, j)); n != reused+2 || keys != reused+1 {
		t.Errorf("after a restart, the journal has %d files and %d keys", n, keys)
	}
}

func TestJournalWritesNoZerosAfterALargeCommit(t *testing.T) {
	fs := vfs.NewMem()
	j := openTestJournal(t, fs, Options{})
	defer func() { _ = j.Close() }()
	putSynced(t, j, "large", make([]byte, largeFrameBytes))
	if size := journalBytes(t, fs); size > largeFrameBytes+200 {
		t.Errorf("a commit of %d bytes has written %d", largeFrameBytes, size)
	}
	putSynced(t, j, "small", nil)
	if size := journalBytes(t, fs); size < 2*largeFrameBytes {
		t.Errorf("a small commit has extended the file to only %d bytes", size)
	}
}
