package twophase

import (
	"cmp"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// TxnTable is what a replica keeps in memory of the attempts in its range: those that have locks
// there, or a record that others may need. Commands keep it up to date. Rebuild reads it from the
// store, after a start, a split and a snapshot. Nothing that a command does depends on it.
type TxnTable struct {
	entries   map[base.Attempt]*txnEntry
	lowest    base.Timestamp // below all locks; 0: unknown
	nextSweep base.Timestamp // the first attempt whose abort need not be remembered expires then; 0: none is
}

type txnEntry struct {
	base.Holder
	locks  int
	record bool // the primary's
}

func (b *TxnTable) entry(id base.Attempt) *txnEntry {
	h := b.entries[id]
	if h == nil {
		if b.entries == nil {
			b.entries = make(map[base.Attempt]*txnEntry)
		}
		h = &txnEntry{Holder: base.Holder{Attempt: id}}
		b.entries[id] = h
	}
	return h
}

// lock notes that an attempt has n more locks here.
func (b *TxnTable) lock(by *base.Holder, n int) {
	if b == nil {
		return
	}
	h := b.entry(by.Attempt)
	if h.locks == 0 {
		h.Holder = by.Clone()
		b.lowest = 0
	}
	h.locks += n
}

// unlock notes that n locks of an attempt are gone.
func (b *TxnTable) unlock(of base.Attempt, n int) {
	if b == nil || n == 0 {
		return
	}
	h := b.entry(of)
	if h.locks -= n; h.locks == 0 {
		h.Key = nil
	}
	b.lowest = 0
	b.dropIfUnused(h)
}

func (b *TxnTable) dropIfUnused(h *txnEntry) {
	if h.locks == 0 && !h.record {
		delete(b.entries, h.Attempt)
	}
}

// record notes the record of a part; one without a state is gone.
func (b *TxnTable) record(of base.Attempt, anchor []byte, rec *Record) {
	if b == nil {
		return
	}
	if rec.State == Aborted && (b.nextSweep == 0 || of.Expires < b.nextSweep) {
		b.nextSweep = of.Expires
	}
	needed := rec.Primary && rec.State != Aborted
	if h := b.entries[of]; needed || h != nil && h.record {
		h = b.entry(of)
		if h.record = needed; needed && h.locks == 0 {
			h.Holder = base.Holder{Attempt: of, Primary: anchor, At: rec.At, First: anchor, Last: rec.Parts[0].Last}
			h.Holder = h.Clone()
		}
		b.dropIfUnused(h)
	}
}

// Rebuild reads the book of a range.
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

// Older returns who has been here since before a timestamp, the oldest first. A holder without a
// Key has no lock here any more, but the primary's record is still to be finished.
func (b *TxnTable) Older(than base.Timestamp) []base.Holder {
	var old []base.Holder
	for h := range maps.Values(b.entries) {
		if h.At < than {
			old = append(old, h.Holder)
		}
	}
	slices.SortFunc(old, func(a, b base.Holder) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Attempt.Random, b.Attempt.Random))
	})
	return old
}

// Settled returns the timestamp up to which nothing will be written in the range any more, given
// its last stamp.
func (b *TxnTable) Settled(last base.Timestamp) base.Timestamp {
	if plant.On(plant.SettledIsLast) {
		return last
	}
	if b.lowest == 0 {
		b.lowest = base.MaxTimestamp
		for _, h := range b.entries {
			if h.locks > 0 {
				b.lowest = min(b.lowest, h.At)
			}
		}
	}
	return min(last, b.lowest-1)
}

// resetSweep forgets which aborts are remembered. The Sweep then notes those that stay.
func (b *TxnTable) resetSweep() {
	if b != nil {
		b.nextSweep = 0
	}
}

// Holds says whether an attempt has locks here.
func (b *TxnTable) Holds(id base.Attempt) bool {
	h := b.entries[id]
	return h != nil && h.locks > 0
}

// Sweeps says whether a Sweep would remove something at this time.
func (b *TxnTable) Sweeps(clock base.Timestamp) bool { return b.nextSweep != 0 && clock > b.nextSweep }

// Needed says whether a transaction has locks here, or may ask for the outcome.
func (b *TxnTable) Needed() bool { return len(b.entries) > 0 }

// Empty says whether there is nothing to end and nothing to sweep.
func (b *TxnTable) Empty() bool { return len(b.entries) == 0 && b.nextSweep == 0 }
