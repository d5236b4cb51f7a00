package timetext

import (
	"fmt"
	"strings"
	"time"
)

// Year1973 is a time in 1973, in milliseconds since 1970. If a user enters a smaller number, it is
// probably in seconds instead of milliseconds.
const Year1973 = 1e11

// fromEpoch converts milliseconds since 1970 to a time. It rejects a number that the user probably
// meant as a calendar date or as seconds. A number in microseconds or nanoseconds needs no check
// here. It results in a time far in the future, which the nodes reject.
func fromEpoch(s string, ms int64) (time.Time, error) {
	t := time.UnixMilli(ms)
	if date, ok := DateInDigits(s); ok {
		return time.Time{}, invalid(
			fmt.Sprintf("time %s looks like a calendar date, but a number must be in milliseconds since 1970, "+
				"so it means %s", s, t.UTC().Format(time.DateTime)),
			fmt.Sprintf("write the date with separators and your UTC offset, as in %s",
				date.Format("2006-01-02T15:04:05-07:00")))
	}
	if ms > 0 && ms < Year1973 {
		return time.Time{}, invalid(
			fmt.Sprintf("time %s is too early: a number must be in milliseconds since 1970, so it means %s",
				s, t.UTC().Format(time.DateTime)),
			fmt.Sprintf("if you meant seconds since 1970 (%s), write %s000",
				time.Unix(ms, 0).UTC().Format(time.RFC3339), s))
	}
	return since1970(s, t)
}

// digitLayouts are the common ways to write a date without separators. None has 13 digits, as all
// times from 2001 to 2286 have in milliseconds, or 10 digits, as they have in seconds.
var digitLayouts = []string{
	"20060102", "200601021504", "20060102150405", "020120061504", "010220061504", "010215042006", "060102150405",
}

// DateInDigits reports whether a number looks like a calendar date from 1970 to 2199, such as
// 202803150800, and returns its most likely reading.
func DateInDigits(s string) (time.Time, bool) {
	if s = strings.TrimPrefix(s, "+"); len(s) == len("20060102150405000") {
		s = s[:len(s)-3] // milliseconds
	}
	for _, layout := range digitLayouts {
		if len(s) != len(layout) {
			continue
		}
		if t, err := time.Parse(layout, s); err == nil && t.Year() >= 1970 && t.Year() < 2200 {
			return t, true
		}
	}
	return time.Time{}, false
}
