package cli

import (
	"testing"

	"github.com/almanacdb/almanac/client"
)

// No text silently selects the default.
func FuzzParseUnique(f *testing.F) {
	for _, s := range []string{UniqueUnfinished, "", "true"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		unique, err := ParseUnique(s)
		if err == nil && unique == client.UniqueInWindow {
			t.Errorf("%q is accepted, but has no effect", s)
		}
	})
}
