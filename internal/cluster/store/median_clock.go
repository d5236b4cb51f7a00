package store

import (
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// medianTimeout is how long a new process waits for a report of the median wall clock before it
// trusts its own clock. Placement reports no median while the voters' clocks disagree.
const medianTimeout = time.Minute

// medianReport is what a node knew about the median wall clock at some time.
type medianReport struct {
	wire.MedianClock
	at clock.Mono
	// doubtUntil is when the median will have lasted for the probation without a jump forward.
	doubtUntil clock.Mono
}

func newMedianReport(median wire.MedianClock, now clock.Mono) *medianReport {
	return &medianReport{MedianClock: median, at: now, doubtUntil: now.Add(oracle.Probation)}
}

// recordedMedian returns the lower bound that a range's lead implies, or nil if it has no lead. A
// new process has no other way to notice that it has started with the same wrong clock again.
func recordedMedian(st *command.State, now clock.Mono) *medianReport {
	if st.Lead.MS == 0 {
		return nil
	}
	// A lead is recorded just before the range clock jumps.
	clockMS := max(st.Clock.Millis(), st.Lead.SinceMS)
	return newMedianReport(wire.MedianClock{EarliestMS: clockMS - st.Lead.MS}, now)
}

// limit returns a later lower bound on the median, but without a jump that is still in doubt (T6).
// The oracle's own doubt ends with its term, and misses a jump that only closes the lead.
func (r *medianReport) limit(earliestMS int64, now clock.Mono) int64 {
	if now >= r.doubtUntil {
		return earliestMS
	}
	if knownMS := r.extrapolate(now).EarliestMS; base.Leads(earliestMS, knownMS) {
		return knownMS
	}
	return earliestMS
}

// next returns the report that replaces r when placement reports a median.
func (r *medianReport) next(median wire.MedianClock, now clock.Mono) *medianReport {
	if r == nil {
		return newMedianReport(median, now)
	}
	next := newMedianReport(r.extrapolate(now), now)
	if !base.Leads(median.LatestMS, next.LatestMS) {
		next.doubtUntil = r.doubtUntil
	}
	next.EarliestMS, next.LatestMS = next.limit(median.EarliestMS, now), median.LatestMS
	return next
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
	last := s.median.Load()
	s.median.Store(last.next(median, now))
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
	if e.recorded == nil || e.store.opts.TimeJumps {
		return median.EarliestMS, reported
	}
	return e.recorded.limit(median.EarliestMS, e.store.opts.Clock.Coarse()), reported
}
