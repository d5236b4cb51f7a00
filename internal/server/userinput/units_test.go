package userinput

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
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

func TestParseBytes(t *testing.T) {
	for s, want := range map[string]int64{
		"0": 0, "1": 1, "17B": 17, "1KB": 1000, "1KiB": 1024, "512MiB": 512 << 20, "2GiB": 2 << 30, "2 GiB": 2 << 30,
		"1.5GiB": 3 << 29, "1TB": 1e12, "1TiB": 1 << 40, "3MB": 3e6, "3GB": 3e9, "4194304TiB": 1 << 62,
		"256Mi": 256 << 20, "2Gi": 2 << 30, "4Ki": 4096, "1G": 1e9, "129M": 129e6, "129e6": 129e6, // Kubernetes
		"512m": 512 << 20, "2g": 2 << 30, "1.5gb": 3 << 29, "64k": 64 << 10, "17b": 17, // Docker
		"1gib": 1 << 30, "1GIB": 1 << 30, "1kB": 1000,
	} {
		if got, err := ParseBytes(s); err != nil || got != want {
			t.Errorf("%q is %d, %v; not %d", s, got, err, want)
		}
	}
	for _, s := range []string{
		"", "GiB", "-1", "-1GiB", "1iB", "1Gii", "1X", "1,5G", "m", "lots", "1 2", "NaN", "NaNGiB", "Inf", "InfB",
		"1e400", "4194305TiB", "1GiBB", "0.5",
	} {
		if got, err := ParseBytes(s); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%q is %d, %v", s, got, err)
		}
	}
}
