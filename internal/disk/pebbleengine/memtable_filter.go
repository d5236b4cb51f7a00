package pebbleengine

import (
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"

	"github.com/almanacdb/almanac/internal/core/keys"
)

// memtableFilter is a Bloom filter of the keys that might be in Pebble's memtables. If a key is not
// in the filter, a lookup can skip the memtables. This saves time because memtables, unlike
// SSTables, have no Bloom filters of their own. The filter contains the keys that were written
// since the flush before the last one.
//
// Keys cannot be removed from a Bloom filter, so two filters take turns. Before a flush starts, the
// method rotate retires the active filter, and later writes go to the other one. When the flush has
// completed, the retired filter is cleared. A memtableFilter is safe for concurrent use.
type memtableFilter struct {
	// A batch holds a read lock on mu while it commits. This prevents the two filters from being
	// swapped during a commit.
	mu           sync.RWMutex
	rotations    atomic.Uint64 // number of filter swaps; rotations&1 is the index of the active filter
	retiredInUse bool          // the retired filter has not been cleared yet
	flushPending bool          // a flush is running; the retired filter is cleared when it ends
	epoch        atomic.Uint64
	blooms       [2]bloomFilter
}

// bloomFilter is a Bloom filter of keys, without their MVCC version suffixes. It also records the
// key families in which a span of keys was deleted (a Pebble range deletion).
type bloomFilter struct {
	// The bit array takes 128 KiB. With 60,000 keys, its false positive rate is about 1%. A busy
	// node writes that many keys in about three seconds.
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
// skips the swap if the retired filter has not been cleared yet. If the result is true, the caller
// must call s.flushed when the flush ends.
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

// flushed handles the end of a memtable flush. If the flush succeeded, it clears the retired
// filter, because all keys in that filter are now in SSTables.
func (s *memtableFilter) flushed(ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.flushPending = false; ok {
		// Increment s.epoch before clearing the filter, so that open batches stop using the filter.
		// Otherwise a batch could miss a key in the cleared filter, and conclude that the key was
		// never written.
		s.epoch.Add(1)
		s.blooms[(s.rotations.Load()+1)&1].reset()
		s.retiredInUse = false
	}
}

// batchFilter gives one batch access to the memtableFilter.
//
// After a flush, the filter forgets the flushed keys and increments its epoch counter. A batch that
// began earlier might have an iterator that cannot see the new SSTables with those keys. Such a
// batch therefore stops using the filter, and always searches the memtables.
type batchFilter struct {
	s                *memtableFilter
	rotations, epoch uint64 // values of these memtableFilter counters when the batch was created
}

func (s *memtableFilter) begin() batchFilter {
	return batchFilter{s, s.rotations.Load(), s.epoch.Load()}
}

// isFiltered reports whether the memtable filter tracks a key. The filter tracks only MVCC
// versions, because commands often look up such keys and find nothing. Message IDs have the
// idFilter, and other key families would only raise the false positive rate.
func isFiltered(key []byte) bool { return len(key) > 0 && keys.Family(key[0]) == keys.FamilyVersion }

// add records that the batch writes or deletes key.
func (b batchFilter) add(key []byte) {
	if isFiltered(key) {
		b.s.blooms[b.rotations&1].add(xxhash.Sum64(key[:keys.Split(key)]))
	}
}

// commit prepares for the commit of a batch. It ensures that the batch's keys stay in the filter
// until they are flushed. The caller must then commit the batch, and afterwards call the returned
// function.
func (b batchFilter) commit(batch *pebble.Batch) (done func()) {
	b.s.mu.RLock()
	// If the two filters were swapped after the batch began, the batch added its keys to what is
	// now the retired filter. That filter could be cleared before those keys are flushed, so add
	// them to the active filter too.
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

// onlyFlushed reports whether a lookup of key can skip the memtables and this batch, and search
// only the SSTables. It returns true only if they certainly contain no write or delete of the key.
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
