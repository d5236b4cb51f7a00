package cluster

import (
	"strconv"
	"strings"
	"testing"
)

func FuzzParseID(f *testing.F) {
	for _, arg := range []string{"7", "007", "0", "-1", "18446744073709551616"} {
		f.Add(arg)
	}
	f.Fuzz(func(t *testing.T, arg string) {
		if id, err := parseID("RANGE", arg); err == nil && strconv.FormatUint(id, 10) != strings.TrimLeft(arg, "0") {
			t.Errorf("%q is accepted as %d", arg, id)
		}
	})
}
