package pebbleengine

import (
	"cmp"
	"math/bits"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/almanacdb/almanac/internal/core/keys"
)

// idFilter is a Bloom filter of all message ID keys in the store. Nearly every published ID is new,
// and without this filter each lookup would open the filter of one SSTable per level.
//
// The filter cannot grow in place, and expired IDs cannot be removed from it. The engine therefore
// rebuilds it from the store in the background, whenever enough IDs have been added to pay for the
// scan. Lookups bypass it in the meantime. The first ID that is written after a start triggers the
// first build. Each build borrows the memory that it needs from the block cache.
//
// An idFilter is safe for concurrent use.
type idFilter struct {
	minBytes, maxBytes int

	// mu is read-locked from the moment a write adds its IDs until the write is visible. A rebuild
	// clears the filter under the write lock. Each ID is therefore either added after the filter
	// was cleared, or visible to the scan that follows.
	mu      sync.RWMutex
	words   idWords // nil until the first build, and while there are too many IDs
	release func()  // returns the memory of words to the block cache
	// complete is nil unless the filter contains all IDs. Each build stores a different pointer.
	complete atomic.Pointer[idWords]

	untilRebuild atomic.Int64 // how many more IDs may be added before the next rebuild
	rebuilding   atomic.Bool
}

const (
	// The filter takes between these fractions of the block cache. Pebble takes up to half of the
	// cache for its memtables.
	minIDFilterShare, maxIDFilterShare = 16, 3
	// idsPerByte is the load at which the filter counts as full. About 3 % of the lookups of new
	// IDs then reach the store.
	idsPerByte = 1
	// maxIDsPerByte is the load at which a rebuild gives up, because the filter would let half of
	// the lookups through.
	maxIDsPerByte = 4
	// storedIDBytes is the typical size of a short ID's entry in an SSTable.
	storedIDBytes = 24
)

var firstID, afterIDs = []byte{byte(keys.FamilyMessageID)}, []byte{byte(keys.FamilyMessageID) + 1}

func isID(key []byte) bool { return len(key) > 0 && keys.Family(key[0]) == keys.FamilyMessageID }

// idWords holds the bits of an idFilter.
type idWords []atomic.Uint64

// locate returns the word and the bits that represent a hash. All bits are in one word, so that a
// lookup costs a single cache miss.
func (w idWords) locate(h uint64) (word *atomic.Uint64, mask uint64) {
	i, _ := bits.Mul64(h, uint64(len(w)))
	return &w[i], 1<<(h&63) | 1<<(h>>6&63) | 1<<(h>>12&63)
}

func (w idWords) add(h uint64) {
	if word, mask := w.locate(h); word.Load()&mask != mask {
		word.Or(mask)
	}
}

// batchIDs gives one batch access to the idFilter.
type batchIDs struct {
	f       *idFilter
	build   *idWords // the value of f.complete when the batch began
	written []uint64 // hashes of the IDs that the batch has set
}

func (f *idFilter) begin() batchIDs { return batchIDs{f: f, build: f.complete.Load()} }

// set records that the batch sets key.
func (b *batchIDs) set(key []byte) {
	if !isID(key) {
		return
	}
	h := xxhash.Sum64(key)
	b.written = append(b.written, h)
	if b.build != nil {
		b.build.add(h) // the batch must find its own writes
	}
}

// absent reports whether a message ID is certainly in neither the store nor the batch.
func (b *batchIDs) absent(key []byte) bool {
	if b.build == nil {
		return false
	}
	word, mask := b.build.locate(xxhash.Sum64(key))
	// The order matters: a rebuild resets complete before it clears any word.
	return word.Load()&mask != mask && b.f.complete.Load() == b.build
}

// commitIDs adds the hashes of message IDs to the filter, and calls commit to make the IDs visible.
func (p *Pebble) commitIDs(hashes []uint64, commit func() error) error {
	if len(hashes) == 0 {
		return commit()
	}
	defer p.noteIDs(len(hashes))
	p.ids.mu.RLock()
	defer p.ids.mu.RUnlock()
	if p.ids.words != nil {
		for _, h := range hashes {
			p.ids.words.add(h)
		}
	}
	return commit()
}

// ingestIDs adds the message IDs in staged files to the filter, and calls ingest to make them
// visible.
func (p *Pebble) ingestIDs(paths []string, ingest func() error) error {
	n := 0
	defer func() { p.noteIDs(n) }()
	p.ids.mu.RLock()
	defer p.ids.mu.RUnlock()
	add := func(key []byte) { n++; p.ids.words.add(xxhash.Sum64(key)) }
	if p.ids.words != nil {
		for _, path := range paths {
			if err := p.eachStagedID(path, add); err != nil {
				return err
			}
		}
	}
	return ingest()
}

func (p *Pebble) eachStagedID(path string, visit func(key []byte)) (err error) {
	r, _, err := p.openTable(path)
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, r.Close()) }()
	it, err := r.NewIter(sstable.NoTransforms, firstID, afterIDs, sstable.AssertNoBlobHandles)
	if err != nil {
		return err
	}
	for kv := it.SeekGE(firstID, 0); kv != nil; kv = it.Next() {
		visit(kv.K.UserKey)
	}
	return cmp.Or(it.Error(), it.Close())
}

// noteIDs counts n new IDs, and starts a rebuild if one is due.
func (p *Pebble) noteIDs(n int) {
	if f := &p.ids; n > 0 && f.untilRebuild.Add(int64(-n)) < 0 && f.rebuilding.CompareAndSwap(false, true) {
		go func() {
			defer f.rebuilding.Store(false)
			p.rebuildIDs()
		}()
	}
}

// rebuildIDs fills a filter with room for about twice the IDs in the store. If the scan fails, or
// finds too many IDs, the engine does without a filter until the next rebuild. Pebble has then
// already reported any corruption to the listener.
func (p *Pebble) rebuildIDs() {
	if p.acquire() != nil {
		return
	}
	defer p.release()
	f := &p.ids
	sizeFor := func(ids int) int { return min(max(2*ids/idsPerByte, f.minBytes), f.maxBytes) }
	stored, _ := p.db.EstimateDiskUsage(firstID, afterIDs) // the scan corrects a wrong estimate
	for size := sizeFor(int(stored / storedIDBytes)); ; {
		words := p.resetIDs(size)
		f.untilRebuild.Store(0)
		n, complete := p.scanIDs(words, f.maxBytes*maxIDsPerByte)
		switch {
		case !complete:
			p.resetIDs(0)
		case n > size*idsPerByte && size < f.maxBytes:
			size = sizeFor(n)
			continue
		default:
			f.complete.Store(&words)
		}
		f.untilRebuild.Add(int64(max(size*idsPerByte-n, n)))
		return
	}
}

// resetIDs takes the filter out of use, and returns its new, empty words of the given size in
// bytes.
func (p *Pebble) resetIDs(size int) idWords {
	f := &p.ids
	f.mu.Lock()
	defer f.mu.Unlock()
	f.complete.Store(nil)
	if size/8 == len(f.words) {
		for i := range f.words {
			f.words[i].Store(0)
		}
		return f.words
	}
	if f.release != nil {
		f.release()
	}
	if f.words, f.release = nil, p.cache.Reserve(size); size > 0 {
		f.words = make(idWords, size/8)
	}
	if resized := p.opts.Listener.IDFilterResized; resized != nil {
		resized(int64(size))
	}
	return f.words
}

// scanIDs adds up to limit IDs from the store to words. It returns how many it has added, and
// whether those were all.
func (p *Pebble) scanIDs(words idWords, limit int) (n int, complete bool) {
	it, err := newIter(p.db, firstID, afterIDs)
	if err != nil {
		return 0, false
	}
	more := it.First()
	for ; more && n < limit && !p.isClosing(); more = it.Next() {
		words.add(xxhash.Sum64(it.Key()))
		n++
	}
	return n, it.Close() == nil && !more
}

func (p *Pebble) isClosing() bool {
	select {
	case <-p.closing:
		return true
	default:
		return false
	}
}
