package tier

import (
	"flag"
	"strings"
	"testing"
)

func TestReplayCommandKeepsTheTierAndTheFlags(t *testing.T) {
	t.Setenv("ALMANAC_FULL", "1")
	if err := flag.Set("seeds", "7"); err != nil {
		t.Fatal(err)
	}
	t.Run("a subtest", func(t *testing.T) {
		want := "ALMANAC_FULL=1 go test ./internal/test/tier -run '^TestReplayCommandKeepsTheTierAndTheFlags$' -seeds=7"
		if got := ReplayCommand(t); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	})
	t.Setenv("ALMANAC_FULL", "")
	if got := ReplayCommand(t); !strings.HasPrefix(got, "go test ") {
		t.Errorf("got %s in the first tier", got)
	}
}

var _ = flag.Int("seeds", 0, "an example of a test's own flag")
