package cli

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

func zoneOf(t testing.TB, zone string) *time.Location {
	t.Helper()
	l, err := time.LoadLocation(zone)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func TestTimeZones(t *testing.T) {
	noon := time.Date(2026, 12, 24, 12, 0, 0, 0, time.UTC)
	for name, want := range map[string]string{
		"Europe/Berlin": "13:00 CET", "+0530": "17:30 +05:30", "+05:30": "17:30 +05:30", "-05": "07:00 -05:00",
		"utc": "12:00 UTC", " Z ": "12:00 UTC",
	} {
		if zone, err := ZoneNamed(name); err != nil || noon.In(zone).Format("15:04 MST") != want {
			t.Errorf("%q is %v, %v", name, zone, err)
		}
	}
	for _, name := range []string{"Mars", "Europ/Berlin", "CET-1", "+99:00", "UTC+2"} {
		if zone, err := ZoneNamed(name); err == nil {
			t.Errorf("%q is %v", name, zone)
		}
	}
}

// ParseRevision returns a revision unchanged, and converts a time to its first revision.
func TestParseRevision(t *testing.T) {
	for s, want := range map[string]uint64{
		"471291478453780480": 471291478453780480, "1797834319439": 1797834319439 << 18,
		"2026-12-21T06:25:19.439Z": 1797834319439 << 18,
		"1797834319439000":         uint64(base.TimestampAt(base.MaxTimestamp.Millis())), "5": 0, "some day": 0,
		"": 0, "-1": 0,
	} {
		got, err := ParseRevision(s)
		if _, usage := err.(usageError); want == 0 && !usage || want != 0 && (err != nil || got != want) {
			t.Errorf("%q is %d, not %d: %v", s, got, want, err)
		}
	}
}

// Any input either parses as a time after 1970 or yields a usage error with a remedy.
func FuzzParseWhen(f *testing.F) {
	for _, s := range []string{
		"2026-11-21T04:00:00Z", "1763683200123", "1763683200", "-1", "9223372036854775807",
		"1969-12-31T23:59:59.9999Z", "",
		"2026-11-29 09:00", "tomorrow 9:00", "9:00:05", "monday 17:30", "3 pm", "2026-03-29 02:30",
		"2026-11-29t09:00 +01:00",
		"24.12.2026 9:00", "01/02/2027 9am", "dec 24 9:00 UTC", "Thu 2026-12-17 14:48:08.444 CET", "feb 29 0:00",
		"12/24/2026, 9:00:00 AM", "9:00 +9999",
	} {
		f.Add(s)
	}
	berlin := zoneOf(f, "Europe/Berlin")
	now := time.Date(2026, 11, 28, 13, 0, 0, 0, berlin)
	earlier := func(s string, _ time.Time, _ *time.Location) (time.Time, error) { return ParseEarlier(s) }
	revision := func(s string, _ time.Time, _ *time.Location) (time.Time, error) {
		r, err := ParseRevision(s)
		return time.UnixMilli(base.Timestamp(r).Millis()), err
	}
	f.Fuzz(func(t *testing.T, s string) {
		for _, parse := range []TimeParser{ParseWhen, ParseBound, ParsePast, ParseDue, earlier, revision} {
			at, err := parse(s, now, berlin)
			if err == nil && at.UnixMilli() < 0 {
				t.Errorf("%q is %v", s, at)
			}
			if _, usage := err.(usageError); err != nil && !usage {
				t.Errorf("%q: %v is no usage error", s, err)
			}
		}
	})
}
