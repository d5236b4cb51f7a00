package timetext

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

const (
	offsetPattern       = `(?i:z|utc|gmt|(?:utc|gmt)?[+-]\d[\d:]*)`
	abbreviationPattern = `[A-Z]{3,5}`
	offsetRemedy        = "write a UTC offset or a zone name instead, such as +01:00 or Europe/Berlin"
)

var (
	zoneWord         = regexp.MustCompile(`^(?:` + offsetPattern + `|` + abbreviationPattern + `|\[.+\]|\pL+/.+)$`)
	offsetWord       = regexp.MustCompile(`^` + offsetPattern + `$`)
	abbreviationWord = regexp.MustCompile(`^` + abbreviationPattern + `$`)
	// prefixedOffset matches an offset such as GMT+0100 or GMT+1.
	prefixedOffset = regexp.MustCompile(`(?i)^(?:utc|gmt)([+-])(\d+)(.*)$`)
)

// abbreviations maps each zone abbreviation that has a single meaning to a zone that uses it. CST,
// IST, BST and PST are among those that have several.
var abbreviations = map[string]string{
	"WET": "Europe/Lisbon", "WEST": "Europe/Lisbon", "CET": "Europe/Berlin", "CEST": "Europe/Berlin",
	"EET": "Europe/Athens", "EEST": "Europe/Athens", "MSK": "Europe/Moscow", "SAST": "Africa/Johannesburg",
	"EST": "America/New_York", "EDT": "America/New_York", "MST": "America/Denver", "MDT": "America/Denver",
	"PDT": "America/Los_Angeles", "AKST": "America/Anchorage", "AKDT": "America/Anchorage",
	"HST": "Pacific/Honolulu", "JST": "Asia/Tokyo", "KST": "Asia/Seoul", "HKT": "Asia/Hong_Kong",
	"AWST": "Australia/Perth", "ACST": "Australia/Adelaide", "ACDT": "Australia/Adelaide",
	"AEST": "Australia/Sydney", "AEDT": "Australia/Sydney", "NZST": "Pacific/Auckland", "NZDT": "Pacific/Auckland",
}

// statedZone is the zone that the text of a time states. Programs often state it twice, as in
// "+0100 CET" or "+01:00[Europe/Berlin]".
type statedZone struct {
	offset, named *time.Location
	abbreviation  string
}

// readZone interprets the words of the time s that state its zone.
func readZone(s string, words []string) (z statedZone, err error) {
	for _, word := range words {
		var contradicts bool
		switch name := strings.Trim(word, "[]"); {
		case offsetWord.MatchString(name):
			offset := OffsetZone(bareOffset(name))
			if offset == nil {
				return z, invalid(fmt.Sprintf("time %q has an invalid UTC offset", s), offsetRemedy)
			}
			contradicts, z.offset = z.offset != nil && z.offset.String() != offset.String(), offset
		case abbreviationWord.MatchString(word):
			contradicts, z.abbreviation = z.abbreviation != "", word
		default:
			contradicts = z.named != nil
			if z.named, err = LoadZone(name); err != nil {
				return z, err
			}
		}
		if contradicts {
			return z, invalid(fmt.Sprintf("time %q has more than one time zone", s), "keep only one of them")
		}
	}
	return z, nil
}

// bareOffset rewrites an offset such as GMT+1 as +01.
func bareOffset(word string) string {
	m := prefixedOffset.FindStringSubmatch(word)
	switch {
	case m == nil:
		return word
	case len(m[2]) == 1:
		return m[1] + "0" + m[2] + m[3]
	}
	return m[1] + m[2] + m[3]
}

// choose returns the zone in which to read the time s. An abbreviation that the local zone uses
// means that zone, so that the output of a program on the same machine is always valid.
func (z statedZone) choose(s string, local *time.Location, now time.Time) (*time.Location, error) {
	if z.offset != nil || z.named != nil || z.abbreviation == "" {
		return cmp.Or(z.offset, z.named, local), nil
	}
	for month := 0; local != nil && month < 12; month++ {
		if name, _ := now.AddDate(0, month, 0).In(local).Zone(); name == z.abbreviation {
			return local, nil
		}
	}
	if name, ok := abbreviations[z.abbreviation]; ok {
		return LoadZone(name)
	}
	return nil, invalid(
		fmt.Sprintf("the zone abbreviation %s in time %q is unknown or has several meanings", z.abbreviation, s),
		offsetRemedy)
}

// filter returns the instants that agree with everything that the time s states. It rejects EST in
// July, for example, which may mean either -05:00 or the time in New York.
func (z statedZone) filter(s string, found []time.Time) ([]time.Time, error) {
	if len(found) == 0 {
		return nil, nil
	}
	actual := found[0]
	switch {
	case z.offset != nil && z.named != nil:
		_, stated := actual.Zone()
		actual = actual.In(z.named)
		if _, offset := actual.Zone(); offset != stated {
			found = nil
		}
	case z.offset == nil && z.abbreviation != "":
		found = slices.DeleteFunc(found, func(t time.Time) bool { return t.Format("MST") != z.abbreviation })
	}
	if len(found) == 0 {
		return nil, invalid(fmt.Sprintf("time %q is ambiguous: at that time, %s uses %s",
			s, zoneName(actual.Location()), actual.Format("MST (-07:00)")),
			"write either a UTC offset or a zone name, such as +01:00 or Europe/Berlin")
	}
	return found, nil
}
