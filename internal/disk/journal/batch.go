package journal

import (
	"sync"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// These tags identify the writes in a frame. They are stored on disk and must never change. A tag
// is followed by its arguments, as length-prefixed byte strings.
const (
	writeBegin       = 1 // starts a segment, and is alone in its frame; see segmentStart
	writeSet         = 2 // arguments: key, value
	writeDelete      = 3 // argument: key
	writeDeleteRange = 4 // arguments: lower bound, upper bound
	writeNothing     = 5 // changes nothing; used when a frame is written only for its header
)

// emptyFrame returns a frame that changes no keys.
func emptyFrame() []byte { return append(make([]byte, headerBytes), writeNothing) }

// batch builds a frame: space for the header, followed by the writes.
type batch struct {
	j     *Journal
	frame *[]byte // nil once the batch is committed or closed
}

// framePool recycles the buffers of batches. It does not keep buffers larger than
// maxPooledFrameBytes.
var framePool = sync.Pool{New: func() any { b := make([]byte, headerBytes, 4<<10); return &b }}

const maxPooledFrameBytes = 4 << 20

// NewBatch implements engine.KV. It ignores the parameter `indexed`, because a journal does not
// support reads from a batch.
func (j *Journal) NewBatch(indexed bool) engine.Batch {
	b := &batch{j: j, frame: framePool.Get().(*[]byte)}
	*b.frame = (*b.frame)[:headerBytes]
	return b
}

func (b *batch) add(write byte, strings ...[]byte) error {
	if b.frame == nil {
		return engine.ErrBatchDone
	}
	f := append(*b.frame, write)
	for _, s := range strings {
		f = codec.AppendBytes(f, s)
	}
	*b.frame = f
	return nil
}

func (b *batch) Set(key, value []byte) error { return b.add(writeSet, key, value) }
func (b *batch) Delete(key []byte) error     { return b.add(writeDelete, key) }
func (b *batch) DeleteRange(lower, upper []byte) error {
	return b.add(writeDeleteRange, lower, upper)
}
func (b *batch) Empty() bool {
	return b.frame == nil || len(*b.frame) == headerBytes
}
func (b *batch) Get([]byte) ([]byte, bool, error)              { return nil, false, errNotIndexed }
func (b *batch) NewIter(_, _ []byte) (storage.Iterator, error) { return nil, errNotIndexed }

var errNotIndexed = fault.New(fault.Internal, "cannot read from a batch that is not indexed")

func (b *batch) Commit(sync bool) error {
	if b.frame == nil {
		return engine.ErrBatchDone
	}
	defer b.Close()
	b.j.writeMu.Lock()
	defer b.j.writeMu.Unlock()
	return b.j.commit(*b.frame, sync && pebbleengine.Syncs)
}

func (b *batch) Close() error {
	if b.frame != nil && cap(*b.frame) <= maxPooledFrameBytes {
		framePool.Put(b.frame)
	}
	b.frame = nil
	return nil
}

// commit appends a frame, unless it is empty, and makes its writes visible. If sync is set, this
// frame and all earlier ones are durable when it returns. writeMu must be held.
func (j *Journal) commit(frame []byte, sync bool) error {
	if j.failed != nil {
		return j.failed
	}
	err := j.write(frame, sync)
	if err != nil {
		j.failed = pebbleengine.MapError(err)
		if j.opts.Fatal != nil {
			j.opts.Fatal(j.failed)
		}
	}
	return j.failed
}

func (j *Journal) write(frame []byte, sync bool) error {
	if len(frame) > headerBytes {
		at, err := j.append(frame)
		if err != nil {
			return err
		}
		j.mu.Lock()
		err = j.apply(j.active, at+headerBytes, frame[headerBytes:])
		compact := j.needsCompaction()
		j.mu.Unlock()
		if err != nil {
			return err
		}
		if compact {
			j.scheduleCompaction()
		}
	}
	if !sync {
		return nil
	}
	return j.sync()
}

// apply updates the index with the writes of one frame. The writes are stored in segment p, at the
// offset `at`. The caller must hold mu, except while it opens the journal.
func (j *Journal) apply(p *segment, at int64, writes []byte) error {
	r := codec.NewReader(writes)
	for r.Len() > 0 && !r.Failed() {
		switch write := r.Byte(); write {
		case writeNothing:
		case writeSet:
			key, value := r.Bytes(), r.Bytes()
			if r.Failed() {
				break
			}
			now := location{p.number, uint32(at) + uint32(len(writes)-r.Len()-len(value)), uint32(len(value))}
			if old, had := j.locations.set(key, now); had {
				j.markDead(old)
			}
			j.live += now.weight()
			p.live += now.weight()
		case writeDelete:
			key := r.Bytes()
			j.locations.remove(key, append(key[:len(key):len(key)], 0), j.markDead)
		case writeDeleteRange:
			lower, upper := r.Bytes(), r.Bytes()
			j.locations.remove(lower, upper, j.markDead)
		default:
			r.Fail("a journal commit contains a write with the unknown tag %d", write)
		}
	}
	return r.End("a commit")
}

// markDead subtracts an overwritten or deleted value from the counts of live bytes. The argument is
// the location of that value.
func (j *Journal) markDead(at location) {
	j.live -= at.weight()
	j.segmentOf(at).live -= at.weight()
}
