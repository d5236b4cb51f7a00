package timetext

import (
	"testing"
	"time"
)

func TestParseSpanAcceptsCommonFormats(t *testing.T) {
	for s, want := range map[string]time.Duration{
		"1d": 24 * time.Hour, "90m": 90 * time.Minute, "1d12h": 36 * time.Hour, "2w": 14 * 24 * time.Hour,
		"1.5d":  36 * time.Hour,
		"1h30m": 90 * time.Minute, "100ms": 100 * time.Millisecond, "0": 0, "-1d": -24 * time.Hour,
		"15000w": 15000 * 7 * 24 * time.Hour,
		"90 s":   90 * time.Second, "1d 2h": 26 * time.Hour, "1h30": 90 * time.Minute, "10 minutes": 10 * time.Minute,
		" 2 weeks ": 14 * 24 * time.Hour,
		"PT1H":      time.Hour, "pt1h": time.Hour, "36H": 36 * time.Hour, "2 Days": 48 * time.Hour,
		"P1DT12H": 36 * time.Hour, "PT5M": 5 * time.Minute, "1h0m0s": time.Hour, "878400h0m0s": 878400 * time.Hour,
		"4.35s": 4350 * time.Millisecond, "PT2.01S": 2010 * time.Millisecond, "+5s": 5 * time.Second,
	} {
		if got, err := ParseSpan(s); err != nil || got != want {
			t.Errorf("%q is %v, %v", s, got, err)
		}
	}
	for _, s := range []string{
		"", "5", "d", "1y", "soon", "1M", "P1M", "P", "PT", "1h90", "NaNs", "99999999w", "15000w15000w",
		"--1d", "1d-2h",
	} {
		if got, err := ParseSpan(s); err == nil {
			t.Errorf("%q is %v", s, got)
		}
	}
}

// A parsed duration is formatted in a form that parses again.
func FuzzParseSpan(f *testing.F) {
	for _, s := range []string{
		"1d", "90 s", "1h30", "PT1H", "P1DT2H", "2 weeks", "1.5h", "9999999999w", ".5s", "1e9h", "-5s", "",
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		d, err := ParseSpan(s)
		if err != nil || d < time.Second {
			return
		}
		if again, err := ParseSpan(d.Truncate(time.Second).String()); err != nil || again != d.Truncate(time.Second) {
			t.Errorf("%q is %v, then %v, %v", s, d, again, err)
		}
	})
}
