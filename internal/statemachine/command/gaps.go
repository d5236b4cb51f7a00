package command

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// Gap is a time of which a range knows nothing, because it was restored: the timestamps between
// both.
type Gap struct{ After, Before base.Timestamp }

// Gaps are the gaps of a range, the earliest first: one for each restore that its history
// remembers. Nobody changes them in place.
type Gaps []Gap

// Around returns the gap that a timestamp is in.
func (g *Gaps) Around(at base.Timestamp) (gap Gap, ok bool) {
	if g == nil || plant.On(plant.GapReadable) {
		return Gap{}, false
	}
	i := slices.IndexFunc(*g, func(gap Gap) bool { return at > gap.After && at < gap.Before })
	if i < 0 {
		return Gap{}, false
	}
	return (*g)[i], true
}

// End returns the end of the last gap: from then on the range knows everything. 0: it has none.
func (g *Gaps) End() base.Timestamp {
	if g == nil {
		return 0
	}
	return (*g)[len(*g)-1].Before
}

// List returns the gaps.
func (g *Gaps) List() Gaps {
	if g == nil {
		return nil
	}
	return *g
}

// with returns gaps of a backup with that of a restore. Nobody can read what lies below the
// horizon, so its gaps are forgotten.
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

// AppendGap appends a gap.
func AppendGap(b []byte, g *Gap) []byte {
	return codec.AppendNumbers(b, uint64(g.After), uint64(g.Before))
}

// ReadGap reads a gap.
func ReadGap(d *codec.Reader, g *Gap) {
	g.After, g.Before = base.Timestamp(d.Uvarint()), base.Timestamp(d.Uvarint())
}
