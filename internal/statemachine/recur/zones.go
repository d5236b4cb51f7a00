package recur

import (
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
)

// fractionalZones lists the zones without daylight saving time whose offset is not a whole number
// of hours. The IANA database has no neutral names for these offsets.
var fractionalZones = map[string]string{
	"-09:30": "Pacific/Marquesas", "+03:30": "Asia/Tehran", "+04:30": "Asia/Kabul", "+05:30": "Asia/Kolkata",
	"+05:45": "Asia/Kathmandu", "+06:30": "Asia/Yangon", "+08:45": "Australia/Eucla", "+09:30": "Australia/Darwin",
}

func isOffset(zone string) bool { return strings.HasPrefix(zone, "+") || strings.HasPrefix(zone, "-") }

// zoneAtOffset returns the IANA name of a zone that has a UTC offset such as +05:30 all year.
func zoneAtOffset(offset string) (name string, ok bool) {
	if !isOffset(offset) {
		return "", false
	}
	zone := timetext.OffsetZone(offset)
	if zone == nil {
		return "", false
	}
	switch _, seconds := time.Unix(0, 0).In(zone).Zone(); {
	case seconds == 0:
		return "", true
	case seconds%3600 == 0 && seconds >= -12*3600 && seconds <= 14*3600:
		return fmt.Sprintf("Etc/GMT%+d", -seconds/3600), true // these names have the sign of POSIX
	case seconds%60 == 0:
		name, ok = fractionalZones[zone.String()]
	}
	return name, ok
}

// checkOffset explains why a UTC offset that Normalize cannot replace is invalid.
func checkOffset(zone string) error {
	if zone = (Rule{Zone: zone}).Normalize().Zone; !isOffset(zone) {
		return nil
	}
	return fault.New(fault.Invalid, "%.64q is not the UTC offset of a time zone without daylight saving time", zone).
		WithRemedy("use an IANA name such as America/St_Johns, or an offset such as +01:00 or +05:30")
}

// summerZones maps the names that people use for a region with daylight saving time, but that
// denote a fixed offset, to the zone of that region.
var summerZones = map[string]string{"EST": "America/New_York", "MST": "America/Denver", "GMT": "Europe/London"}

// zoneNote describes a zone whose name is misleading. It returns "" for any other zone.
func zoneNote(zone string) string {
	const fixed = "has no daylight saving time; to follow a local clock, use a zone such as "
	if region, ok := summerZones[zone]; ok {
		return "the zone " + zone + " " + fixed + region
	}
	if name, _ := zoneAtOffset(zone); name != "" {
		return "the offset " + zone + " is stored as the zone " + name + ", which " + fixed + "Europe/Berlin"
	}
	if hours, ok := strings.CutPrefix(zone, "Etc/GMT"); ok && isOffset(hours) && hours[1:] != "0" {
		side := map[byte]string{'+': "behind", '-': "ahead of"}[hours[0]]
		return "the zone " + zone + " is " + hours[1:] + " h " + side + " UTC, and " + fixed + "Europe/Berlin"
	}
	return ""
}
