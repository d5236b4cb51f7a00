package engine

import (
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"

	"github.com/almanacdb/almanac/internal/core/keys"
)

// memtableFilter is a Bloom filter of the keys that may be in Pebble's memtables, that is, the keys
// written since the second most recent flush. A lookup of any other key can skip the memtables.
// They are the slowest place to search for a missing key, because only SSTables have Bloom filters
// of their own.
//
// Keys cannot be removed from a Bloom filter, so there are two that alternate. Before a flush
// starts, rotate retires the active one and directs later writes to the other. When the flush has
// completed, the retired filter is cleared. A memtableFilter is safe for concurrent use.
type memtableFilter struct {
	// mu is read-locked while a batch commits, so that no commit is in progress during a rotation.
	mu           sync.RWMutex
	rotations    atomic.Uint64 // its lowest bit is the index of the active filter
	retiredInUse bool          // the retired filter has not been cleared yet
	flushPending bool          // a flush is in progress that will clear the retired filter
	epoch        atomic.Uint64
	blooms       [2]bloomFilter
}

// bloomFilter is a Bloom filter of key prefixes (keys without their suffixes). It also records the
// key families in which spans were deleted.
type bloomFilter struct {
	// bits takes 128 KiB. With 60,000 keys, the writes of three busy seconds, the false positive
	// rate is about 1%.
	bits     [1 << 14]atomic.Uint64
	families atomic.Uint64
}

func (f *bloomFilter) add(h uint64) {
	f.bits[h>>50].Or(1 << (h >> 44 & 63))
	f.bits[h>>30&(1<<14-1)].Or(1 << (h >> 24 & 63))
}

func (f *bloomFilter) has(h uint64) bool {
	return f.bits[h>>50].Load()&(1<<(h>>44&63)) != 0 && f.bits[h>>30&(1<<14-1)].Load()&(1<<(h>>24&63)) != 0
}

func (f *bloomFilter) reset() {
	for i := range f.bits {
		f.bits[i].Store(0)
	}
	f.families.Store(0)
}

// rotate prepares for a flush by directing later writes to the other filter, if that one is clear.
// If mustReport is true, the caller must call flushed with the outcome of the flush that it is
// about to start.
func (s *memtableFilter) rotate() (mustReport bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.flushPending {
		return false
	}
	if !s.retiredInUse {
		s.rotations.Add(1)
		s.retiredInUse = true
	}
	s.flushPending = true
	return true
}

// flushed reports the end of a flush. If the flush succeeded, all writes from before the last
// rotation are in SSTables, and the retired filter is cleared.
func (s *memtableFilter) flushed(ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.flushPending = false; ok {
		// Advance the epoch first, so that no batch trusts a miss in the cleared filter.
		s.epoch.Add(1)
		s.blooms[(s.rotations.Load()+1)&1].reset()
		s.retiredInUse = false
	}
}

// batchFilter is one batch's handle on the memtableFilter. It becomes invalid when the filter's
// epoch advances, because the batch's iterator may predate the SSTables that hold the cleared keys.
// From then on, the batch also searches the memtables.
type batchFilter struct {
	s                *memtableFilter
	rotations, epoch uint64 // the filter's values when the batch was created
}

func (s *memtableFilter) begin() batchFilter {
	return batchFilter{s, s.rotations.Load(), s.epoch.Load()}
}

// isFiltered reports whether the filter tracks the family of key. It tracks the families in which
// commands look up keys that mostly do not exist. Other keys would only raise the false positive
// rate.
func isFiltered(key []byte) bool {
	return len(key) > 0 && (keys.Family(key[0]) == keys.FamilyVersion || keys.Family(key[0]) == keys.FamilyMessageID)
}

// add records that the batch writes or deletes key.
func (b batchFilter) add(key []byte) {
	if isFiltered(key) {
		b.s.blooms[b.rotations&1].add(xxhash.Sum64(key[:keys.Split(key)]))
	}
}

// commit ensures that all writes of the batch stay in the filter until they are flushed. The caller
// must commit the batch and then call done.
func (b batchFilter) commit(batch *pebble.Batch) (done func()) {
	b.s.mu.RLock()
	// After a rotation, the batch's keys are in the retired filter, which may be cleared before
	// they are flushed. Add them to the active filter too.
	if rotations := b.s.rotations.Load(); rotations != b.rotations {
		b.rotations = rotations
		r := batch.Reader()
		for kind, key, value, ok, _ := r.Next(); ok; kind, key, value, ok, _ = r.Next() {
			if kind == pebble.InternalKeyKindRangeDelete {
				b.addSpan(key, value)
			} else {
				b.add(key)
			}
		}
	}
	return b.s.mu.RUnlock
}

// addSpan records that the batch deletes a span.
func (b batchFilter) addSpan(lower, upper []byte) {
	b.s.blooms[b.rotations&1].families.Or(families(lower, upper))
}

// families returns a bit set of the key families that overlap [lower, upper).
func families(lower, upper []byte) (set uint64) {
	if len(lower) == 0 || len(upper) == 0 || upper[0] > 63 {
		return ^uint64(0)
	}
	for f := lower[0]; f <= upper[0]; f++ {
		set |= 1 << f
	}
	return set
}

// onlyFlushed reports whether it is certain that neither a memtable nor the batch has a write or
// deletion of key, so that a lookup needs only the SSTables.
func (b batchFilter) onlyFlushed(key []byte) bool {
	if !isFiltered(key) {
		return false
	}
	h := xxhash.Sum64(key[:keys.Split(key)])
	for i := range b.s.blooms {
		f := &b.s.blooms[i]
		if f.has(h) || f.families.Load()&(1<<(key[0]&63)) != 0 {
			return false
		}
	}
	return b.s.epoch.Load() == b.epoch
}
