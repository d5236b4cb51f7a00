package twophase

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// TxnTable is a replica's in-memory index of the transaction attempts in its range. It lists each
// attempt that holds locks in the range. It also lists each attempt whose primary record is stored
// here, because other ranges might still need to read the outcome from that record.
//
// The table is updated as commands are applied. Rebuild reloads it from the state store after a
// restart, a split, a merge or a snapshot. The result of a command never depends on the table.
type TxnTable struct {
	// entries has one element for each part of an attempt. A range has several parts of one attempt
	// only after a merge.
	entries map[base.Attempt][]*txnEntry
	lowest  base.Timestamp // cached minimum timestamp of all locks; 0 if it must be recomputed
	// nextSweep is the time at which the range's first abort record expires, or 0 if there are no
	// abort records. After that time, the background Sweep command can delete the record.
	nextSweep base.Timestamp
}

type txnEntry struct {
	base.Holder
	locks  int
	record bool // this range stores the attempt's primary record, which decides the outcome
}

// find returns the entry of the part that has the given anchor, or nil.
func (b *TxnTable) find(id base.Attempt, anchor []byte) *txnEntry {
	for _, h := range b.entries[id] {
		if bytes.Equal(h.First, anchor) {
			return h
		}
	}
	return nil
}

func (b *TxnTable) add(part *base.Holder) *txnEntry {
	if b.entries == nil {
		b.entries = make(map[base.Attempt][]*txnEntry)
	}
	h := &txnEntry{Holder: part.Clone()}
	b.entries[part.Attempt] = append(b.entries[part.Attempt], h)
	return h
}

// lock records that the transaction attempt `by` has acquired n more locks in the range.
func (b *TxnTable) lock(by *base.Holder, n int) {
	if b == nil {
		return
	}
	h := b.find(by.Attempt, by.First)
	if h == nil {
		h = b.add(by)
	} else if h.locks == 0 {
		h.Holder = by.Clone()
	}
	if h.locks == 0 {
		b.lowest = 0
	}
	h.locks += n
}

// unlock records that an attempt has released n locks in a span, which lies within one part.
func (b *TxnTable) unlock(of base.Attempt, span base.Span, n int) {
	if b == nil || n == 0 {
		return
	}
	parts := b.entries[of]
	i := slices.IndexFunc(parts, func(h *txnEntry) bool {
		return len(parts) == 1 || span.Overlaps(base.Span{Start: h.First, End: base.PointSpan(h.Last).End})
	})
	if i < 0 {
		return
	}
	h := parts[i]
	if h.locks -= n; h.locks == 0 {
		h.Key = nil
	}
	b.lowest = 0
	b.dropIfUnused(h)
}

func (b *TxnTable) dropIfUnused(h *txnEntry) {
	switch parts := b.entries[h.Attempt]; {
	case h.locks != 0 || h.record:
	case len(parts) == 1:
		delete(b.entries, h.Attempt)
	default:
		b.entries[h.Attempt] = slices.DeleteFunc(parts, func(other *txnEntry) bool { return other == h })
	}
}

// record updates the table after a transaction record has been written or deleted. For a deletion,
// the caller passes a record whose State is zero.
func (b *TxnTable) record(of base.Attempt, anchor []byte, rec *Record) {
	if b == nil {
		return
	}
	if rec.State == Aborted && (b.nextSweep == 0 || of.Expires < b.nextSweep) {
		b.nextSweep = of.Expires
	}
	needed := rec.Primary && rec.State != Aborted
	h := b.find(of, anchor)
	if h == nil && needed {
		h = b.add(&base.Holder{Attempt: of, First: anchor})
	}
	if h == nil {
		return
	}
	if h.record = needed; needed && h.locks == 0 {
		h.Holder = base.Holder{Attempt: of, Primary: anchor, At: rec.At, First: anchor, Last: rec.Parts[0].Last}
		h.Holder = h.Clone()
	}
	b.dropIfUnused(h)
}

// Rebuild reloads the table from storage. It reads the key locks, the uncommitted event operations
// and the transaction records in the given span.
func (b *TxnTable) Rebuild(r storage.Reader, span base.Span) error {
	*b = TxnTable{}
	if err := mvcc.VisitLocks(r, span, func(l *mvcc.Lock) bool { b.lock(&l.Holder, 1); return true }); err != nil {
		return err
	}
	if err := timeline.VisitIntents(r, span, func(by *base.Holder, records uint64) bool {
		b.lock(by, int(records))
		return true
	}); err != nil {
		return err
	}
	return visit(r, span, b.record)
}

// PreparedBefore returns the transaction attempts that were prepared in this range before the given
// timestamp, oldest first. The list includes attempts that hold no more locks here, but whose
// transaction record still has to be deleted. Their Key is nil.
func (b *TxnTable) PreparedBefore(than base.Timestamp) []base.Holder {
	var old []base.Holder
	for _, parts := range b.entries {
		for _, h := range parts {
			if h.At < than {
				old = append(old, h.Holder)
			}
		}
	}
	slices.SortFunc(old, func(a, b base.Holder) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Attempt.Random, b.Attempt.Random),
			bytes.Compare(a.First, b.First))
	})
	return old
}

// ClosedTimestamp returns the range's closed timestamp: no further write will commit at or below
// it. The argument `last` is the highest timestamp that the range has applied, and is an upper
// bound on the result. The result is also below the timestamp of every lock, because the lock's
// transaction could still commit at that timestamp.
func (b *TxnTable) ClosedTimestamp(last base.Timestamp) base.Timestamp {
	if b.lowest == 0 {
		b.lowest = base.MaxTimestamp
		for _, parts := range b.entries {
			for _, h := range parts {
				if h.locks > 0 {
					b.lowest = min(b.lowest, h.At)
				}
			}
		}
	}
	return min(last, b.lowest-1)
}

// resetSweep clears nextSweep so that it can be recomputed. The Sweep command calls it before
// deleting expired abort records. The command then passes each remaining abort record to
// TxnTable.record, which updates nextSweep.
func (b *TxnTable) resetSweep() {
	if b != nil {
		b.nextSweep = 0
	}
}

// Holds reports whether an attempt holds locks in the range.
func (b *TxnTable) Holds(id base.Attempt) bool {
	return slices.ContainsFunc(b.entries[id], func(h *txnEntry) bool { return h.locks > 0 })
}

// Sweeps reports whether the range has an abort record that has expired by the time `clock`. If so,
// the background Sweep command should run to delete it.
func (b *TxnTable) Sweeps(clock base.Timestamp) bool { return b.nextSweep != 0 && clock > b.nextSweep }

// Needed reports whether a transaction still depends on the range, because it holds locks here or
// because its outcome is recorded here.
func (b *TxnTable) Needed() bool { return len(b.entries) > 0 }

// Empty reports whether the range has no transaction cleanup left to do: there are no unresolved
// commit attempts, and no abort records to delete.
func (b *TxnTable) Empty() bool { return len(b.entries) == 0 && b.nextSweep == 0 }
