// Package load measures how many operations per second a range serves, and finds the key at which a
// split would divide them (R10).
package load

import (
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// Meter counts the operations that a range's leader serves. It is safe for concurrent use.
type Meter struct {
	operations atomic.Uint64
	search     atomic.Pointer[Search]
}

// Count counts one operation. It reports whether that is the first since the last call of Take.
func (m *Meter) Count() (first bool) { return m.operations.Add(1) == 1 }

// Take returns the number of operations since its last call.
func (m *Meter) Take() uint64 { return m.operations.Swap(0) }

// Search returns the search that needs the keys of each operation, or nil if there is none.
func (m *Meter) Search() *Search { return m.search.Load() }

// BeginSearch starts a search for a split key. It returns nil if one is in progress.
func (m *Meter) BeginSearch() *Search {
	if s := newSearch(); m.search.CompareAndSwap(nil, s) {
		return s
	}
	return nil
}

// EndSearch ends the search that BeginSearch has started.
func (m *Meter) EndSearch() { m.search.Store(nil) }

// window is the period over which a Rate averages.
const window = 2 * time.Second

// Rate turns counts of operations into a rate. The zero value is that of an idle range.
type Rate struct {
	PerSecond  uint64
	since      clock.Mono // the start of the current window; 0 while the range is idle
	operations uint64
}

// Update adds the operations since the last call. It returns when it must be called again even if
// the range serves nothing, or 0 if that is unnecessary.
//
// PerSecond has two significant digits, and ignores changes below a tenth, so that a range with a
// steady load causes no reports. It is 0 only for an idle range, because a single operation can be
// a large batch.
func (r *Rate) Update(now clock.Mono, operations uint64) (again clock.Mono) {
	switch elapsed := now.Sub(r.since); {
	case r.since == 0 && operations == 0:
		return 0
	case r.since == 0: // it is unknown when these operations began, so they count as one
		r.since, r.operations = now, 1
	case elapsed < window:
		r.operations += operations
	case r.operations+operations == 0:
		*r = Rate{}
		return 0
	default:
		rate := max(1, uint64(float64(r.operations+operations)/elapsed.Seconds()+0.5))
		if 10*(max(rate, r.PerSecond)-min(rate, r.PerSecond)) >= r.PerSecond {
			r.PerSecond = round(rate)
		}
		r.since, r.operations = now, 0
	}
	return r.since.Add(window)
}

// round rounds to two significant digits.
func round(n uint64) uint64 {
	unit := uint64(1)
	for n/unit >= 100 {
		unit *= 10
	}
	return (n + unit/2) / unit * unit
}
