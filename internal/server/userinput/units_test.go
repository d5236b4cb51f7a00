package userinput

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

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
