package engine

import (
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"

	"github.com/almanacdb/almanac/internal/core/keys"
)

// memtableFilter is a Bloom filter of the keys that may be in Pebble's memtables. It covers the
// keys written since the second most recent flush. If a key is not in the filter, a lookup can skip
// the memtables. This saves time because memtables, unlike SSTables, have no Bloom filters of their
// own.
//
// Keys cannot be removed from a Bloom filter, so two filters alternate. Before a flush starts,
// rotate retires the active filter and directs later writes to the other filter. When the flush has
// completed, the retired filter is cleared. A memtableFilter is safe for concurrent use.
type memtableFilter struct {
	// mu is read-locked while a batch commits, so that no commit is in progress during a rotation.
	mu           sync.RWMutex
	rotations    atomic.Uint64 // number of filter swaps; the lowest bit is the index of the active filter
	retiredInUse bool          // the retired filter has not been cleared yet
	flushPending bool          // a flush is in progress that will clear the retired filter
	epoch        atomic.Uint64
	blooms       [2]bloomFilter
}

// bloomFilter is a Bloom filter of keys, without their MVCC version suffixes. It also records which
// key families have had a range deletion.
type bloomFilter struct {
	// The bit array takes 128 KiB. A busy node writes about 60,000 keys in three seconds, which
	// gives a false positive rate of about 1%.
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

// rotate prepares for a memtable flush by swapping the active and the retired Bloom filter. It
// skips the swap if the retired filter has not been cleared yet. If rotate returns true, the caller
// must call s.flushed with the outcome of its flush.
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

// flushed must be called when a memtable flush has ended. If the flush succeeded, all writes from
// before the last filter swap are in SSTables, and flushed clears the retired filter.
func (s *memtableFilter) flushed(ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.flushPending = false; ok {
		// Increment the epoch counter before clearing the filter. Open batches notice the new value
		// and stop using the filter. Otherwise they could wrongly conclude that a cleared key was
		// never written.
		s.epoch.Add(1)
		s.blooms[(s.rotations.Load()+1)&1].reset()
		s.retiredInUse = false
	}
}

// batchFilter is one batch's reference to the memtableFilter. When flushed keys are cleared from
// the filter, the filter's epoch counter increases, and the batch must stop using the filter. The
// reason is that the batch's iterator may be too old to see the new SSTables that hold those keys.
// From then on, the batch always searches the memtables.
type batchFilter struct {
	s                *memtableFilter
	rotations, epoch uint64 // values of these memtableFilter counters when the batch was created
}

func (s *memtableFilter) begin() batchFilter {
	return batchFilter{s, s.rotations.Load(), s.epoch.Load()}
}

// isFiltered reports whether the memtable filter tracks a key. The filter tracks only MVCC versions
// and message IDs, because commands often look up such keys and find nothing. Tracking other key
// families would only raise the false positive rate.
func isFiltered(key []byte) bool {
	return len(key) > 0 && (keys.Family(key[0]) == keys.FamilyVersion || keys.Family(key[0]) == keys.FamilyMessageID)
}

// add records that the batch writes or deletes key.
func (b batchFilter) add(key []byte) {
	if isFiltered(key) {
		b.s.blooms[b.rotations&1].add(xxhash.Sum64(key[:keys.Split(key)]))
	}
}

// commit ensures that the batch's keys stay in the filter until the keys are flushed. The caller
// must then commit the batch, and finally call the returned function.
func (b batchFilter) commit(batch *pebble.Batch) (done func()) {
	b.s.mu.RLock()
	// If the filters have rotated since the batch began, the batch's keys are in the retired
	// filter. That filter may be cleared before the keys are flushed, so add the keys to the active
	// filter too.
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

// onlyFlushed reports whether a lookup of key needs to search only the SSTables. It returns true
// only if it is certain that neither a memtable nor this batch contains a write or delete of the
// key.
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
