package store

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

const clockJumpMS = 3 * 24 * 3600 * 1000

func TestLowerBoundOnMedianFollowsOnlyJumpsThatLast(t *testing.T) {
	// For a while, placement reports bounds that are this far ahead of real time.
	type period struct {
		lasts                        time.Duration
		earliestMS, latestMS, wantMS int64
	}
	const jump, almost = clockJumpMS, oracle.Probation - time.Second
	for name, periods := range map[string][]period{
		"a jump that only closes the lead": {
			{time.Second, 0, 0, 0}, {time.Second, 0, jump, 0}, {time.Hour, 0, 0, 0},
			{almost, jump, jump, 0}, {2 * time.Second, jump, jump, jump},
		},
		"a new oracle during a jump": {
			{time.Hour, 0, 0, 0}, {time.Second, 0, jump, 0}, {almost, jump, jump, 0}, {time.Second, jump, jump, jump},
		},
		"a new oracle after a restart": {{time.Second, 0, jump, 0}, {almost, jump, jump, 0}},
		"two short jumps": {
			{time.Hour, 0, 0, 0}, {almost, jump, jump, 0}, {time.Second, 0, 0, 0}, {almost, jump, jump, 0},
		},
		"the oracle's doubt adds no wait": {
			{time.Hour, 0, 0, 0}, {oracle.Probation, 0, jump, 0}, {time.Second, jump, jump, jump},
		},
		"a small step": {{time.Second, 0, 0, 0}, {time.Second, 5000, 5000, 5000}},
	} {
		c := clock.NewManual(1_800_000_000_000)
		var r *medianReport
		for i, p := range periods {
			for range p.lasts / time.Second {
				c.Advance(time.Second)
				realMS := c.WallMS()
				r = r.next(wire.MedianClock{EarliestMS: realMS + p.earliestMS, LatestMS: realMS + p.latestMS}, c.Mono())
			}
			if earliest, latest := r.EarliestMS-c.WallMS(), r.LatestMS-c.WallMS(); earliest != p.wantMS ||
				latest != p.latestMS {
				t.Errorf("%s: after period %d, the median is %d to %d ms ahead", name, i, earliest, latest)
			}
		}
	}
}

func TestRangeKeepsItsLeadIfNodeRestartsWithWrongClock(t *testing.T) {
	c := clock.NewManual(1_800_000_000_000)
	s := &Store{opts: Options{Clock: c}}
	wrongMS := c.WallMS() + clockJumpMS
	s.learnMedian(wire.MedianClock{EarliestMS: wrongMS, LatestMS: wrongMS})
	aheadMS := func(e env) int64 {
		ms, _ := e.MedianClock()
		return ms - c.WallMS()
	}
	if ms := aheadMS(newEnv(s, &command.State{Clock: base.TimestampAt(1000)})); ms != clockJumpMS {
		t.Errorf("for an idle range without a lead, the median is %d ms ahead", ms)
	}
	e := newEnv(s, &command.State{
		Clock: base.TimestampAt(wrongMS), Lead: base.Lead{MS: clockJumpMS, SinceMS: wrongMS - 5000},
	})
	c.Advance(oracle.Probation - time.Second)
	if ms := aheadMS(e); ms != 0 {
		t.Errorf("during the probation, the median is %d ms ahead", ms)
	}
	c.Advance(time.Second)
	if ms := aheadMS(e); ms != clockJumpMS {
		t.Errorf("after the probation, the median is %d ms ahead", ms)
	}
}
