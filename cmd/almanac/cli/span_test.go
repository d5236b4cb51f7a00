package cli

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/timetext"
)

func TestSpanTextFormatsDurations(t *testing.T) {
	for d, want := range map[time.Duration]string{
		0: "0s", 42 * time.Millisecond: "42ms", 5230 * time.Millisecond: "5.2s", 90 * time.Minute: "1h30m",
		50 * time.Hour: "2d2h",
	} {
		if got := SpanText(d); got != want {
			t.Errorf("%v is written %s, not %s", d, got, want)
		}
	}
}

// A parsed duration is formatted so that it parses to the same duration, to the second.
func FuzzParseSpan(f *testing.F) {
	for _, s := range []string{
		"1d", "90m", "1d12h", "2w", "1.5h", "-5s", "100ms", "9999999999w", "1e9h", "", "5", "d",
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		d, err := timetext.ParseSpan(s)
		if err != nil || d < time.Minute {
			return
		}
		if again, err := timetext.ParseSpan(SpanText(d)); err != nil || again != d.Round(time.Second) {
			t.Errorf("%q is %v, written %s, read %v, %v", s, d, SpanText(d), again, err)
		}
	})
}
