package timetext

import (
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// maxZoneBytes exceeds the length of every IANA time zone name.
const maxZoneBytes = 64

// LoadZone returns the time zone with an IANA name. An empty name means UTC.
func LoadZone(name string) (*time.Location, error) {
	// Some names that the operating system accepts select a different zone on each machine, such as
	// Local, localtime and posixrules. Unlike IANA names, the last two start with a lowercase
	// letter.
	portable := name == "" || len(name) <= maxZoneBytes && name[0] >= 'A' && name[0] <= 'Z' && name != "Local" &&
		!strings.Contains(name, "//") && !strings.Contains(name, ".")
	if portable {
		if zone, err := time.LoadLocation(name); err == nil {
			return zone, nil
		}
	}
	return nil, fault.New(fault.Invalid, "unknown time zone %.64q", name).
		WithRemedy("use an IANA name with its exact capitalization, such as Europe/Berlin, America/New_York or UTC")
}

// OffsetZone returns the fixed time zone for a UTC offset such as +05:30, +0530, +05 or Z. It
// returns nil if s is not a valid offset.
func OffsetZone(s string) *time.Location {
	s = strings.ToUpper(s)
	if s == "UTC" || s == "GMT" {
		return time.UTC
	}
	for _, layout := range []string{"Z07:00", "Z0700", "Z07", "Z07:00:00"} {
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
