package recur

import (
	"math"
	"time"
)

// Never is the result of Times.Next if a rule has no further run.
const Never = math.MaxInt64

// Next returns the first run after afterMS, or Never. All times are in milliseconds since 1970, and
// must not be negative.
//
// Daylight saving changes are treated much as in Vixie cron. In a fixed hour, a skipped time runs
// right after the gap, and a repeated time runs only at its first occurrence. If the hour is * or
// */n, or part of a series such as 0-23, the runs follow the wall clock: skipped times do not run,
// and repeated times run twice. A series thus keeps its pace.
func (t *Times) Next(afterMS int64) int64 {
	if t.cron == nil {
		return (afterMS/t.everyMS + 1) * t.everyMS
	}
	for from := afterMS/1000 + 1; ; {
		p := periodAt(t.zone, from)
		wallStart := from + p.offset
		if p.shift > 0 && from == p.start && t.cron.hasFixedRun(wallStart-p.shift, wallStart) {
			return p.start * 1000
		}
		wall, ok := t.cron.next(wallStart)
		if !ok {
			return Never
		}
		run := wall - p.offset
		repeatsUntil := p.start - p.shift
		isRepeated := p.shift < 0 && run < repeatsUntil
		switch {
		case isRepeated && t.cron.isFixed(wall):
			from = min(nextHour(wall)-p.offset, repeatsUntil)
		case run < p.end:
			return run * 1000
		default:
			from = p.end
		}
	}
}

// OffsetSeconds returns how far the rule's time zone is ahead of UTC at a time. An interval has no
// zone, and so no offset.
func (t *Times) OffsetSeconds(ms int64) int {
	if t.cron == nil {
		return 0
	}
	_, offset := time.UnixMilli(ms).In(t.zone).Zone()
	return offset
}

// period is an interval of time in which a zone's offset from UTC does not change. All fields are
// in seconds.
type period struct {
	start, end int64
	offset     int64
	shift      int64 // how far the clocks were set forward at the start; negative if they were set back
}

func periodAt(zone *time.Location, second int64) period {
	at := time.Unix(second, 0).In(zone)
	_, offset := at.Zone()
	p := period{start: math.MinInt64, end: math.MaxInt64, offset: int64(offset)}
	start, end := at.ZoneBounds()
	if !start.IsZero() {
		_, before := start.Add(-time.Second).Zone()
		p.start, p.shift = start.Unix(), int64(offset-before)
	}
	if !end.IsZero() {
		p.end = end.Unix()
	}
	// On the last day of a leap year, ZoneBounds can return an end that has already passed.
	if p.end <= second {
		p.end = second + 3600
	}
	return p
}

// maxCounted is the number of cron runs at which Count stops.
const maxCounted = 1000

// Count returns the number of runs in the interval (afterMS, upToMS]. Counting the runs of a cron
// rule means enumerating them, so for such a rule the result is at most 1,000.
func (t *Times) Count(afterMS, upToMS int64) int64 {
	if t.cron == nil {
		return max(0, upToMS/t.everyMS-afterMS/t.everyMS)
	}
	return t.countUpTo(afterMS, upToMS, maxCounted)
}

func (t *Times) countUpTo(afterMS, upToMS, limit int64) (n int64) {
	for ; n < limit; n++ {
		if afterMS = t.Next(afterMS); afterMS > upToMS {
			break
		}
	}
	return n
}

// KeepNewest returns a time `cut` such that the interval (cut, upToMS] contains the newest n runs
// of the interval (afterMS, upToMS]. It returns afterMS if there are no more than n runs.
func (t *Times) KeepNewest(afterMS, upToMS, n int64) (cut int64) {
	if t.cron == nil {
		return max(afterMS, (upToMS/t.everyMS-n)*t.everyMS)
	}
	if t.countUpTo(afterMS, upToMS, n+1) <= n {
		return afterMS
	}
	// Rules cannot be evaluated backwards, and the interval may contain millions of runs, so
	// bisect. More than n runs follow the second `low`, and at most n follow the second `high`.
	low, high := afterMS/1000, upToMS/1000
	for high-low > 1 {
		if middle := low + (high-low)/2; t.countUpTo(middle*1000, upToMS, n+1) > n {
			low = middle
		} else {
			high = middle
		}
	}
	return high * 1000
}
