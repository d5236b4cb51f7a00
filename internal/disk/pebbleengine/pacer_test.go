package pebbleengine

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestPacerPausesWritersUnlessTheStoreIsBehind(t *testing.T) {
	for _, tc := range []struct {
		name     string
		plan     *pacing
		category vfs.DiskWriteCategory
		want     time.Duration
	}{
		{"no pacing", nil, compactionCategory, 0},
		{"compaction", newPacing(0, 1), compactionCategory, maxCompactionPause},
		{"compaction with a deeper L0", newPacing(l0SecondCompaction/2, 1), compactionCategory, maxCompactionPause / 2},
		{"compaction before a stall", newPacing(l0StopWrites-1, 1), compactionCategory, 0},
		{"flush", newPacing(0, 2), flushCategory, flushPause},
		{"flush before a stall", newPacing(0, 3), flushCategory, 0},
		{"staged file", newPacing(0, 1), vfs.WriteCategoryUnspecified, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := &Pebble{opts: Options{Clock: clock.NewSystem()}}
			p.pacer.plan.Store(tc.plan)
			f, err := tableFS{vfs.NewMem(), p}.Create("1.sst", tc.category)
			must(t, err)
			defer f.Close()
			began := time.Now()
			for range 2 { // the second write has done no work since the pause
				_, err = f.Write([]byte("block"))
				must(t, err)
			}
			if got := time.Since(began); got != tc.want {
				t.Errorf("%s: the writer paused for %v, want %v", tc.name, got, tc.want)
			}
		})
	}
}

func TestYieldStartsPacingForAWhile(t *testing.T) {
	now := clock.NewManual(0)
	p := mustOpen(t, Options{FS: vfs.NewMem(), Clock: now}).(*Pebble)
	defer p.Close()
	poll.True(t, "pacing has started", func() bool { p.Yield(); return p.pacer.plan.Load() != nil })
	now.Advance(pacingDuration)
	poll.True(t, "pacing has ended", func() bool { return p.pacer.plan.Load() == nil })
}

// categoryFS reports the category of each new SSTable.
type categoryFS struct {
	vfs.FS
	created chan<- vfs.DiskWriteCategory
}

func (f categoryFS) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if strings.HasSuffix(path, ".sst") {
		f.created <- c
	}
	return f.FS.Create(path, c)
}

// Pebble does not export the names of its categories.
func TestPacerKnowsPebblesCategories(t *testing.T) {
	created := make(chan vfs.DiskWriteCategory, 10)
	e := mustOpen(t, Options{FS: categoryFS{vfs.NewMem(), created}, FlushAge: time.Hour})
	defer e.Close()
	for range 2 {
		mustSet(t, e, false, "k", "v")
		must(t, e.Flush())
	}
	must(t, e.Compact([]byte("a"), []byte("z")))
	for _, want := range []vfs.DiskWriteCategory{flushCategory, flushCategory, compactionCategory} {
		if got := <-created; got != want {
			t.Errorf("an SSTable has the category %q, want %q", got, want)
		}
	}
}
