package engine

import (
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"

	"github.com/almanacdb/almanac/internal/core/keys"
)

// memtableFilter knows which keys may be in memtables: those that were written since the last flush but one.
// A search for any other key can leave out the memtables, where it would take longest, because
// nothing filters them. What is flushed has filters of its own.
//
// Two Bloom filters take turns. Before a flush begins, the sieve turns: later writes go to the
// other filter. Once everything before the turn is flushed, that filter is emptied. It is safe for
// concurrent use.
type memtableFilter struct {
	// mu is read-locked while a batch is committed, so that no commit is under way when the sieve
	// turns.
	mu           sync.RWMutex
	rotations    atomic.Uint64 // number of turns; its last bit says which filter takes the writes
	retiredInUse bool          // the other filter is not empty
	flushPending bool          // a flush is under way that will empty it
	epoch        atomic.Uint64
	blooms       [2]bloomFilter
}

// bloomFilter is a Bloom filter of keys, each without its suffix, and of families in which spans were
// deleted.
type bloomFilter struct {
	// 128 KiB: of the 60,000 keys of three busy seconds, it takes one in a hundred for another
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

// rotate has later writes go to the other filter. wait says that the caller must tell with flushed
// how the flush ended that it begins now.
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

// flushed empties the filter of everything before the last turn, if that is flushed.
func (s *memtableFilter) flushed(ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.flushPending = false; ok {
		s.epoch.Add(1) // first, so that nobody takes an emptied filter for an answer
		s.blooms[(s.rotations.Load()+1)&1].reset()
		s.retiredInUse = false
	}
}

// batchFilter is a batch's use of the sieve. It ends when keys are forgotten: then the batch searches
// everywhere.
type batchFilter struct {
	s                *memtableFilter
	rotations, epoch uint64 // of the sieve when the batch began
}

func (s *memtableFilter) begin() batchFilter {
	return batchFilter{s, s.rotations.Load(), s.epoch.Load()}
}

// isFiltered says whether the sieve is about keys of this family: those that commands look for and
// mostly do not find. Others would only fill it.
func isFiltered(key []byte) bool {
	return len(key) > 0 && (keys.Family(key[0]) == keys.FamilyVersion || keys.Family(key[0]) == keys.FamilyMessageID)
}

// add notes that the batch writes or deletes a key.
func (b batchFilter) add(key []byte) {
	if isFiltered(key) {
		b.s.blooms[b.rotations&1].add(xxhash.Sum64(key[:keys.Split(key)]))
	}
}

// commit makes sure that the sieve knows all writes of the batch until they are flushed. The caller
// commits the batch, and then calls done.
func (b batchFilter) commit(batch *pebble.Batch) (done func()) {
	b.s.mu.RLock()
	// the filter that knows them may be emptied before they are flushed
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

// addSpan notes that the batch deletes a span.
func (b batchFilter) addSpan(lower, upper []byte) {
	b.s.blooms[b.rotations&1].families.Or(families(lower, upper))
}

// families returns the set of families that have keys in [lower, upper).
func families(lower, upper []byte) (set uint64) {
	if len(lower) == 0 || len(upper) == 0 || upper[0] > 63 {
		return ^uint64(0)
	}
	for f := lower[0]; f <= upper[0]; f++ {
		set |= 1 << f
	}
	return set
}

// onlyFlushed says that no memtable and no write of the batch has anything about a key.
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
