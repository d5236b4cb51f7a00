package engine

import (
	"bytes"
	"strings"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// WithVersionCache returns e with a cache of about this many bytes for heads. A head is the newest
// version of a key. The cache keeps the heads of the keys that were used last, so that reads
// need not search for them. If bytes is 0 or less, WithVersionCache returns e. All writes must go
// through the result, and a new version must be newer than all others of its key.
//
// The cache knows a head as soon as a batch sets it, before the batch is committed. A reader
// that wants an older state sees from the version's timestamp that it is too new, and searches
// the engine.
func WithVersionCache(e Engine, bytes int) Engine {
	if bytes <= 0 {
		return e
	}
	h := &versionCache{limit: bytes / len(versionCache{}.shards) / 2}
	for i := range h.shards {
		h.shards[i].young = make(map[string]*cachedVersion)
	}
	return &cachedEngine{e, h}
}

// cachedEngine is an engine with a cache of heads.
type cachedEngine struct {
	Engine
	cache *versionCache
}

// versionCache is the cache, divided into shards by prefix.
type versionCache struct {
	limit  int // bytes of one generation in one shard
	shards [16]shard
}

// shard has two generations. When the young one is full, it becomes the old one, and the heads
// of the old one that were not used since are forgotten.
type shard struct {
	mu         sync.RWMutex
	bytes      int // size of the young generation
	young, old map[string]*cachedVersion

	changes     uint64 // rises with every change of the engine, committed or not
	openBatches int    // number of batches with changes that are not committed
}

// cachedVersion is a version. Its bytes never change, because readers hold them.
type cachedVersion struct{ suffix, value []byte }

func (d *cachedVersion) size(prefix []byte) int {
	return entryOverheadBytes + len(prefix) + len(d.suffix) + len(d.value)
}

// entryOverheadBytes is about how much memory a head needs besides its key and value.
const entryOverheadBytes = 200

func (h *versionCache) shard(prefix []byte) *shard {
	return &h.shards[xxhash.Sum64(prefix)%uint64(len(h.shards))]
}

// Head implements storage.Heads.
func (h *versionCache) Head(prefix []byte) (suffix, value []byte, t storage.HeadTicket, ok bool) {
	s := h.shard(prefix)
	s.mu.RLock()
	found := s.young[string(prefix)]
	if found != nil {
		suffix, value = found.suffix, found.value
		s.mu.RUnlock()
		return suffix, value, t, true
	}
	aged := s.old[string(prefix)] != nil
	if !aged && s.openBatches == 0 {
		t.Moment = s.changes + 1
	}
	s.mu.RUnlock()
	if !aged {
		return nil, nil, t, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if found = h.promote(s, prefix); found == nil {
		return nil, nil, t, false // forgotten meanwhile
	}
	return found.suffix, found.value, t, true
}

// promote returns the head of a key, or nil. If the head is in the old generation, renew moves it
// to the young one. s.mu is held.
func (h *versionCache) promote(s *shard, prefix []byte) *cachedVersion {
	found := s.young[string(prefix)]
	if found == nil {
		if found = s.old[string(prefix)]; found != nil {
			delete(s.old, string(prefix))
			h.add(s, prefix, found)
		}
	}
	return found
}

// Learn implements storage.Heads. It keeps the version that a reader found, unless something
// changed since the reader started, or was about to change then.
func (h *versionCache) Learn(t storage.HeadTicket, prefix, suffix, value []byte) {
	if t.Moment == 0 || len(suffix) == 0 {
		return
	}
	entry, ok := h.copy(prefix, suffix, value)
	if !ok {
		return
	}
	s := h.shard(prefix)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.changes+1 == t.Moment && s.young[string(prefix)] == nil {
		h.add(s, prefix, &entry)
	}
}

// copy returns a copy of a head. ok is false if the head is too large for the cache.
func (h *versionCache) copy(prefix, suffix, value []byte) (entry cachedVersion, ok bool) {
	if entry = (cachedVersion{suffix, value}); entry.size(prefix) > h.limit/2 {
		return cachedVersion{}, false
	}
	n := len(suffix)
	b := append(append(make([]byte, 0, n+len(value)), suffix...), value...)
	return cachedVersion{b[:n:n], b[n:]}, true
}

// add adds a head that the young generation does not have. s.mu is held.
func (h *versionCache) add(s *shard, prefix []byte, entry *cachedVersion) {
	size := entry.size(prefix)
	if s.bytes+size > h.limit {
		s.young, s.old, s.bytes = make(map[string]*cachedVersion), s.young, 0
	}
	s.young[string(prefix)] = entry
	s.bytes += size
}

// set records that a batch sets a version. touched is the set of shards that the batch has
// changed.
func (h *versionCache) set(key, value []byte, touched *uint16) {
	n := keys.Split(key)
	if n == len(key) {
		return
	}
	prefix := key[:n]
	entry, ok := h.copy(prefix, key[n:], value)
	i := xxhash.Sum64(prefix) % uint64(len(h.shards))
	s := &h.shards[i]
	s.mu.Lock()
	defer s.mu.Unlock()
	s.change(i, touched)
	known := h.promote(s, prefix)
	switch {
	case !ok && known != nil:
		s.drop(string(prefix))
	case ok && known != nil:
		s.bytes += entry.size(prefix) - known.size(prefix)
		*known = entry
	case ok:
		h.add(s, prefix, &entry)
	}
}

// change records that a batch changes shard i. s.mu is held.
func (s *shard) change(i uint64, touched *uint16) {
	s.changes++
	if *touched&(1<<i) == 0 {
		*touched |= 1 << i
		s.openBatches++
	}
}

// invalidate forgets the head of a key, unless it is newer than the version that a batch deletes.
func (h *versionCache) invalidate(prefix, suffix []byte, touched *uint16) {
	i := xxhash.Sum64(prefix) % uint64(len(h.shards))
	s := &h.shards[i]
	s.mu.Lock()
	defer s.mu.Unlock()
	s.change(i, touched)
	known := s.young[string(prefix)]
	if known == nil {
		known = s.old[string(prefix)]
	}
	if known != nil && bytes.Compare(known.suffix, suffix) >= 0 { // newer versions stand first
		s.drop(string(prefix))
	}
}

// invalidateSpan forgets the heads of the keys that have versions in [lower, upper), because a batch or
// an ingest may delete or replace these.
func (h *versionCache) invalidateSpan(lower, upper []byte, touched *uint16) {
	from, to := string(lower), string(upper)
	within := func(prefix string) bool { return prefix < to && (prefix >= from || strings.HasPrefix(from, prefix)) }
	for i := range h.shards {
		s := &h.shards[i]
		s.mu.Lock()
		s.change(uint64(i), touched)
		for _, generation := range []map[string]*cachedVersion{s.young, s.old} {
			for prefix := range generation {
				if within(prefix) {
					s.drop(prefix)
				}
			}
		}
		s.mu.Unlock()
	}
}

// drop forgets the head of a key. s.mu is held.
func (s *shard) drop(prefix string) {
	if known := s.young[prefix]; known != nil {
		s.bytes -= known.size([]byte(prefix))
		delete(s.young, prefix)
	}
	delete(s.old, prefix)
}

// endBatch records that a batch has ended. held says whether it was committed.
func (h *versionCache) endBatch(touched uint16, committed bool) {
	for i := range h.shards {
		if touched&(1<<i) == 0 {
			continue
		}
		s := &h.shards[i]
		s.mu.Lock()
		s.openBatches--
		s.changes++
		if !committed {
			s.young, s.old, s.bytes = make(map[string]*cachedVersion), nil, 0
		}
		s.mu.Unlock()
	}
}

// Head implements storage.Heads.
func (e *cachedEngine) Head(prefix []byte) (suffix, value []byte, t storage.HeadTicket, ok bool) {
	return e.cache.Head(prefix)
}

// Learn implements storage.Heads.
func (e *cachedEngine) Learn(t storage.HeadTicket, prefix, suffix, value []byte) {
	e.cache.Learn(t, prefix, suffix, value)
}

// NewBatch implements Engine.
func (e *cachedEngine) NewBatch(indexed bool) Batch {
	return &cachedBatch{Batch: e.Engine.NewBatch(indexed), cache: e.cache}
}

// Ingest implements Engine.
func (e *cachedEngine) Ingest(lower, upper []byte, names ...string) error {
	var touched uint16
	if bytes.Compare(lower, upper) < 0 {
		e.cache.invalidateSpan(lower, upper, &touched)
	}
	err := e.Engine.Ingest(lower, upper, names...)
	e.cache.endBatch(touched, err == nil)
	return err
}

// cachedBatch is a batch that adds the versions that it sets to the cache before it is
// committed.
type cachedBatch struct {
	Batch
	cache   *versionCache
	touched uint16 // set of the shards that the batch has changed
}

// Head implements storage.Heads. Reads through a batch teach the cache nothing.
func (b *cachedBatch) Head(prefix []byte) (suffix, value []byte, t storage.HeadTicket, ok bool) {
	suffix, value, _, ok = b.cache.Head(prefix)
	return suffix, value, t, ok
}

// Learn implements storage.Heads.
func (b *cachedBatch) Learn(storage.HeadTicket, []byte, []byte, []byte) {}

// Forget implements storage.Forgetter.
func (b *cachedBatch) Forget(lower, upper []byte) { b.cache.invalidateSpan(lower, upper, &b.touched) }

// Set implements storage.View.
func (b *cachedBatch) Set(key, value []byte) error {
	b.cache.set(key, value, &b.touched)
	return b.Batch.Set(key, value)
}

// Delete implements storage.View.
func (b *cachedBatch) Delete(key []byte) error {
	if n := keys.Split(key); n < len(key) {
		b.cache.invalidate(key[:n], key[n:], &b.touched)
	}
	return b.Batch.Delete(key)
}

// DeleteRange implements storage.View.
func (b *cachedBatch) DeleteRange(lower, upper []byte) error {
	if bytes.Compare(lower, []byte{byte(keys.FamilyVersion) + 1}) < 0 &&
		bytes.Compare(upper, []byte{byte(keys.FamilyVersion)}) > 0 {
		b.cache.invalidateSpan(lower, upper, &b.touched)
	}
	return b.Batch.DeleteRange(lower, upper)
}

// Commit implements Batch.
func (b *cachedBatch) Commit(sync bool) error {
	err := b.Batch.Commit(sync)
	b.cache.endBatch(b.touched, err == nil)
	b.touched = 0
	return err
}

// Close implements Batch.
func (b *cachedBatch) Close() error {
	b.cache.endBatch(b.touched, false)
	b.touched = 0
	return b.Batch.Close()
}
