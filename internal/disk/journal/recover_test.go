package journal

import (
	"bytes"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/faultfs"
)

func putSynced(t *testing.T, j engine.KV, key string, value []byte) {
	t.Helper()
	write(t, j, true, func(b engine.Batch) error { return b.Set([]byte(key), value) })
}

func TestJournalDetectsLossOfNewestFile(t *testing.T) {
	for _, tc := range []struct {
		name   string
		closed bool
		keep   int // bytes of the file; negative: it is removed
	}{
		{"removed after a power cut", false, -1},
		{"emptied after a power cut", false, 0},
		{"removed after a shutdown", true, -1},
		{"truncated after a shutdown", true, 1500},
	} {
		t.Run(tc.name, func(t *testing.T) {
			fs := vfs.NewCrashableMem()
			j := openTestJournal(t, fs, Options{SegmentBytes: 4000})
			defer j.Close()
			for key := range strings.SplitSeq("abcdefg", "") {
				putSynced(t, j, key, make([]byte, 1000))
			}
			newest := j.path(j.active.number)
			if tc.closed {
				j.Close()
			}
			fs = fs.CrashClone(vfs.CrashCloneCfg{})
			content, err := fs.UnsafeGetFileDataBuffer(newest)
			if err := errors.Join(err, fs.Remove(newest)); err != nil {
				t.Fatal(err)
			}
			if tc.keep >= 0 {
				putFile(t, fs, fs.PathBase(newest), content[:tc.keep])
			}
			for range 2 { // The first attempt must not destroy the evidence.
				again, err := Open("log", Options{FS: fs})
				if err == nil {
					defer again.Close()
					t.Fatalf("the journal opened with %d of 7 keys", len(contents(t, again)))
				}
				if fault.KindOf(err) != fault.Corrupt || !strings.Contains(err.Error(), newest) {
					t.Fatalf("got %v, want a corruption error that names %s", err, newest)
				}
			}
		})
	}
}

// The stale data of a recycled file includes values that clients chose. Here the file has a forged
// frame at every offset, which deletes all keys and claims that the segment was durable beyond it.
func TestJournalIgnoresFramesInStaleData(t *testing.T) {
	for shift := range 64 {
		stale := make([]byte, 2048)
		for at := shift + 1; at+64 < len(stale); at += 64 {
			frame := append(stale[at:at+headerBytes], writeDeleteRange, 1, 'a', 1, 'z')
			header{length: 5, number: 1, offset: uint32(at), synced: 2000, first: 1}.encode(frame, 0)
		}
		fs := vfs.NewMem()
		putFile(t, fs, spareName, stale)
		j := openTestJournal(t, fs, Options{})
		putSynced(t, j, "k", []byte("v"))
		j.Close()
		j = openTestJournal(t, fs, Options{})
		if got := contents(t, j); got["k"] != "v" {
			t.Errorf("shift %d: the journal has %v", shift, got)
		}
		j.Close()
	}
}

// A process is killed after it wrote, but before it synced, the frame that makes a segment
// obsolete. The next process loses power before its first sync.
func TestJournalSyncsBeforeRemovingObsoleteFiles(t *testing.T) {
	fs := vfs.NewCrashableMem()
	j := openTestJournal(t, fs, Options{SegmentBytes: 4000})
	putSynced(t, j, "old", make([]byte, 4000))
	putSynced(t, j, "new", []byte("v"))
	want := contents(t, j)
	j.mu.Lock()
	oldest := j.segments[0]
	j.closed = true // The test takes the place of the journal's goroutine.
	j.mu.Unlock()
	if err := j.rewriteLive(oldest); err != nil {
		t.Fatal(err)
	}
	j.writeMu.Lock()
	j.first, j.segmentBytes = 2, 1<<20
	err := j.commit(emptyFrame(), false)
	j.failed = errorfs.ErrInjected
	j.writeMu.Unlock()
	if err := errors.Join(err, j.Close()); err != nil {
		t.Fatal(err)
	}

	noSync := faultfs.Wrap(fs, func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileSyncData || op.Kind == errorfs.OpFileSync {
			return syscall.EIO
		}
		return nil
	})
	if _, err := Open("log", Options{FS: noSync}); err == nil {
		t.Fatal("the journal opened without a sync")
	}
	if err := (&Journal{fs: fs}).syncDir("log"); err != nil { // A file system may commit removals at any time.
		t.Fatal(err)
	}
	j = openTestJournal(t, fs.CrashClone(vfs.CrashCloneCfg{}), Options{})
	defer j.Close()
	if got := contents(t, j); !maps.Equal(got, want) {
		t.Errorf("got and want: %s", brief(got, want))
	}
}

func TestJournalReportsSlowSyncOfRecycledFile(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	putFile(t, mem, spareName, make([]byte, 4000))
	var stall atomic.Bool
	reported := make(chan string, 1)
	stalling := faultfs.Wrap(mem, func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileSyncData && stall.Swap(false) {
			for {
				select {
				case path := <-reported:
					if path == op.Path {
						return nil
					}
				case <-time.After(time.Minute):
					return errors.New("the stalled sync was not reported")
				}
			}
		}
		return nil
	})
	fs, closer := vfs.WithDiskHealthChecks(stalling, time.Millisecond, nil, func(i vfs.DiskSlowInfo) {
		select {
		case reported <- i.Path:
		default:
		}
	})
	defer closer.Close()
	j := openTestJournal(t, fs, Options{})
	defer j.Close()
	stall.Store(true)
	putSynced(t, j, "k", []byte("v"))
}

func TestJournalKeepsForeignFiles(t *testing.T) {
	fs := vfs.NewMem()
	foreign := []string{"0.log", "20261224.log", "notes.txt"}
	for _, name := range foreign {
		putFile(t, fs, name, bytes.Repeat([]byte("text\n"), 20))
	}
	for range 3 {
		openTestJournal(t, fs, Options{}).Close()
	}
	names, err := fs.List("log")
	for _, name := range foreign {
		if !slices.Contains(names, name) {
			t.Errorf("%s is missing from %v (%v)", name, names, err)
		}
	}
}

func TestJournalDetectsTruncationAfterKill(t *testing.T) {
	fs := vfs.NewCrashableMem()
	j := openTestJournal(t, fs, Options{})
	defer j.Close()
	for key := range strings.SplitSeq("abcdefg", "") {
		putSynced(t, j, key, make([]byte, 1000))
	}
	newest := j.path(j.active.number)
	for _, keep := range []int64{100, 2000, j.active.size - 1} {
		killed := fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 1))})
		content, err := killed.UnsafeGetFileDataBuffer(newest)
		if err := errors.Join(err, killed.Remove(newest)); err != nil {
			t.Fatal(err)
		}
		putFile(t, killed, killed.PathBase(newest), content[:keep])
		again, err := Open("log", Options{FS: killed})
		if err == nil {
			again.Close()
		}
		if fault.KindOf(err) != fault.Corrupt {
			t.Errorf("truncated to %d bytes: got %v, want a corruption error", keep, err)
		}
	}
}
