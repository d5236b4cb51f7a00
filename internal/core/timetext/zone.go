package timetext

import (
	"regexp"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// ErrNoZone is the error for a local time if the caller has passed no time zone.
var ErrNoZone error = fault.New(fault.Invalid, "the time has no UTC offset").
	WithRemedy("add one, as in 2026-11-29T09:00:00+01:00 or 2026-11-29T08:00:00Z")

// trailingOffset matches text that ends with a time of day and a UTC offset.
var trailingOffset = regexp.MustCompile(`(?i)^(.*(?::\d\d(?:[.,]\d+)?|[ap]m))\s*(z|utc|gmt|[+-]\d\d(?::?\d\d)?)$`)

// OffsetZone returns the fixed time zone for a UTC offset such as +05:30, +0530, +05 or Z. It
// returns nil if s is not a valid offset.
func OffsetZone(s string) *time.Location {
	s = strings.ToUpper(s)
	if s == "UTC" || s == "GMT" {
		return time.UTC
	}
	for _, layout := range []string{"Z07:00", "Z0700", "Z07"} {
		if t, err := time.Parse(layout, s); err == nil {
			if _, seconds := t.Zone(); seconds != 0 {
				return time.FixedZone(t.Format("-07:00"), seconds)
			}
			return time.UTC
		}
	}
	return nil
}

func zoneName(zone *time.Location) string {
	if zone == time.Local {
		return "the local time zone"
	}
	return zone.String()
}
