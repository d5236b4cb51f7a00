package tier

import (
	"flag"
	"os"
	"os/exec"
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

func TestPanicShowsTheReplayCommand(t *testing.T) {
	if *panics {
		Size(t, 1, 2)
		go panic("a fault of the product")
		select {}
	}
	child := exec.Command(os.Args[0], "-test.run", t.Name(), "-panics")
	child.Env = append(os.Environ(), "ALMANAC_FULL=1")
	out, err := child.CombinedOutput()
	want := "replay: ALMANAC_FULL=1 go test ./internal/test/tier -run '^" + t.Name() + "$' -panics=true\n"
	if err == nil || !strings.Contains(string(out), want) {
		t.Errorf("got %v, want a panic and %q in:\n%s", err, want, out)
	}
}

var (
	_      = flag.Int("seeds", 0, "an example of a test's own flag")
	panics = flag.Bool("panics", false, "panic in TestPanicShowsTheReplayCommand")
)
