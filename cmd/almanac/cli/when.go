package cli

import (
	"errors"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
)

// TimeParser is the signature of ParseWhen, ParseBound, ParsePast and ParseDue.
type TimeParser func(s string, now time.Time, zone *time.Location) (time.Time, error)

// ParseWhen is timetext.ParseWhen with usage errors.
func ParseWhen(s string, now time.Time, zone *time.Location) (time.Time, error) {
	return withUsage(timetext.ParseWhen, s, now, zone)
}

// ParseBound is timetext.ParseBound with usage errors.
func ParseBound(s string, now time.Time, zone *time.Location) (time.Time, error) {
	return withUsage(timetext.ParseBound, s, now, zone)
}

// ParsePast is timetext.ParsePast with usage errors.
func ParsePast(s string, now time.Time, zone *time.Location) (time.Time, error) {
	return withUsage(timetext.ParsePast, s, now, zone)
}

// ParseDue is timetext.ParseDue with usage errors.
func ParseDue(s string, now time.Time, zone *time.Location) (time.Time, error) {
	return withUsage(timetext.ParseDue, s, now, zone)
}

func withUsage(parse TimeParser, s string, now time.Time, zone *time.Location) (time.Time, error) {
	if zone == unknownZone {
		zone = nil
	}
	t, err := parse(s, now, zone)
	switch {
	case errors.Is(err, timetext.ErrNoZone):
		return t, errUnknownZone()
	case err != nil:
		return t, Usage(err, fault.As(err).Remedy)
	}
	return t, nil
}

// ParseEarlier is ParsePast with the current time and the local time zone.
func ParseEarlier(s string) (time.Time, error) { return ParsePast(s, time.Now(), LocalZone()) }

// ParseRevision parses either a revision or a time in the past. It converts a time to the first
// revision of that millisecond. A plain number is treated as a revision if it is very large, and
// otherwise as a time in milliseconds. Real revisions are far larger than such times.
func ParseRevision(s string) (uint64, error) {
	if n, err := strconv.ParseUint(strings.TrimSpace(s), 10, 64); err == nil &&
		base.Timestamp(n).Millis() >= timetext.Year1973 {
		return n, nil
	}
	at, err := ParseEarlier(s)
	return uint64(base.TimestampAt(min(at.UnixMilli(), base.MaxTimestamp.Millis()))), err
}

// ClockText formats milliseconds since 1970 as a readable time, including the zone.
func ClockText(ms int64, zone *time.Location) string { return timetext.ClockText(ms, zone) }
