package userinput

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func FuzzParseBytes(f *testing.F) {
	for _, s := range []string{"512MiB", "2GiB", "1.5 KB", "1000000", "1e300TiB", "-1", "NaN", "0x1p-2KiB", ""} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		n, err := ParseBytes(s)
		if err == nil && (n < 0 || n > 1<<62) {
			t.Errorf("%q is %d bytes", s, n)
		}
		if err != nil && fault.As(err).Remedy == "" {
			t.Errorf("%q: %v has no remedy", s, err)
		}
	})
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
