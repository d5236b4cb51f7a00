package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// SpanLockLevel is the feature level that introduced mvcc.SpanLock.
const SpanLockLevel = 5

// These limits keep one Tombstones command to a few milliseconds of a worker's time.
const (
	maxTombstoneKeys  = 2048
	maxTombstoneBytes = 2 << 20
)

// Tombstones is the command that performs one step of a large delete that has already committed.
// See mvcc.WriteTombstones.
type Tombstones struct{ Span base.Span }

// NextTombstones returns the command that continues the range's oldest large delete, or nil if
// there is none.
func NextTombstones(r storage.Reader, locks mvcc.SpanLocks) (*Tombstones, error) {
	l := locks.Unwritten()
	if l == nil {
		return nil, nil
	}
	span, err := mvcc.Chunk(r, l.Span, maxTombstoneKeys, maxTombstoneBytes)
	return &Tombstones{Span: span}, err
}

func encodeTombstones(t *Tombstones) parts { return parts{writes: []base.Span{t.Span}} }

func decodeTombstones(d bodyDecoder) (*Tombstones, error) {
	t := &Tombstones{Span: d.next(&d.writes)}
	return t, d.finish()
}

func applyTombstones(a application, t *Tombstones) (Result, error) {
	return Result{}, mvcc.WriteTombstones(a.view, t.Span, a.commit())
}

// HasLocks reports whether any key or event of the range is locked.
func (st *State) HasLocks() bool { return st.Locks > 0 || !st.SpanLocks.Empty() }
