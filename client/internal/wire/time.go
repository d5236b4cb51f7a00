// Package wire holds the conventions of the protocol that all parts of the client share: times,
// the identities of deliveries, trace contexts and the limits of proxies. It has no state.
package wire

import (
	"math"
	"time"
)

// DueMillis converts a due time to milliseconds since 1970. It rounds up, so that no event falls
// due early. It returns 1 for times at or before 1970, because 0 would mean that there is no due
// time. If the result would overflow, it returns the largest int64, which servers reject.
func DueMillis(t time.Time) int64 {
	const maxSeconds = math.MaxInt64 / 1000
	s := t.Unix() // UnixMilli would overflow
	switch {
	case s < 0:
		return 1
	case s >= maxSeconds:
		return math.MaxInt64
	}
	return max(1, s*1000+Millis(time.Duration(t.Nanosecond())))
}

// Millis returns a duration in milliseconds. It rounds away from zero, so that a delay is
// never shortened. A tiny duration also never becomes 0, which the API treats as unset.
func Millis(d time.Duration) int64 {
	ms := d.Milliseconds()
	switch rest := d % time.Millisecond; {
	case rest > 0:
		return ms + 1
	case rest < 0:
		return ms - 1
	}
	return ms
}

// Duration converts milliseconds to a duration. It returns the longest duration if ms is too
// large.
func Duration(ms int64) time.Duration {
	if ms > math.MaxInt64/int64(time.Millisecond) {
		return math.MaxInt64
	}
	return time.Duration(ms) * time.Millisecond
}

// Time converts milliseconds since 1970 to a time. It converts 0, which means unset, to the zero
// time.
func Time(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms)
}

// Overdue is a tiny timeout that stands for a deadline that has already passed. The value 0 cannot
// be used for that, because it means no deadline.
const Overdue = time.Nanosecond

// Remaining returns the time until a deadline, or 0 if there is no deadline. If the deadline has
// passed, it returns Overdue.
func Remaining(deadline time.Time) time.Duration {
	if deadline.IsZero() {
		return 0
	}
	return max(Overdue, time.Until(deadline))
}
