package cli

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
	_ "time/tzdata" // for machines without a database of time zones

	"github.com/almanacdb/almanac/internal/core/timetext"
)

// ZoneNamed parses the value of --tz: an IANA name such as Europe/Berlin, or an offset such as
// +01:00. An empty name selects the local time zone.
func ZoneNamed(name string) (*time.Location, error) {
	name = strings.TrimSpace(name)
	if name == "" {
		return LocalZone(), nil
	}
	if zone := timetext.OffsetZone(name); zone != nil {
		return zone, nil
	}
	zone, err := time.LoadLocation(name)
	if err != nil {
		return nil, Usage(fmt.Errorf("unknown time zone %q", name),
			"specify a zone such as Europe/Berlin, +01:00 or UTC")
	}
	return zone, nil
}

// unknownZone replaces the local time zone if the TZ variable names a zone that does not
// exist. The program then prints times in UTC, with a UTC label, and rejects local times in its
// input.
var unknownZone = time.FixedZone("UTC", 0)

func errUnknownZone() error {
	return Usage(fmt.Errorf("the local time zone is unknown: TZ=%s is not a valid zone name", os.Getenv("TZ")),
		"specify a zone such as Europe/Berlin, in TZ or with --tz")
}

// LocalZone returns the local time zone, or unknownZone if the TZ variable is invalid. time.Local
// cannot serve this purpose, because it silently falls back to UTC.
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

// NameOfZone returns the IANA name of a time zone. Requests to the server identify time zones by
// this name.
func NameOfZone(zone *time.Location) (string, error) {
	name := zone.String()
	if zone == time.Local {
		link, _ := os.Readlink("/etc/localtime") // if this is not a symlink, the local zone has no known name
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
		return "", Usage(errors.New("--by requires a named time zone, but the current time zone has no name"),
			"pass a zone name with --tz, such as Europe/Berlin")
	}
	return name, nil
}
