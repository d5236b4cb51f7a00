package tier

import (
	"flag"
	"fmt"
	"strings"
	"sync"
	"testing"
)

// ReplayOnFailure logs the result of ReplayCommand if the test fails. Call it in a random test
// whose seeds depend on the tier or on flags.
func ReplayOnFailure(t testing.TB) {
	t.Helper()
	announceReplay(t)
	command := ReplayCommand(t)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log("replay:", command)
		}
	})
}

var announced sync.Map // of commands

// announceReplay prints the result of ReplayCommand in advance, because a panic gives a test no
// chance to report it. It prints nothing if the flag -run alone repeats the test. "go test" hides
// the output of the packages that pass.
func announceReplay(t testing.TB) {
	if !full() && len(Flags()) == 0 {
		return
	}
	command := ReplayCommand(t)
	if _, repeated := announced.LoadOrStore(command, true); !repeated {
		fmt.Println("if this test panics, replay:", command)
	}
}

// ReplayCommand returns the command that repeats the current top-level test from the repository's
// root, in the same tier and with the same flags.
func ReplayCommand(t testing.TB) string {
	name, _, _ := strings.Cut(t.Name(), "/")
	_, dir := locate()
	command := fmt.Sprintf("go test ./%s -run '^%s$'", dir, name)
	if full() {
		command = "ALMANAC_FULL=1 " + command
	}
	return strings.Join(append([]string{command}, Flags()...), " ")
}

// Flags returns the flags that are set, except those of package testing.
func Flags() (args []string) {
	flag.Visit(func(f *flag.Flag) {
		if !strings.HasPrefix(f.Name, "test.") {
			args = append(args, fmt.Sprintf("-%s=%s", f.Name, f.Value))
		}
	})
	return args
}
