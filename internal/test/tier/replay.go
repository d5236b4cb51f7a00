package tier

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// ReplayOnFailure logs the result of ReplayCommand if the test fails. Call it in a random test
// whose seeds depend on the tier or on flags.
func ReplayOnFailure(t testing.TB) {
	t.Helper()
	command := ReplayCommand(t)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log("replay:", command)
		}
	})
}

// ReplayCommand returns the command that repeats the current top-level test from the repository's
// root, in the same tier and with the same flags.
func ReplayCommand(t testing.TB) string {
	name, _, _ := strings.Cut(t.Name(), "/")
	command := fmt.Sprintf("go test ./%s -run '^%s$'", packagePath(t), name)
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

// packagePath returns the test's working directory, relative to the root of its module.
func packagePath(t testing.TB) string {
	dir, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for root := dir; root != filepath.Dir(root); root = filepath.Dir(root) {
		if _, err := os.Stat(filepath.Join(root, "go.mod")); err == nil {
			return filepath.ToSlash(strings.TrimPrefix(dir, root+string(filepath.Separator)))
		}
	}
	return dir
}
