package pebbleengine

import (
	"bytes"
	"cmp"

	"github.com/cockroachdb/pebble/v2"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

type iterSource interface {
	NewIter(*pebble.IterOptions) (*pebble.Iterator, error)
}

// pebbleIter wraps a Pebble iterator and converts its errors to fault.Error. If the iterator
// belongs to a batch, Close returns it to the batch for reuse by the next NewIter call.
type pebbleIter struct {
	*pebble.Iterator
	countedBy   *Pebble      // if not nil, the iterator is one of that engine's readers
	b           *pebbleBatch // if not nil, Close gives the iterator back to this batch for reuse
	version     uint64       // the value of Pebble.version when the iterator was created
	flushedOnly bool         // the iterator reads only SSTables, not the memtables or the batch
}

func iterOptions(lower, upper []byte) pebble.IterOptions {
	return pebble.IterOptions{LowerBound: lower, UpperBound: upper, UseL6Filters: true}
}

func newIter(r iterSource, lower, upper []byte) (*pebbleIter, error) {
	o := iterOptions(lower, upper)
	it, err := r.NewIter(&o)
	if err != nil {
		return nil, MapError(err)
	}
	return &pebbleIter{Iterator: it}, nil
}

func (p *Pebble) readIter(r iterSource, lower, upper []byte) (storage.Iterator, error) {
	it, err := newIter(r, lower, upper)
	if err != nil {
		return nil, err
	}
	return p.countReader(it), nil
}

// countReader makes Close wait for an iterator.
func (p *Pebble) countReader(it *pebbleIter) *pebbleIter {
	p.readers.Add(1)
	it.countedBy = p
	return it
}

func (it *pebbleIter) Value() ([]byte, error) {
	v, err := it.ValueAndErr()
	return v, MapError(err)
}

func (it *pebbleIter) Error() error { return MapError(it.Iterator.Error()) }

func (it *pebbleIter) Close() error {
	if it.Iterator == nil {
		return nil
	}
	if err := it.Iterator.Error(); err == nil && it.b != nil && it.b.b != nil {
		if spare := it.b.spareFor(it.flushedOnly); *spare == nil {
			again := *it
			*spare, it.Iterator = &again, nil
			return nil
		}
	}
	err := it.Iterator.Close()
	it.Iterator = nil
	if it.countedBy != nil {
		it.countedBy.readers.Add(-1)
	}
	return MapError(err)
}

type pebbleBatch struct {
	p            *Pebble
	b            *pebble.Batch // nil after Commit or Close
	indexed      bool
	spare        *pebbleIter // a closed iterator that the next NewIter reuses
	filter       batchFilter
	ids          batchIDs
	spareFlushed *pebbleIter // like spare, for iterators that read only SSTables
	last         *sequence   // the write counter that was updated most recently; saves a map lookup
}

// NewBatch implements Engine.
func (p *Pebble) NewBatch(indexed bool) engine.Batch {
	b := &pebbleBatch{p: p, indexed: indexed, ids: p.ids.begin()}
	if p.memFilter != nil {
		b.filter = p.memFilter.begin()
	}
	if indexed {
		b.b = p.db.NewIndexedBatch()
	} else {
		b.b = p.db.NewBatch()
	}
	return b
}

func (b *pebbleBatch) Set(key, value []byte) error {
	if b.b == nil {
		return engine.ErrBatchDone
	}
	if q := b.p.sequences.of(key, b.last); q != nil {
		q.bytes.Add(int64(len(key) + len(value)))
		b.last = q
	}
	if b.p.memFilter != nil {
		b.filter.add(key)
	}
	b.ids.set(key)
	return MapError(b.b.Set(key, value, nil))
}

func (b *pebbleBatch) Delete(key []byte) error {
	if b.b == nil {
		return engine.ErrBatchDone
	}
	if b.p.memFilter != nil {
		b.filter.add(key)
	}
	return MapError(b.b.Delete(key, nil))
}

func (b *pebbleBatch) DeleteRange(lower, upper []byte) error {
	if b.b == nil {
		return engine.ErrBatchDone
	}
	if bytes.Compare(lower, upper) >= 0 {
		return nil
	}
	if b.p.memFilter != nil {
		b.filter.addSpan(lower, upper)
	}
	return MapError(b.b.DeleteRange(lower, upper, nil))
}

func (b *pebbleBatch) readable() error {
	if b.b == nil {
		return engine.ErrBatchDone
	}
	if !b.indexed {
		return fault.New(fault.Internal, "cannot read from a batch that is not indexed")
	}
	return b.p.acquire()
}

// Get uses Pebble's point lookup rather than the batch's reusable iterator, because it is cheaper.
// An iterator seeks in every level of the LSM tree, whereas a point lookup stops at the first level
// that has the key. Commands mostly read recently written records, which are in the top levels.
//
// Message IDs are the opposite case: a command looks up many in key order, and most are absent. The
// iterator keeps its files open between them, and also uses the Bloom filters of the last level.
func (b *pebbleBatch) Get(key []byte) ([]byte, bool, error) {
	if err := b.readable(); err != nil {
		return nil, false, err
	}
	defer b.p.release()
	var it *pebbleIter
	var err error
	switch {
	case isID(key) && b.ids.absent(key):
		return nil, false, nil
	case isID(key):
		it, err = b.iter(firstID, afterIDs)
	case b.p.memFilter != nil && b.filter.onlyFlushed(key):
		it, err = b.flushedIter(key, nil)
	default:
		return get(b.b, key)
	}
	if err != nil {
		return nil, false, err
	}
	defer it.Close()
	if !it.SeekPrefixGE(key) || !bytes.Equal(it.Key(), key) {
		return nil, false, it.Error()
	}
	v, err := it.Value()
	return bytes.Clone(v), err == nil, err
}

func (b *pebbleBatch) NewIter(lower, upper []byte) (storage.Iterator, error) {
	if err := b.readable(); err != nil {
		return nil, err
	}
	defer b.p.release()
	it, err := b.iter(lower, upper)
	if err != nil {
		return nil, err
	}
	return it, nil
}

// iter returns an iterator that sees both the batch's writes and the engine's data. If the engine
// has not changed, it reuses the most recently closed iterator. That costs only a third as much as
// creating a new one.
func (b *pebbleBatch) iter(lower, upper []byte) (*pebbleIter, error) {
	if b.p.memFilter != nil && keys.OfOneKey(lower, upper) && b.filter.onlyFlushed(lower) {
		return b.flushedIter(lower, upper)
	}
	version := b.p.version.Load()
	if it := b.spare; it != nil {
		b.spare = nil
		if it.version == version {
			o := iterOptions(lower, upper)
			it.SetOptions(&o)
			return it, nil
		}
		if err := it.Iterator.Close(); err != nil {
			return nil, MapError(err)
		}
	}
	it, err := newIter(b.b, lower, upper)
	if err != nil {
		return nil, err
	}
	it.b, it.version = b, version
	return it, nil
}

// flushedIter returns an iterator that reads only SSTables. The caller must know that the keys it
// looks up are neither in a memtable nor in the batch. Successive calls reuse one Pebble iterator.
func (b *pebbleBatch) flushedIter(lower, upper []byte) (*pebbleIter, error) {
	o := iterOptions(lower, upper)
	o.OnlyReadGuaranteedDurable = true
	if it := b.spareFlushed; it != nil {
		b.spareFlushed = nil
		it.SetOptions(&o)
		return it, nil
	}
	it, err := b.p.db.NewIter(&o)
	if err != nil {
		return nil, MapError(err)
	}
	return &pebbleIter{Iterator: it, b: b, flushedOnly: true}, nil
}

func (b *pebbleBatch) spareFor(flushed bool) **pebbleIter {
	if flushed {
		return &b.spareFlushed
	}
	return &b.spare
}

func (b *pebbleBatch) Empty() bool { return b.b == nil || b.b.Empty() }

func (b *pebbleBatch) Commit(sync bool) error {
	if b.b == nil {
		return engine.ErrBatchDone
	}
	defer b.Close()
	if err := b.dropSpares(); err != nil {
		return err
	}
	if sync && !b.p.opts.WAL {
		return fault.New(fault.Internal, "cannot sync a commit: the engine has no write-ahead log")
	}
	if b.p.memFilter != nil {
		defer b.filter.commit(b.b)()
	}
	if err := b.p.commit(b, sync); err != nil {
		return err
	}
	b.p.flushByAge()
	return nil
}

func (p *Pebble) commit(b *pebbleBatch, sync bool) error {
	if err := p.acquire(); err != nil {
		return err
	}
	defer p.release()
	if err := p.err(); err != nil {
		return err
	}
	wo := pebble.NoSync
	if sync && Syncs {
		wo = pebble.Sync
	} else {
		p.unsynced.Store(true)
	}
	err := MapError(p.commitIDs(b.ids.written, func() error { return b.b.Commit(wo) }))
	p.version.Add(1)
	if err != nil {
		p.fail(err)
		return err
	}
	// When Pebble cannot write to its write-ahead log, it returns no error and only calls the
	// logger's Fatalf. p.err returns any failure that was logged in that way.
	return p.err()
}

func (b *pebbleBatch) dropSpares() error {
	var err error
	for _, spare := range []**pebbleIter{&b.spare, &b.spareFlushed} {
		if it := *spare; it != nil {
			*spare = nil
			err = cmp.Or(err, MapError(it.Iterator.Close()))
		}
	}
	return err
}

func (b *pebbleBatch) Close() error {
	if b.b == nil {
		return nil
	}
	err := b.dropSpares()
	if cerr := b.b.Close(); err == nil {
		err = MapError(cerr)
	}
	b.b = nil
	return err
}
