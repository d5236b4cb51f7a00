package oracle

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

func TestMedianClockDoubtsJumpsUntilTheyLast(t *testing.T) {
	const dayMS = 24 * 3600 * 1000
	o, now, realMS := New(Options{}), clock.Mono(time.Hour), startMS
	// check runs the oracle with a clock that is `aheadMS` ahead, and then compares the bounds on
	// the median with real time.
	check := func(what string, d time.Duration, aheadMS, wantEarliestMS int64) {
		t.Helper()
		const step = 250 * time.Millisecond
		for end := now.Add(d); now < end; {
			now = now.Add(step)
			realMS += step.Milliseconds()
			for range 2 {
				e := o.Tick(now)
				if e.Sample {
					o.Sampled(1, realMS+aheadMS, now)
				}
				if e.Bound != 0 {
					o.BoundApplied(e.Bound, now)
				}
			}
		}
		status := o.Status(now)
		earliest, latest := status.MedianClock(now)
		near := func(got, want int64) bool { return max(got-want, want-got) < 1000 }
		if !near(earliest-realMS, wantEarliestMS) || !near(latest-realMS, aheadMS) {
			t.Errorf("%s: the median is %d to %d ms ahead", what, earliest-realMS, latest-realMS)
		}
	}
	o.Lead(1, 1, []base.NodeID{1}, now)
	o.Ready(0, now)
	check("a new cluster", 3*time.Second, 0, 0)
	check("a jump", 3*time.Second, dayMS, 0)
	check("a second jump", 9*time.Minute, 2*dayMS, 0)
	check("jumps that have lasted", 2*time.Minute, 2*dayMS, 2*dayMS)

	bound := o.Status(now).Bound
	o = New(Options{})
	o.Lead(2, 1, []base.NodeID{1}, now)
	o.Ready(bound, now)
	check("a restart with a later clock", 3*time.Second, 40*dayMS, 2*dayMS)
	check("a correction", 11*time.Minute, 0, 0)
}
