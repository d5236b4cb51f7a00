package pebbleengine

import (
	"sync"

	"github.com/cockroachdb/pebble/v2"
)

// compactionSlots is a pebble.CompactionScheduler that runs as many compactions at once as the
// store allows. Pebble's default does the same, but polls ten times a second, which is a large part
// of an idle node's CPU time. This one acts when a flush or a compaction ends. It serves one store,
// and is safe for concurrent use.
type compactionSlots struct {
	db      pebble.DBForCompaction
	offers  sync.WaitGroup
	mu      sync.Mutex // never held during a call that locks the store
	taken   int        // slots that compactions use, or that are on offer to the store
	waiting bool       // the store may have a compaction that waits for a slot
	closed  bool
}

// Register implements pebble.CompactionScheduler.
func (s *compactionSlots) Register(_ int, db pebble.DBForCompaction) { s.db = db }

// Unregister implements pebble.CompactionScheduler.
func (s *compactionSlots) Unregister() {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.offers.Wait()
}

// TrySchedule implements pebble.CompactionScheduler. After a refusal, the store does not ask again
// until it has declined an offer.
func (s *compactionSlots) TrySchedule() (bool, pebble.CompactionGrantHandle) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.take() {
		s.waiting = true
		return false, nil
	}
	return true, s
}

// take takes a slot if one is free. The caller must hold mu.
func (s *compactionSlots) take() bool {
	free := !s.closed && s.taken < s.db.GetAllowedWithoutPermission()
	if free {
		s.taken++
	}
	return free
}

// update frees some slots, and then offers one to the store if that is or may be waiting. The offer
// has its own goroutine, because the caller may hold the store's lock.
func (s *compactionSlots) update(freed int, waiting bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.taken -= freed
	if s.waiting = s.waiting || waiting; !s.waiting || !s.take() {
		return
	}
	s.waiting = false
	s.offers.Go(func() {
		if s.db.Schedule(s) {
			s.update(0, true)
		} else {
			s.update(1, false)
		}
	})
}

// UpdateGetAllowedWithoutPermission implements pebble.CompactionScheduler.
func (s *compactionSlots) UpdateGetAllowedWithoutPermission() { s.update(0, false) }

// Done implements pebble.CompactionGrantHandle.
func (s *compactionSlots) Done() { s.update(1, false) }

// Started implements pebble.CompactionGrantHandle.
func (*compactionSlots) Started() {}

// MeasureCPU implements pebble.CompactionGrantHandle.
func (*compactionSlots) MeasureCPU(pebble.CompactionGoroutineKind) {}

// CumulativeStats implements pebble.CompactionGrantHandle.
func (*compactionSlots) CumulativeStats(pebble.CompactionGrantHandleStats) {}
