package pebbleengine

import (
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// pacer makes flushes and compactions pause regularly while the node is short of CPU time for its
// timers. Otherwise each of them keeps a core for 10 ms at a time, and a delivery can wait that
// long at every step of its way. The pauses shrink as the store falls behind, and end before writes
// would stall. A pacer is safe for concurrent use.
type pacer struct {
	plan    atomic.Pointer[pacing] // nil unless pacing is on
	until   atomic.Int64           // the clock.Mono at which pacing ends
	running atomic.Bool            // planPacing is running
}

// pacing holds the lengths of the pauses.
type pacing struct{ flush, compaction time.Duration }

const (
	// pacedWork is how long a flush or compaction runs between two pauses.
	pacedWork          = time.Millisecond
	flushPause         = 2 * time.Millisecond
	maxCompactionPause = 6 * time.Millisecond
	// pacingDuration is how long pacing lasts after a call of Yield.
	pacingDuration = 10 * time.Second
	// pacingInterval is the time between two samples of the store's state.
	pacingInterval = 100 * time.Millisecond

	flushCategory, compactionCategory vfs.DiskWriteCategory = "pebble-memtable-flush", "pebble-compaction"
)

// Yield implements Engine.
func (p *Pebble) Yield() {
	if p.opts.Clock == nil {
		return
	}
	p.pacer.until.Store(int64(p.opts.Clock.Coarse().Add(pacingDuration)))
	if !p.pacer.running.Swap(true) {
		go p.planPacing()
	}
}

// planPacing adapts the pauses to the state of the store, until pacing ends. It has its own
// goroutine, because Metrics may wait for an fsync.
func (p *Pebble) planPacing() {
	defer p.pacer.running.Store(false)
	defer p.pacer.plan.Store(nil)
	for int64(p.opts.Clock.Coarse()) < p.pacer.until.Load() && p.acquire() == nil {
		m := p.db.Metrics()
		p.release()
		p.pacer.plan.Store(newPacing(int(m.Levels[0].Sublevels), int(m.MemTable.Count)))
		select {
		case <-time.After(pacingInterval):
		case <-p.closing:
			return
		}
	}
}

// newPacing returns the pauses for a store with the given numbers of overlapping L0 files and of
// memtables.
func newPacing(l0, memtables int) *pacing {
	plan := new(pacing)
	plan.compaction = maxCompactionPause * time.Duration(max(l0SecondCompaction-l0, 0)) / l0SecondCompaction
	if memtables <= 2 { // only one is waiting to be flushed
		plan.flush = flushPause
	}
	return plan
}

// pacedFile is an SSTable that is being written. Pebble writes it block by block, so a pause in
// Write holds up the whole flush or compaction.
type pacedFile struct {
	vfs.File
	p        *Pebble
	category vfs.DiskWriteCategory
	resumed  clock.Mono // when the last pause ended
}

func (f *pacedFile) Write(b []byte) (int, error) {
	if plan := f.p.pacer.plan.Load(); plan != nil && f.p.opts.Clock.Coarse().Sub(f.resumed) >= pacedWork {
		switch f.category {
		case flushCategory:
			<-time.After(plan.flush)
		case compactionCategory:
			<-time.After(plan.compaction)
		}
		f.resumed = f.p.opts.Clock.Coarse()
	}
	return f.File.Write(b)
}
