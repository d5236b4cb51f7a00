package cli

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"
	_ "time/tzdata" // for machines without a database of time zones
)

// ZoneNamed returns the time zone that --tz names: one like Europe/Berlin, or an offset like
// +01:00. Without a name it is that of this machine.
func ZoneNamed(name string) (*time.Location, error) {
	name = strings.TrimSpace(name)
	if name == "" {
		return LocalZone(), nil
	}
	if zone := offsetZone(name); zone != nil {
		return zone, nil
	}
	zone, err := time.LoadLocation(name)
	if err != nil {
		return nil, Usage(fmt.Errorf("there is no time zone %q", name), "name one like Europe/Berlin, +01:00 or UTC")
	}
	return zone, nil
}

// unknownZone stands for a local time zone that TZ names and nobody knows. Times are printed in UTC
// then, which they say. Local times that a user gives are refused.
var unknownZone = time.FixedZone("UTC", 0)

func errUnknownZone() error {
	return Usage(fmt.Errorf("the local time zone is not known: there is none with the name TZ=%s", os.Getenv("TZ")),
		"name one like Europe/Berlin, in TZ or with --tz")
}

// LocalZone returns the time zone of this machine. Go takes UTC, in silence, for a zone in TZ that
// it does not know.
func LocalZone() *time.Location {
	name := strings.TrimPrefix(os.Getenv("TZ"), ":")
	if name == "" {
		return time.Local
	}
	if filepath.IsAbs(name) {
		if _, err := os.Stat(name); err == nil {
			return time.Local
		}
		return unknownZone
	}
	zone, err := time.LoadLocation(name)
	if err != nil {
		return unknownZone
	}
	return zone
}

// trailingOffset finds an offset from UTC behind a time of day.
var trailingOffset = regexp.MustCompile(`(?i)^(.*(?::\d\d(?:[.,]\d+)?|[ap]m))\s*(z|utc|gmt|[+-]\d\d(?::?\d\d)?)$`)

// offsetZone returns the time zone with an offset from UTC such as +05:30, +0530, +05 or Z; nil if
// there is none.
func offsetZone(s string) *time.Location {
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

// NameOfZone returns the name by which nodes know a time zone.
func NameOfZone(zone *time.Location) (string, error) {
	name := zone.String()
	if zone == time.Local {
		link, _ := os.Readlink("/etc/localtime") // without a link the zone has no name
		_, name, _ = strings.Cut(link, "zoneinfo/")
		if _, offset := time.Now().Zone(); name == "" && offset == 0 {
			name = "UTC"
		}
	}
	_, err := time.LoadLocation(name)
	switch {
	case zone == unknownZone:
		return "", errUnknownZone()
	case err != nil || name == "":
		return "", Usage(errors.New("nodes count by time zones that have names, and this one has none"),
			"name one with --tz, like Europe/Berlin")
	}
	return name, nil
}
