package timeline

import (
	"cmp"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
)

// endOf returns the highest possible position with the due time ms.
func endOf(ms int64) base.Position { return base.Position{DueMS: ms, Seq: math.MaxUint64} }

// before returns the immediate predecessor of pos.
func before(pos base.Position) base.Position {
	if pos.Seq == 0 {
		return endOf(pos.DueMS - 1)
	}
	return base.Position{DueMS: pos.DueMS, Seq: pos.Seq - 1}
}

func lesser(a, b base.Position) base.Position {
	if a.Compare(b) < 0 {
		return a
	}
	return b
}

func higher(a, b base.Position) base.Position {
	if a.Compare(b) < 0 {
		return b
	}
	return a
}

// earliest returns the earlier of two times, of which 0 means none.
func earliest(a, b int64) int64 {
	if a == 0 || b == 0 {
		return cmp.Or(a, b)
	}
	return min(a, b)
}
