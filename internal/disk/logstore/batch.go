package logstore

import (
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Batch collects the writes of one worker iteration to any number of range logs. All its writes
// become durable atomically. The methods that add writes do not return errors. Instead, Write
// returns the first error that occurred.
//
// A batch passes through three steps, which Commit combines:
//  1. The worker that owns the logs fills the batch and calls Finalize.
//  2. Write stores the batch, possibly on another goroutine.
//  3. The worker calls Publish. Only then do readers of the logs see the batch's content.
//
// Batches are pipelined: after Finalize, the worker may start to fill the next batch, which builds
// on this one. Batches that change the same log must be written and published in the order in which
// they were finalized.
type Batch struct {
	s         *Store
	b         engine.Batch
	logs      []staged
	finalized bool
	err       error
	key       []byte // key and val are scratch buffers
	val       []byte
}

// staged describes the changes of a batch to one log.
type staged struct {
	l          *Log
	meta       meta         // state of the log after this batch; set by Finalize
	before     meta         // state of the log before this batch, with earlier batches applied
	prev       *Batch       // the previous unpublished batch that changes the log, or nil
	truncateTo base.LogMark // index and term of the last entry that this batch truncates
}

// NewBatch returns an empty batch. The caller must commit or close it.
func (s *Store) NewBatch() *Batch { return &Batch{s: s, b: s.e.NewBatch(false)} }

// Empty reports whether the batch has no writes and no recorded error.
func (b *Batch) Empty() bool { return b.b.Empty() && b.err == nil }

func (b *Batch) recordError(err error) {
	if b.err == nil {
		b.err = err
	}
}

// touch records that this batch changes the log l. It returns a pointer to the log's new metadata,
// for the caller to update.
func (b *Batch) touch(l *Log) *meta {
	if l.b != b {
		switch {
		case l.b == nil:
			l.next = l.published
		case !l.b.finalized:
			b.recordError(fault.New(fault.Internal,
				"log of range %d: a batch cannot write to the log until the previous batch is finalized",
				l.r).OnRange(l.r))
		}
		b.logs = append(b.logs, staged{l: l, before: l.next, prev: l.b})
		l.b = b
	}
	return &l.next
}

func (b *Batch) set(key, value []byte) {
	b.key, b.val = key, value
	b.recordError(b.b.Set(key, setChecksum(key, value)))
}

// entryBuffers recycles the buffers in which entries are encoded.
var entryBuffers = sync.Pool{New: func() any { return new([]byte) }}

// Append adds consecutive entries to the log. It first discards any existing entries whose index is
// entries[0].Index or higher.
func (b *Batch) Append(l *Log, entries []base.Entry) {
	if len(entries) == 0 {
		return
	}
	m := b.touch(l)
	if lo := entries[0].Index; lo <= m.truncated.Index || lo > m.last.Index+1 {
		b.recordError(fault.New(fault.Internal,
			"log of range %d: cannot append at index %d: the index must be within the log's entries [%d, %d] or "+
				"directly after them",
			l.r, lo, m.truncated.Index+1, m.last.Index).OnRange(l.r))
		return
	}
	buffer := entryBuffers.Get().(*[]byte)
	defer entryBuffers.Put(buffer)
	for i := range entries {
		e := &entries[i]
		if e.Index != entries[0].Index+uint64(i) {
			b.recordError(fault.New(fault.Internal,
				"log of range %d: appended entries must be consecutive, but there is a gap before index %d",
				l.r, e.Index).OnRange(l.r))
			return
		}
		b.key, *buffer = appendEntryKey(b.key[:0], l.r, e.Index), appendEntry(newValue(*buffer), e)
		b.recordError(b.b.Set(b.key, setChecksum(b.key, *buffer)))
	}
	last := &entries[len(entries)-1]
	if m.last.Index > last.Index {
		b.deleteEntries(l.r, last.Index+1, m.last.Index)
	}
	m.last = base.LogMark{Index: last.Index, Term: last.Term}
	m.exists = true
}

// SetHardState writes the hard state of the log.
func (b *Batch) SetHardState(l *Log, hs replication.HardState) {
	m := b.touch(l)
	b.set(appendRecord(b.key[:0], l.r, recordHard),
		codec.AppendBytes(appendNumbers(newValue(b.val), hs.Term, hs.Commit), hs.Body))
	m.hard, m.exists = hs, true
}

// BeginProtocolEpoch restarts the log after the range has switched to another replication protocol
// (C7). It empties the log, so that the next entry has index mark.Index+1. It also stores the hard
// state hs and the argument `epoch`, which names the new protocol and the replicas.
func (b *Batch) BeginProtocolEpoch(l *Log, epoch *ProtocolEpoch, mark base.LogMark, hs replication.HardState) {
	b.Reset(l, mark)
	b.SetHardState(l, hs)
	b.set(appendRecord(b.key[:0], l.r, recordProtocolEpoch), epoch.append(newValue(b.val)))
	b.touch(l).protocolEpoch = epoch
}

// Truncate removes all entries up to and including index upTo.Index, and stores upTo as the log's
// truncation point. It does nothing if those entries have already been removed.
func (b *Batch) Truncate(l *Log, upTo base.LogMark) {
	m := b.touch(l)
	if upTo.Index <= m.truncated.Index {
		return
	}
	if upTo.Index > m.last.Index {
		b.recordError(fault.New(fault.Internal,
			"log of range %d: cannot truncate at index %d, which is above the last index %d",
			l.r, upTo.Index, m.last.Index).OnRange(l.r))
		return
	}
	b.deleteEntries(l.r, m.truncated.Index+1, upTo.Index)
	b.setTruncated(l, m, upTo)
	for i := range b.logs {
		if b.logs[i].l == l {
			b.logs[i].truncateTo = upTo
		}
	}
}

// Reset empties the log. The next entry appended must have index mark.Index+1.
func (b *Batch) Reset(l *Log, mark base.LogMark) {
	m := b.touch(l)
	b.deleteEntries(l.r, m.truncated.Index+1, m.last.Index)
	b.setTruncated(l, m, mark)
	m.last = mark
}

func (b *Batch) setTruncated(l *Log, m *meta, mark base.LogMark) {
	b.set(appendRecord(b.key[:0], l.r, recordTruncated), appendNumbers(newValue(b.val), mark.Index, mark.Term))
	m.truncated, m.exists = mark, true
}

// minRangeDelete is the number of entries above which one range deletion is cheaper than deleting
// each entry.
const minRangeDelete = 32

func (b *Batch) deleteEntries(r base.RangeID, from, to uint64) {
	switch {
	case from > to:
	case to-from >= minRangeDelete:
		b.recordError(b.b.DeleteRange(appendEntryKey(nil, r, from), appendEntryKey(nil, r, to+1)))
	default:
		for i := from; i <= to; i++ {
			b.key = appendEntryKey(b.key[:0], r, i)
			b.recordError(b.b.Delete(b.key))
		}
	}
}

// SetInitial writes the first state record of the range (S3).
func (b *Batch) SetInitial(l *Log, record []byte) {
	b.touch(l).exists = true
	b.set(appendRecord(b.key[:0], l.r, recordInitial), append(newValue(b.val), record...))
}

// SetDamaged records whether a replica has lost its state (S10).
func (b *Batch) SetDamaged(l *Log, damaged bool) {
	m, key := b.touch(l), appendRecord(b.key[:0], l.r, recordDamaged)
	if m.exists, m.damaged = true, damaged; damaged {
		b.set(key, newValue(b.val))
	} else {
		b.recordError(b.b.Delete(key))
	}
}

// DeleteRange deletes all of a range's records from the log store, except the tombstones of its
// replicas. Rule S3 specifies when that is safe. Do not use the range's Log handle after this
// batch. Call Store.Log to get a new handle.
func (b *Batch) DeleteRange(r base.RangeID) {
	m := b.touch(b.s.Log(r))
	b.recordError(b.b.DeleteRange(appendRange(nil, r), appendRecord(nil, r, 0xff)))
	*m = meta{}
}

// SetTombstone records that a replica was permanently removed from this node.
func (b *Batch) SetTombstone(t Tombstone) {
	b.set(appendTombstone(b.key[:0], t.Range, t.Replica), newValue(b.val))
}

// ForgetTombstones deletes the listed tombstones. It also stores the timestamp asOf, which
// Store.Forgotten returns from then on.
//
// A tombstone keeps a delayed request from recreating a removed replica. Without the tombstones,
// the caller must reject such requests itself: it must not create a replica based on a catalogue
// version older than asOf.
func (b *Batch) ForgetTombstones(list []Tombstone, asOf base.Timestamp) {
	for _, t := range list {
		b.recordError(b.b.Delete(appendTombstone(nil, t.Range, t.Replica)))
	}
	b.set(append(b.key[:0], keyForgotten), appendNumbers(newValue(b.val), uint64(asOf)))
}

// SetNode writes the node record.
func (b *Batch) SetNode(record []byte) {
	b.set(append(b.key[:0], keyNode), append(newValue(b.val), record...))
}

// Commit finalizes, writes and publishes the batch. If sync is set, it waits until the batch is
// durable. An empty batch causes no I/O. The batch must not be used afterwards.
func (b *Batch) Commit(sync bool) error {
	defer b.Close()
	b.Finalize()
	if err := b.Write(sync); err != nil {
		return err
	}
	b.Publish()
	return nil
}

// Finalize marks the batch as complete, so that the worker can start the next batch for the same
// logs. If the batch truncates a log, Finalize makes the truncated entries unreadable immediately.
// From this point, another goroutine could call Write and delete them at any time.
func (b *Batch) Finalize() {
	for i := range b.logs {
		l := b.logs[i].l
		b.logs[i].meta = l.next
		if upTo := b.logs[i].truncateTo; upTo.Index > 0 {
			l.pendingTruncation = upTo
			l.published.truncate(upTo)
		}
	}
	b.finalized = true
}

// IsFinalized reports whether Finalize has been called.
func (b *Batch) IsFinalized() bool { return b.finalized }

// Write writes a finalized batch to the engine. If sync is set, Write waits until this batch and
// all earlier batches are durable. After a failed write, all later writes fail too, because the
// state on disk is unknown (S6). Write may run on a goroutine that does not own the logs.
func (b *Batch) Write(sync bool) error {
	if err := b.s.Failed(); err != nil {
		return err
	}
	err := b.err
	if err == nil && !b.b.Empty() {
		err = b.b.Commit(sync)
	}
	if err != nil {
		b.s.fail(err)
	}
	return err
}

// Publish makes the content of a written batch visible to readers of the logs. The batch must not
// be used afterwards.
func (b *Batch) Publish() {
	for _, w := range b.logs {
		if w.truncateTo == w.l.pendingTruncation {
			w.l.pendingTruncation = base.LogMark{}
		}
		w.l.published = w.meta
		w.l.published.truncate(w.l.pendingTruncation)
		if w.l.b == b {
			w.l.b = nil
			if !w.l.published.exists {
				b.s.release(w.l)
			}
		}
	}
	b.logs = nil
	b.b.Close()
}

// Close discards an unpublished batch, and leaves the logs as they were before it. After Publish,
// it does nothing.
func (b *Batch) Close() error {
	for _, w := range b.logs {
		if w.l.b == b {
			w.l.b, w.l.next = w.prev, w.before
		}
	}
	b.logs = nil
	return b.b.Close()
}
