package store

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// medianTimeout is how long a new process waits for a report of the median wall clock before it
// trusts its own clock. Placement reports no median while the voters' clocks disagree.
const medianTimeout = time.Minute

// medianReport is the median wall clock from a heartbeat response.
type medianReport struct {
	wire.MedianClock
	at clock.Mono
}

func (r *medianReport) extrapolate(now clock.Mono) wire.MedianClock {
	elapsedMS := now.Sub(r.at).Milliseconds()
	return wire.MedianClock{EarliestMS: r.EarliestMS + elapsedMS, LatestMS: r.LatestMS + elapsedMS}
}

// MedianClock returns bounds on the median of the voters' wall clocks, to which callers compare the
// cluster's time (T6). They are only a guess unless placement has reported the median.
func (s *Store) MedianClock() (median wire.MedianClock, reported bool) {
	if s.opts.TimeJumps { // A development node's time is right by definition.
		return wire.MedianClock{EarliestMS: base.MaxTimestamp.Millis(), LatestMS: base.MaxTimestamp.Millis()}, true
	}
	now := s.opts.Clock.Coarse()
	if r := s.median.Load(); r != nil {
		return r.extrapolate(now), true
	}
	median.LatestMS = s.opts.Clock.WallMS()
	if !s.opts.Supervised || now.Sub(s.begun) > medianTimeout {
		median.EarliestMS = median.LatestMS
	}
	return median, false
}

func (s *Store) learnMedian(median wire.MedianClock) {
	now := s.opts.Clock.Mono()
	last := s.median.Swap(&medianReport{median, now})
	if last == nil {
		return
	}
	// If the median has jumped, the oracle may have jumped too. An idle node would learn that late.
	if change := median.LatestMS - last.extrapolate(now).LatestMS; max(change, -change) > base.MaxLeadMS {
		s.oracle.FetchTimestamps(1, func(base.Timestamp, error) {})
	}
}

func (e env) MedianClock() (earliestMS int64, reported bool) {
	median, reported := e.store.MedianClock()
	return median.EarliestMS, reported
}
