package engine

import (
	"bytes"
	"strings"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// WithVersionCache wraps e in a cache that holds the newest MVCC version of each recently used key.
// A cache hit saves a seek. The parameter `bytes` is the approximate size of the cache. If it is 0
// or less, WithVersionCache returns e unchanged. An eighth of it goes to a cache of locks and
// transaction records; see txnCache.
//
// The caller must make all writes through the returned engine. Each version that it writes must be
// newer than all existing versions of the same key.
//
// A version enters the cache as soon as a batch sets it, before the batch commits. A reader must
// therefore check the cached version's timestamp. If the version is too new for the read, the
// reader searches the engine instead.
func WithVersionCache(e Engine, bytes int) Engine {
	if bytes <= 0 {
		return e
	}
	h := &versionCache{limit: (bytes - bytes/8) / len(versionCache{}.shards) / 2}
	for i := range h.shards {
		h.shards[i].young = make(map[string]*cachedVersion)
	}
	return &cachedEngine{e, h, &txnCache{engine: e, limit: bytes / 8}}
}

// cachedEngine is an Engine with a version cache.
type cachedEngine struct {
	Engine
	cache *versionCache
	txns  *txnCache
}

// versionCache maps each key to its newest MVCC version. Lookups use the key without its version
// suffix. The cache is sharded by a hash of the key.
type versionCache struct {
	limit  int // maximum bytes in each of a shard's two generations (young and old)
	shards [16]shard
}

// shard is one partition of the version cache. It approximates LRU eviction with a young and an old
// generation of entries. New and recently used entries go into the young generation. When the young
// generation is full, it replaces the old generation, whose entries are evicted.
type shard struct {
	mu         sync.RWMutex
	bytes      int // size of the young generation
	young, old map[string]*cachedVersion

	changes     uint64 // counts all writes to the shard's keys, including uncommitted ones
	openBatches int    // number of batches that have uncommitted changes in this shard
}

// cachedVersion is a cache entry. The contents of its slices must not be modified, because readers
// share the slices.
type cachedVersion struct{ suffix, value []byte }

func (d *cachedVersion) size(prefix []byte) int {
	return entryOverheadBytes + len(prefix) + len(d.suffix) + len(d.value)
}

// entryOverheadBytes is the approximate memory use of a cache entry, excluding its key and value.
const entryOverheadBytes = 200

func (h *versionCache) shard(prefix []byte) *shard {
	return &h.shards[xxhash.Sum64(prefix)%uint64(len(h.shards))]
}

// Head implements storage.VersionCache.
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
		return nil, nil, t, false // evicted or invalidated while the lock was released
	}
	return found.suffix, found.value, t, true
}

// promote returns the entry for prefix, or nil. If the entry is in the old generation, promote
// moves it to the young one. s.mu must be held.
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

// Learn implements storage.VersionCache. After a cache miss, a reader calls Learn to cache the
// version that it found in the engine. Learn ignores the version if it might be stale. That is the
// case if the shard had uncommitted changes at the time of the miss, or has changed since then.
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

// copy returns a cache entry that holds copies of `suffix` and `value`. The result `ok` is false if
// the entry is too large for the cache.
func (h *versionCache) copy(prefix, suffix, value []byte) (entry cachedVersion, ok bool) {
	if entry = (cachedVersion{suffix, value}); entry.size(prefix) > h.limit/2 {
		return cachedVersion{}, false
	}
	n := len(suffix)
	b := append(append(make([]byte, 0, n+len(value)), suffix...), value...)
	return cachedVersion{b[:n:n], b[n:]}, true
}

// add inserts an entry into the shard's young generation, which must not contain the key `prefix`
// yet. The caller must hold s.mu.
func (h *versionCache) add(s *shard, prefix []byte, entry *cachedVersion) {
	size := entry.size(prefix)
	if s.bytes+size > h.limit {
		s.young, s.old, s.bytes = make(map[string]*cachedVersion), s.young, 0
	}
	s.young[string(prefix)] = entry
	s.bytes += size
}

// set caches a version that a batch writes. It adds the key's shard to *touched, the bit set of the
// shards that the batch has changed.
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

// change records that a batch is modifying this shard. It sets the shard's bit, number i, in
// *touched, which tracks the shards that the batch has modified. The caller must hold s.mu.
func (s *shard) change(i uint64, touched *uint16) {
	s.changes++
	if *touched&(1<<i) == 0 {
		*touched |= 1 << i
		s.openBatches++
	}
}

// invalidate is called when a batch deletes an MVCC version, or writes one without caching it. It
// removes the key's cache entry, unless the cached version is newer.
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
	if known != nil && bytes.Compare(known.suffix, suffix) >= 0 { // newer versions sort first
		s.drop(string(prefix))
	}
}

// invalidateSpan is called when a batch or an ingestion may delete or replace the versions in
// [lower, upper). It removes the cache entry of every key that can have a version in that interval.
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

// drop removes the entry for prefix. s.mu must be held.
func (s *shard) drop(prefix string) {
	if known := s.young[prefix]; known != nil {
		s.bytes -= known.size([]byte(prefix))
		delete(s.young, prefix)
	}
	delete(s.old, prefix)
}

// endBatch records that a batch has been committed or discarded. For a discarded batch, it clears
// every shard that the batch changed, because those shards may hold uncommitted versions.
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

// Head implements storage.VersionCache.
func (e *cachedEngine) Head(prefix []byte) (suffix, value []byte, t storage.HeadTicket, ok bool) {
	return e.cache.Head(prefix)
}

// Learn implements storage.VersionCache.
func (e *cachedEngine) Learn(t storage.HeadTicket, prefix, suffix, value []byte) {
	e.cache.Learn(t, prefix, suffix, value)
}

// NewBatch implements Engine.
func (e *cachedEngine) NewBatch(indexed bool) Batch {
	return &cachedBatch{Batch: e.Engine.NewBatch(indexed), cache: e.cache, txns: e.txns}
}

// Ingest implements Engine.
func (e *cachedEngine) Ingest(lower, upper []byte, names ...string) error {
	var touched uint16
	if bytes.Compare(lower, upper) < 0 {
		e.cache.invalidateSpan(lower, upper, &touched)
	}
	err := e.Engine.Ingest(lower, upper, names...)
	e.cache.endBatch(touched, err == nil)
	e.txns.update(txnWrites{unknown: true})
	return err
}

// cachedBatch is a Batch that updates the version cache with each write, before the commit.
type cachedBatch struct {
	Batch
	cache   *versionCache
	touched uint16 // bit set of the shards that the batch has changed

	txns      *txnCache
	txnWrites txnWrites
}

// Head implements storage.VersionCache. A version that is read through a batch must not be cached.
// Head therefore always returns the zero HeadTicket, because Learn ignores any version with that
// ticket.
func (b *cachedBatch) Head(prefix []byte) (suffix, value []byte, t storage.HeadTicket, ok bool) {
	suffix, value, _, ok = b.cache.Head(prefix)
	return suffix, value, t, ok
}

// Learn implements storage.VersionCache. It does nothing.
func (b *cachedBatch) Learn(storage.HeadTicket, []byte, []byte, []byte) {}

// Forget implements storage.Forgetter.
func (b *cachedBatch) Forget(lower, upper []byte) { b.cache.invalidateSpan(lower, upper, &b.touched) }

// Set implements storage.View.
func (b *cachedBatch) Set(key, value []byte) error {
	if isTxnKey(key) {
		b.txnWrites.set(key, append([]byte{}, value...))
	}
	b.cache.set(key, value, &b.touched)
	return b.Batch.Set(key, value)
}

// Cold implements storage.ColdWriter.
func (b *cachedBatch) Cold() storage.View { return coldBatch{b} }

type coldBatch struct{ *cachedBatch }

// Set implements storage.View.
func (b coldBatch) Set(key, value []byte) error {
	n := keys.Split(key)
	if n == len(key) { // not a version
		return b.cachedBatch.Set(key, value)
	}
	b.cache.invalidate(key[:n], key[n:], &b.touched)
	return b.Batch.Set(key, value)
}

// Delete implements storage.View.
func (b *cachedBatch) Delete(key []byte) error {
	if isTxnKey(key) {
		b.txnWrites.set(key, nil)
	}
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
	if containsTxnKeys(lower, upper) {
		b.txnWrites.unknown = true
	}
	return b.Batch.DeleteRange(lower, upper)
}

// Commit implements Batch.
func (b *cachedBatch) Commit(sync bool) error {
	err := b.Batch.Commit(sync)
	b.cache.endBatch(b.touched, err == nil)
	b.txnWrites.unknown = b.txnWrites.unknown || err != nil
	b.txns.update(b.txnWrites)
	b.touched, b.txnWrites = 0, txnWrites{}
	return err
}

// Close implements Batch.
func (b *cachedBatch) Close() error {
	b.cache.endBatch(b.touched, false)
	b.touched = 0
	return b.Batch.Close()
}
