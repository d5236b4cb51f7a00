package timetext

import (
	"strconv"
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
		return f.Error() + "; " + f.Remedy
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

func TestParseInstantAcceptsTheOutputOfCommonPrograms(t *testing.T) {
	want := time.Date(2028, 3, 15, 7, 0, 0, 0, time.UTC)
	for s, program := range map[string]string{
		"Wed Mar 15 07:00:00 UTC 2028":                                       "date, java.util.Date",
		"Wed Mar 15 08:00:00 AM CET 2028":                                    "date in an American locale",
		"Wed 15 Mar 2028 04:00:00 PM JST":                                    "date in an American locale",
		"Wed Mar 15 04:00:00 -03 2028":                                       "date in Brazil",
		"Wed, 15 Mar 2028 03:00:00 EDT":                                      "RFC 822",
		"Wed Mar 15 08:00:00 2028 +0100":                                     "git",
		"Wed 2028-03-15 08:00:00 CET":                                        "systemd",
		"2028-03-15 07:00:00 +0000 UTC":                                      "Go",
		"2028-03-15 12:30:00 +0530 IST m=+0.000012345":                       "Go",
		"2028-03-15 12:45:00 +0545 +0545":                                    "Go",
		"Wed Mar 15 2028 08:00:00 GMT+0100 (Central European Standard Time)": "JavaScript",
		"3/15/2028, 12:30:00 PM GMT+5:30":                                    "JavaScript's Intl",
		"March 15, 2028 at 8:00:00\u202fAM GMT+1":                            "Swift",
		"2028-03-15T08:00+01:00[Europe/Berlin]":                              "Java",
		"2028-03-15T07:00Z[UTC]":                                             "Java",
		"2028-03-15T07:00Z[Etc/UTC]":                                         "Java",
		"2028-03-15T08:00+01:00[GMT+01:00]":                                  "Java",
		"2028-03-15 08:00:00.000000+01:00":                                   "Python",
		"2028-03-15 08:00:00+01":                                             "PostgreSQL",
		"3/15/2028 8:00:00 AM +01:00":                                        ".NET",
		"Wed, 15 Mar 2028 08:00:00.000000000 CET +01:00":                     "Rails",
		"2028-03-15 8:00:00.0 +01:00:00":                                     "Rust's time",
		"2028-03-15 08:00:00+01:00 CET Europe/Berlin":                        "Elixir",
		"2028-03-15 08:00:00.000 Europe/Berlin":                              "Trino",
		"15/Mar/2028:08:00:00 +0100":                                         "nginx",
		"20280315T070000Z":                                                   "iCalendar",
		"20280315T0800+0100":                                                 "ISO 8601",
		"1836716400000":                                                      "milliseconds",
	} {
		if got, err := ParseInstant(s); err != nil || !got.Equal(want) {
			t.Errorf("%q of %s is %v, %v", s, program, got, err)
		}
		if got, err := ParseDue(s, want.Add(23*time.Hour), zoneOf(t, "Asia/Dubai")); err != nil || !got.Equal(want) {
			t.Errorf("%q of %s is due at %v, %v", s, program, got, err)
		}
	}
}

func TestParseInstantRejectsAmbiguousTimes(t *testing.T) {
	for says, texts := range map[string][]string{
		"no UTC offset":               {"2028-03-15 08:00", "20280315T080000", "Wed Mar 15 08:00:00 2028"},
		"use a full date":             {"9:00 UTC", "tomorrow 9:00Z", "mon 9:00Z", "Dec 24 9:00Z", "2028-03-15"},
		"several meanings":            {"2028-03-15 08:00 IST", "2028-03-15 08:00 CST", "2028-03-15 08:00 XYZ"},
		"America/New_York uses EDT":   {"2028-07-01 09:00 EST", "2028-07-01T09:00-05:00[America/New_York]"},
		"more than one time zone":     {"2028-03-15 08:00 +0100 UTC", "2028-03-15 08:00 CET EST"},
		"unknown time zone":           {"2028-03-15 08:00 Mars/Base", "2028-03-15 08:00[Local]"},
		"occurs twice":                {"2026-10-25 02:30 Europe/Berlin"},
		"cannot parse":                {"2028-03-15 08:00Z (Berlin)", "2028-03-15 08:00 09:00Z"},
		"must have at most 256 bytes": {strings.Repeat("mon ", 100)},
		"looks like a calendar date":  {"20280315", "150320280800", "123120280800", "121508002028"},
		"as in 2028-03-15T08:00:00+00:00": {
			"202803150800", "+202803150800", "280315080000", "20280315080000", "20280315080000123",
		},
	} {
		for _, s := range texts {
			if got, err := ParseInstant(s); !strings.Contains(explanation(err), says) {
				t.Errorf("%.40q is %v, %q; it does not say %q", s, got, explanation(err), says)
			}
		}
	}
}

// Programs pass such numbers as the start of an interval.
func TestParseInstantAcceptsMillisecondsOfRoundDates(t *testing.T) {
	for year := 1975; year < 2287; year += 5 {
		want := time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC)
		if got, err := ParseInstant(strconv.FormatInt(want.UnixMilli(), 10)); err != nil || !got.Equal(want) {
			t.Errorf("%v is %v, %v", want, got, err)
		}
	}
}

func TestParseWhenDoesNotMistakeCapitalsForZones(t *testing.T) {
	now := time.Date(2026, 11, 28, 8, 0, 0, 0, time.UTC)
	for s, want := range map[string]string{
		"9:00 DEC 24": "12-24", "9 AM MARCH 1": "03-01", "9:00 MON": "11-30", "9:00 TODAY": "11-28",
	} {
		if got, err := ParseWhen(s, now, time.UTC); err != nil || got.Format("01-02 15:04") != want+" 09:00" {
			t.Errorf("%q is %v, %v", s, got, err)
		}
	}
}

// A printed time parses to the same instant in the zone that printed it, even in a repeated hour
// and with an abbreviation that has several meanings.
func FuzzParseWhenReadsPrintedTimes(f *testing.F) {
	var zones []*time.Location
	for _, name := range []string{
		"UTC", "Europe/Berlin", "Europe/London", "Europe/Dublin", "America/Chicago", "America/Phoenix",
		"America/Sao_Paulo", "Asia/Shanghai", "Asia/Kolkata", "Asia/Kathmandu", "Australia/Lord_Howe",
	} {
		zones = append(zones, zoneOf(f, name))
	}
	now := time.Date(2026, 10, 25, 0, 30, 0, 0, time.UTC) // an hour that Europe repeats
	for _, seconds := range []uint32{0, 3600, 200 * 86400} {
		f.Add(seconds)
	}
	f.Fuzz(func(t *testing.T, seconds uint32) {
		for _, zone := range zones {
			want := now.Add(time.Duration(seconds) * time.Second).In(zone)
			for _, s := range []string{
				ClockText(want.UnixMilli(), zone), want.String(), want.Format(time.UnixDate),
				want.Format(time.RubyDate), want.Format(time.RFC1123), want.Format("20060102T150405Z0700"),
				want.Format(time.RFC3339) + "[" + zone.String() + "]",
			} {
				if got, err := ParseWhen(s, now, zone); err != nil || !got.Equal(want) {
					t.Errorf("%q in %v is %v, %v", s, zone, got, err)
				}
			}
		}
	})
}

// A time that a node accepts has the same meaning on the command line, in any zone.
func FuzzParseInstant(f *testing.F) {
	for _, s := range []string{
		"202803150800", "2028-03-15T08:00:00.5+01:00", "2028-03-15T08:00+01:00[Europe/Berlin]", "20280315T0800Z",
		"Wed Mar 15 08:00:00 CET 2028", "Wed Mar 15 2028 08:00:00 GMT+0100 (CET)", "15/Mar/2028:08:00:00 +0100",
	} {
		f.Add(s)
	}
	now, local := time.Date(2026, 11, 28, 13, 0, 0, 0, time.UTC), zoneOf(f, "Asia/Kolkata")
	f.Fuzz(func(t *testing.T, s string) {
		at, err := ParseInstant(s)
		if err != nil {
			if explanation(err) == "" {
				t.Errorf("%q: %v has no remedy", s, err)
			}
		} else if other, err := ParseWhen(s, now, local); err != nil || !other.Equal(at) || at.UnixMilli() < 0 {
			t.Errorf("%q is %v in a URL, but %v, %v in a flag", s, at, other, err)
		}
	})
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
			ParseWhen, ParseBound, ParsePast, ParseDue,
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

func TestRelativeDaysFollowTheStatedZone(t *testing.T) {
	for _, c := range []struct{ now, text, want string }{
		{"2027-01-02T12:00:00Z", "tomorrow 10:00 UTC", "2027-01-03T10:00:00Z"},
		{"2027-01-02T12:00:00Z", "tomorrow 10:00 Pacific/Auckland", "2027-01-04T10:00:00+13:00"},
		{"2027-01-02T00:00:00Z", "tomorrow 10:00 America/New_York", "2027-01-02T10:00:00-05:00"},
		{"2027-01-02T00:00:00Z", "yesterday 10:00 -05:00", "2026-12-31T10:00:00-05:00"},
		// Tomorrow's clock change skips the current time of day.
		{"2026-09-05T00:30:00-04:00", "tomorrow 10:00 America/Santiago", "2026-09-06T10:00:00-03:00"},
	} {
		now, _ := time.Parse(time.RFC3339, c.now)
		for i, parse := range []func(string, time.Time, *time.Location) (time.Time, error){
			ParseWhen, ParseBound, ParsePast,
		} {
			got, err := parse(c.text, now, time.FixedZone("", 3600))
			if err != nil || got.Format(time.RFC3339) != c.want {
				t.Errorf("at %s, parser %d reads %q as %v, %v; want %s", c.now, i, c.text, got, err, c.want)
			}
		}
	}
}
