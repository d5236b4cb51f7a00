package pebbleengine

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func idKey(writer, i int) []byte { return fmt.Appendf(firstID[:1:1], "%d/%07d", writer, i) }

// openWithIDFilter opens an engine whose filter is full at the given number of IDs.
func openWithIDFilter(t *testing.T, fs vfs.FS, capacity int) *Pebble {
	e, err := Open("db", Options{FS: fs})
	must(t, err)
	t.Cleanup(func() { must(t, e.Close()) })
	p := e.(*Pebble)
	p.ids.minBytes, p.ids.maxBytes = capacity/idsPerByte, capacity/idsPerByte
	return p
}

// setIDs commits the IDs in [from, to), and waits for any rebuild that this starts.
func setIDs(t *testing.T, p *Pebble, from, to int) {
	b := p.NewBatch(false)
	for i := from; i < to; i++ {
		must(t, b.Set(idKey(0, i), nil))
	}
	must(t, b.Commit(false))
	poll.True(t, "the rebuild has ended", func() bool { return !p.ids.rebuilding.Load() })
}

// filtered returns how many of 1,000 IDs from the given one on the filter reports as absent.
func filtered(p *Pebble, from int) (n int) {
	b := p.ids.begin()
	for i := range 1000 {
		if b.absent(idKey(0, from+i)) {
			n++
		}
	}
	return n
}

func mustFind(t *testing.T, b engine.Batch, key []byte) {
	t.Helper()
	if _, ok, err := b.Get(key); !ok || err != nil {
		t.Errorf("ID %q was not found: %v", key, err)
	}
}

func TestIDFilterRejectsNewIDsAfterARestart(t *testing.T) {
	fs := vfs.NewMem()
	p := openWithIDFilter(t, fs, 4096)
	setIDs(t, p, 0, 3000)
	must(t, p.Flush())
	must(t, p.Close())
	p = openWithIDFilter(t, fs, 4096)
	setIDs(t, p, 3000, 3001)
	if old, fresh := filtered(p, 0), filtered(p, 5000); old != 0 || fresh < 950 {
		t.Errorf("the filter rejects %d of 1,000 stored IDs and %d of 1,000 new ones", old, fresh)
	}
}

func TestIDFilterForgetsExpiredIDs(t *testing.T) {
	p := openWithIDFilter(t, vfs.NewMem(), 4096)
	builds := make(map[*idWords]bool)
	for from := 0; from < 50_000; from += 1000 {
		b := p.NewBatch(false)
		must(t, b.DeleteRange(firstID, idKey(0, from)))
		must(t, b.Commit(false))
		setIDs(t, p, from, from+1000)
		builds[p.ids.complete.Load()] = true
	}
	if fresh := filtered(p, 100_000); fresh < 900 || len(builds) > 20 {
		t.Errorf("after %d builds, the filter rejects %d of 1,000 new IDs", len(builds), fresh)
	}
}

func TestIDFilterBorrowsMemoryAsTheIDsGrow(t *testing.T) {
	p := openWithIDFilter(t, vfs.NewMem(), 256)
	p.ids.maxBytes = 16 << 10
	var borrowed atomic.Int64
	p.opts.Listener.IDFilterResized = borrowed.Store
	for from := 0; from < 16_000; from += 1000 {
		setIDs(t, p, from, from+1000)
		old, fresh, bytes := filtered(p, from/2), filtered(p, 100_000), int(borrowed.Load())
		if old != 0 || fresh < 940 || bytes > min(2*(from+1000), p.ids.maxBytes) {
			t.Fatalf("with %d IDs and %d bytes, the filter rejects %d of 1,000 stored IDs and %d of 1,000 new ones",
				from+1000, bytes, old, fresh)
		}
	}
	b := p.NewBatch(false)
	must(t, b.DeleteRange(firstID, afterIDs))
	must(t, b.Commit(false))
	if p.rebuildIDs(); borrowed.Load() != 256 {
		t.Errorf("after all IDs have expired, the filter keeps %d bytes", borrowed.Load())
	}
}

// Without the filter, the lookups of a batch share one iterator, which has to see the batch's own
// writes and later commits.
func TestIDLookupsShareAnIterator(t *testing.T) {
	p := openWithIDFilter(t, vfs.NewMem(), 8)
	setIDs(t, p, 0, 100)
	must(t, p.Flush())
	b := p.NewBatch(true)
	defer b.Close()
	mustMiss := func(i int) {
		t.Helper()
		if _, ok, err := b.Get(idKey(0, i)); ok || err != nil {
			t.Errorf("ID %d was found: %v", i, err)
		}
	}
	mustMiss(100)
	first := b.(*pebbleBatch).spare
	mustMiss(101)
	if first == nil || b.(*pebbleBatch).spare.Iterator.Stats().ForwardSeekCount[0] != 2 {
		t.Error("two lookups did not use the same iterator")
	}
	must(t, b.Set(idKey(0, 101), nil))
	mustFind(t, b, idKey(0, 101))
	mustFind(t, b, idKey(0, 5))
	must(t, b.Delete(idKey(0, 5)))
	mustMiss(5)
	must(t, b.DeleteRange(idKey(0, 6), idKey(0, 8)))
	mustMiss(7)
	mustMiss(200)
	setIDs(t, p, 200, 201)
	mustFind(t, b, idKey(0, 200))
}

func TestOverfullIDFilterIsBypassed(t *testing.T) {
	p := openWithIDFilter(t, vfs.NewMem(), 256)
	setIDs(t, p, 0, 2000)
	if p.ids.words != nil {
		t.Error("the filter keeps its memory")
	}
	b := p.NewBatch(true)
	defer b.Close()
	for i := range 2000 {
		mustFind(t, b, idKey(0, i))
	}
}

func TestIDFilterLearnsIngestedIDs(t *testing.T) {
	p := openWithIDFilter(t, vfs.NewMem(), 4096)
	setIDs(t, p, 0, 1)
	must(t, p.StageSST("empty", func(engine.SSTWriter) error { return nil }))
	must(t, p.StageSST("ids", func(w engine.SSTWriter) error {
		must(t, w.Set([]byte{firstID[0] - 1}, nil))
		for i := range 1000 {
			must(t, w.Set(idKey(0, i), nil))
		}
		return nil
	}))
	must(t, p.Ingest(nil, nil, "empty", "ids"))
	if stored, fresh := filtered(p, 0), filtered(p, 5000); stored != 0 || fresh < 950 {
		t.Errorf("the filter rejects %d of 1,000 ingested IDs and %d of 1,000 new ones", stored, fresh)
	}
}

func TestBatchThatSpansARebuildKeepsItsIDs(t *testing.T) {
	p := openWithIDFilter(t, vfs.NewMem(), 4096)
	setIDs(t, p, 0, 1)
	b := p.NewBatch(true)
	must(t, b.Set(idKey(0, 7), nil))
	mustFind(t, b, idKey(0, 7))
	p.rebuildIDs()
	mustFind(t, b, idKey(0, 7))
	must(t, b.Commit(false))
	b = p.NewBatch(true)
	defer b.Close()
	mustFind(t, b, idKey(0, 7))
}

// The writers keep only their last IDs, so the small filter is rebuilt all the time.
func TestIDsAreFoundDuringRebuilds(t *testing.T) {
	p := openWithIDFilter(t, vfs.NewMem(), 256)
	var writers sync.WaitGroup
	for writer := range 3 {
		writers.Go(func() {
			r := rand.New(rand.NewPCG(1, uint64(writer)))
			const kept = 20
			for i := 0; i < 3000 && !t.Failed(); i++ {
				b := p.NewBatch(true)
				must(t, b.Set(idKey(writer, i), nil))
				must(t, b.Delete(idKey(writer, i-kept)))
				mustFind(t, b, idKey(writer, i-r.IntN(min(i+1, kept))))
				must(t, b.Commit(false))
			}
		})
	}
	writers.Wait()
}
