package client

import (
	"math"
	"time"
)

// dueMillis converts a due time to milliseconds since 1970. It rounds up, so that no event falls
// due early. It returns 1 for times at or before 1970, because 0 would mean that there is no due
// time. If the result would overflow, it returns the largest int64, which servers reject.
func dueMillis(t time.Time) int64 {
	const maxSeconds = math.MaxInt64 / 1000
	s := t.Unix() // UnixMilli would overflow
	switch {
	case s < 0:
		return 1
	case s >= maxSeconds:
		return math.MaxInt64
	}
	return max(1, s*1000+wholeMillis(time.Duration(t.Nanosecond())))
}

// wholeMillis returns a duration in milliseconds. It rounds away from zero, so that a delay is
// never shortened. A tiny duration also never becomes 0, which the API treats as unset.
func wholeMillis(d time.Duration) int64 {
	ms := d.Milliseconds()
	switch rest := d % time.Millisecond; {
	case rest > 0:
		return ms + 1
	case rest < 0:
		return ms - 1
	}
	return ms
}

// duration converts milliseconds to a duration. It returns the longest duration if ms is too
// large.
func duration(ms int64) time.Duration {
	if ms > math.MaxInt64/int64(time.Millisecond) {
		return math.MaxInt64
	}
	return time.Duration(ms) * time.Millisecond
}

// timeOf converts milliseconds since 1970 to a time. It converts 0, which means unset, to the zero
// time.
func timeOf(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms)
}
