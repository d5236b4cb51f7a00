package command

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Gap is a period that is missing from the history of a restored range. It is the open interval of
// timestamps (After, Before).
type Gap struct{ After, Before base.Timestamp }

// Gaps lists the periods that are missing from a range's history, earliest first. Each restore from
// a backup adds one gap, and drops any gaps that are older than the GC threshold. So does
// MarkLoss. A Gaps slice is never modified in place.
type Gaps []Gap

// Around returns the gap that contains a timestamp, if there is one.
func (g *Gaps) Around(at base.Timestamp) (gap Gap, ok bool) {
	if g == nil {
		return Gap{}, false
	}
	i := slices.IndexFunc(*g, func(gap Gap) bool { return at > gap.After && at < gap.Before })
	if i < 0 {
		return Gap{}, false
	}
	return (*g)[i], true
}

// End returns the timestamp at which the last gap ends. The range's history is complete from that
// timestamp onwards. End returns 0 if there are no gaps.
func (g *Gaps) End() base.Timestamp {
	if g == nil {
		return 0
	}
	return (*g)[len(*g)-1].Before
}

// List returns the gaps in the range's history. The receiver may be nil.
func (g *Gaps) List() Gaps {
	if g == nil {
		return nil
	}
	return *g
}

// with returns the history gaps of a restored range. It takes g, the gaps recorded in the backup,
// and appends `last`, the gap that this restore creates. It drops two kinds of gap from g:
//   - Gaps that begin inside `last`.
//   - Gaps below the GC threshold, where reads are rejected anyway.
func (g Gaps) with(last Gap, gcThreshold base.Timestamp) *Gaps {
	all := Gaps{}
	for _, gap := range g {
		if gap.After < last.After && gap.Before > gcThreshold {
			all = append(all, gap)
		}
	}
	all = append(all, last)
	return &all
}

// MarkLoss is the command that follows the forced recovery of a chain. Clients may have seen writes
// that the range has lost, so the command ends the history on which their watches and transactions
// rely. Its gap contains no timestamp, so past revisions stay readable.
type MarkLoss struct{}

func applyMarkLoss(a application, _ *MarkLoss) (Result, error) {
	a.state.Gaps = a.state.Gaps.List().with(Gap{After: a.Timestamp - 1, Before: a.Timestamp}, a.state.GCThreshold)
	return Result{}, nil
}

// AppendGap appends the encoding of a history gap to b.
func AppendGap(b []byte, g *Gap) []byte {
	return codec.AppendNumbers(b, uint64(g.After), uint64(g.Before))
}

// ReadGap decodes a history gap into g.
func ReadGap(d *codec.Reader, g *Gap) {
	g.After, g.Before = base.Timestamp(d.Uvarint()), base.Timestamp(d.Uvarint())
}
