package userinput

import (
	"testing"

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
