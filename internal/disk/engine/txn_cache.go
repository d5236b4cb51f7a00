package engine

import (
	"bytes"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/keys"
)

// txnCache holds all committed locks, intents and transaction records. They are few and
// short-lived, but two-phase commit looks them up several times per key, mostly to learn that they
// do not exist. Because the cache is complete, it can answer those lookups too.
//
// If the records do not fit, or change in bulk, the cache empties itself, and lookups go to the
// engine until it has loaded them again.
type txnCache struct {
	engine Engine
	limit  int
	// loadIn counts down the lookups until the next load. A load also passes over all deleted
	// records that the engine has not compacted yet, so it must be rare.
	loadIn atomic.Int64

	mu      sync.RWMutex
	records map[string][]byte // nil while the cache is not loaded
	bytes   int
}

// lookupsPerLoad is a variable, so that tests can lower it.
var lookupsPerLoad = int64(20_000)

// txnSpans contains the cached keys.
var txnSpans = [...]struct{ lower, upper []byte }{
	{[]byte{byte(keys.FamilyLock)}, []byte{byte(keys.FamilyTxn) + 1}},
	{[]byte{byte(keys.FamilyIntent)}, []byte{byte(keys.FamilyIntent) + 1}},
}

func isTxnKey(key []byte) bool {
	for _, s := range txnSpans {
		if len(key) > 0 && key[0] >= s.lower[0] && key[0] < s.upper[0] {
			return true
		}
	}
	return false
}

// containsTxnKeys reports whether a cached key can lie in [lower, upper).
func containsTxnKeys(lower, upper []byte) bool {
	for _, s := range txnSpans {
		if bytes.Compare(lower, s.upper) < 0 && bytes.Compare(upper, s.lower) > 0 {
			return true
		}
	}
	return false
}

// get is like KV.Get. If `known` is false, the caller must ask the engine.
func (c *txnCache) get(key []byte) (value []byte, ok, known bool) {
	c.mu.RLock()
	value, ok = c.records[string(key)]
	known = c.records != nil
	c.mu.RUnlock()
	if !known && c.loadIn.Add(-1) < 0 {
		c.load()
	}
	return bytes.Clone(value), ok, known
}

var errCacheFull = errors.New("the records do not fit into the cache")

// load reads the records from the engine. A batch that commits meanwhile updates the cache
// afterwards, which is correct whether or not the scan has seen its writes.
func (c *txnCache) load() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.records != nil || c.loadIn.Load() >= 0 {
		return
	}
	c.records = make(map[string][]byte)
	add := func(key, value []byte) error {
		if c.set(string(key), append([]byte{}, value...)); c.bytes > c.limit {
			return errCacheFull
		}
		return nil
	}
	for _, s := range txnSpans {
		if c.engine.Scan(s.lower, s.upper, add) != nil {
			c.unload() // the lookups themselves will report a failure of the engine
			return
		}
	}
}

// set stores a record, or deletes it if the value is nil. The caller must hold mu.
func (c *txnCache) set(key string, value []byte) {
	if old, ok := c.records[key]; ok {
		c.bytes -= entryOverheadBytes + len(key) + len(old)
		delete(c.records, key)
	}
	if value != nil {
		c.bytes += entryOverheadBytes + len(key) + len(value)
		c.records[key] = value
	}
}

// unload empties the cache. The caller must hold mu.
func (c *txnCache) unload() {
	c.records, c.bytes = nil, 0
	c.loadIn.Store(lookupsPerLoad)
}

// txnWrites holds the changes of one batch to locks and transaction records.
type txnWrites struct {
	records map[string][]byte // nil values are deletes
	unknown bool              // there are further changes, such as a range deletion
}

func (w *txnWrites) set(key, value []byte) {
	if w.records == nil {
		w.records = make(map[string][]byte)
	}
	w.records[string(key)] = value
}

// update applies writes that the engine has committed. Doing that only afterwards ensures that a
// reader which finds a lock gone also finds the version that replaced it.
func (c *txnCache) update(w txnWrites) {
	if w.records == nil && !w.unknown {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.records == nil {
		return
	}
	for key, value := range w.records {
		c.set(key, value)
	}
	if w.unknown || c.bytes > c.limit {
		c.unload()
	}
}

// Get implements Engine.
func (e *cachedEngine) Get(key []byte) ([]byte, bool, error) {
	if isTxnKey(key) {
		if value, ok, known := e.txns.get(key); known {
			return value, ok, nil
		}
	}
	return e.Engine.Get(key)
}

// Get implements storage.View.
func (b *cachedBatch) Get(key []byte) ([]byte, bool, error) {
	if isTxnKey(key) && !b.txnWrites.unknown {
		if value, written := b.txnWrites.records[string(key)]; written {
			return bytes.Clone(value), value != nil, nil
		}
		if value, ok, known := b.txns.get(key); known {
			return value, ok, nil
		}
	}
	return b.Batch.Get(key)
}
