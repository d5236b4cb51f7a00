package timetext

import (
	"strings"
	"testing"
	"time"
	_ "time/tzdata"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func zoneOf(t testing.TB, zone string) *time.Location {
	t.Helper()
	l, err := time.LoadLocation(zone)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// explanation returns the text and the remedy of a validation error, and "" for any other result.
func explanation(err error) string {
	if f := fault.As(err); f != nil && f.Kind == fault.Invalid && f.Remedy != "" {
		return f.Text + "; " + f.Remedy
	}
	return ""
}

func TestParseWhenAcceptsCommonFormats(t *testing.T) {
	berlin := zoneOf(t, "Europe/Berlin")
	now := time.Date(2026, 11, 28, 13, 5, 0, 0, berlin) // a Saturday
	for s, want := range map[string]string{
		"2026-11-29 09:00":                "2026-11-29T09:00:00+01:00",
		"2026-11-29 9:00":                 "2026-11-29T09:00:00+01:00",
		"2026-11-29 09:00:05":             "2026-11-29T09:00:05+01:00",
		"2026-11-29T09:00":                "2026-11-29T09:00:00+01:00",
		"2026-06-29 09:00":                "2026-06-29T09:00:00+02:00",
		"2026-11-29T09:00:00Z":            "2026-11-29T10:00:00+01:00",
		"2026-11-29 09:00:00+05:30":       "2026-11-29T04:30:00+01:00",
		"2026-11-29 09:00 +05:30":         "2026-11-29T04:30:00+01:00",
		"17:30":                           "2026-11-28T17:30:00+01:00",
		"17:30:05":                        "2026-11-28T17:30:05+01:00",
		"5pm":                             "2026-11-28T17:00:00+01:00",
		"5:30 PM":                         "2026-11-28T17:30:00+01:00",
		"today 17:30":                     "2026-11-28T17:30:00+01:00",
		"yesterday 9:00":                  "2026-11-27T09:00:00+01:00",
		"tomorrow 9:00":                   "2026-11-29T09:00:00+01:00",
		"Tomorrow  09:00":                 "2026-11-29T09:00:00+01:00",
		"tomorrow 9 am":                   "2026-11-29T09:00:00+01:00",
		"monday 17:30":                    "2026-11-30T17:30:00+01:00",
		"fri 9:00":                        "2026-12-04T09:00:00+01:00",
		"1795942800123":                   "2026-11-29T10:00:00+01:00",
		"2025-01-01 09:00":                "2025-01-01T09:00:00+01:00",
		"2026-11-29 09:00 +0530":          "2026-11-29T04:30:00+01:00",
		"2026-11-29T09:00:00-0500":        "2026-11-29T15:00:00+01:00",
		"tomorrow 9:00 UTC":               "2026-11-29T10:00:00+01:00",
		"24.12.2026 9:00":                 "2026-12-24T09:00:00+01:00",
		"1.2.2027 9:00":                   "2027-02-01T09:00:00+01:00", // with dots, the day always comes first
		"2026/12/24 9:00":                 "2026-12-24T09:00:00+01:00",
		"24/12/2026 9:00":                 "2026-12-24T09:00:00+01:00",
		"12/24/2026, 9:00:00 AM":          "2026-12-24T09:00:00+01:00",
		"12/24/2026, 9:00:00\u202fAM":     "2026-12-24T09:00:00+01:00", // as browsers write it
		"2026-12-24T09:00:00,5+0100":      "2026-12-24T09:00:00+01:00",
		"24-Dec-2026 9:00":                "2026-12-24T09:00:00+01:00",
		"Dec 24 9am":                      "2026-12-24T09:00:00+01:00",
		"9am Dec 24":                      "2026-12-24T09:00:00+01:00",
		"24 December 2026 9:00":           "2026-12-24T09:00:00+01:00",
		"March 1 9:00":                    "2027-03-01T09:00:00+01:00",
		"28 nov 17:30":                    "2026-11-28T17:30:00+01:00",
		"Thu 2026-12-24 09:00:00.000 UTC": "2026-12-24T10:00:00+01:00", // as this program prints it
		"Thu, 24 Dec 2026 09:00:00 GMT":   "2026-12-24T10:00:00+01:00",
		"2026-10-25 01:59":                "2026-10-25T01:59:00+02:00",
		"2026-10-25 03:00":                "2026-10-25T03:00:00+01:00",
	} {
		got, err := ParseWhen(s, now, berlin)
		if err != nil || got.In(berlin).Format(time.RFC3339) != want {
			t.Errorf("%q is %v, %v; not %s", s, got.In(berlin), err, want)
		}
	}
}

func TestParseWhenRejectsInvalidAndAmbiguousTimes(t *testing.T) {
	berlin := zoneOf(t, "Europe/Berlin")
	now := time.Date(2026, 11, 28, 13, 5, 0, 0, berlin)
	for s, says := range map[string]string{
		"9:00":                 `did you mean "tomorrow 09:00"?`,
		"today 9:00":           `did you mean "tomorrow 09:00"?`,
		"saturday 17:30":       "2026-12-05",
		"tomorrow":             "no time of day",
		"2026-11-29":           "no time of day",
		"soon":                 "RFC 3339",
		"":                     "RFC 3339",
		"25:00":                "RFC 3339",
		"2026-02-30 09:00":     "RFC 3339",
		"2026-03-29 02:30":     "does not exist in Europe/Berlin",
		"2026-10-25 02:30":     "2026-10-25T02:30:00+02:00 or 2026-10-25T02:30:00+01:00",
		"1795942800":           "write 1795942800000",
		"-5":                   "before 1970",
		"1066-10-14T09:00:00Z": "before 1970",
		"1066-10-14 09:00":     "before 1970",
		"01/02/2027 9:00":      "write 2027-02-01 or 2027-01-02",
		"1-2-2027 9:00":        "can mean 1 February or 2 January",
		"fri 2026-12-24 9:00":  "2026-12-24 is a Thursday, not a Friday",
		"feb 29 9:00":          "RFC 3339",
		"Dec 24":               "no time of day",
		"28 nov 9:00":          "has already passed today",
		"9:00 +25:00":          "has an invalid UTC offset",
	} {
		got, err := ParseWhen(s, now, berlin)
		if !strings.Contains(explanation(err), says) {
			t.Errorf("%q is %v, %q; it does not say %q", s, got, explanation(err), says)
		}
	}
}

func TestParsingOfPastTimes(t *testing.T) {
	berlin := zoneOf(t, "Europe/Berlin")
	now := time.Date(2026, 11, 28, 13, 5, 0, 0, berlin) // a Saturday
	for s, want := range map[string]string{
		"friday 17:30": "2026-11-27T17:30:00+01:00",
		"sun 9:00":     "2026-11-22T09:00:00+01:00",
		"dec 24 9:00":  "2025-12-24T09:00:00+01:00",
	} {
		if got, err := ParsePast(s, now, berlin); err != nil || got.Format(time.RFC3339) != want {
			t.Errorf("%q was %v, %v; not %s", s, got, err, want)
		}
	}
	if _, err := ParsePast("saturday 9:00", now, berlin); err == nil ||
		!strings.Contains(explanation(err), "2026-11-21") {
		t.Errorf("the day of today: %v", err)
	}
	// A due time on a past day is a mistake, unless it may come from a program that runs late.
	for s, passed := range map[string]bool{
		"yesterday 23:59": true, "2025-12-24 09:00": true, "27.11.2026 9:00": true, "2025-12-24T09:00:00Z": true,
		"2026-11-27 09:00 +0100": true,
		"2026-11-28 09:00":       false, "2026-11-28T09:00:00Z": false, "2026-11-27T23:59:59+01:00": false,
		"1766566800000": false,
	} {
		if _, err := ParseDue(s, now, berlin); (err != nil) != passed ||
			err != nil && !strings.Contains(err.Error(), "is in the past") {
			t.Errorf("due %s: %v", s, err)
		}
	}
}

// Any input either parses as a time after 1970 or yields an error with a remedy.
func FuzzParseWhen(f *testing.F) {
	for _, s := range []string{"1763683200123", "tomorrow 9:00", "Thu 2026-12-17 14:48:08.444 CET", "01/02/2027 9am"} {
		f.Add(s)
	}
	berlin := zoneOf(f, "Europe/Berlin")
	now := time.Date(2026, 11, 28, 13, 0, 0, 0, berlin)
	f.Fuzz(func(t *testing.T, s string) {
		for _, parse := range []func(string, time.Time, *time.Location) (time.Time, error){
			ParseWhen, ParsePast, ParseDue,
		} {
			for _, zone := range []*time.Location{berlin, nil} {
				if at, err := parse(s, now, zone); err == nil && at.UnixMilli() < 0 ||
					err != nil && explanation(err) == "" {
					t.Errorf("%q is %v, %v", s, at, err)
				}
			}
		}
	})
}
