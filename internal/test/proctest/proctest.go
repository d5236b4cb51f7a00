// Package proctest supports tests that run real processes. It provides a cluster of almanac nodes
// that tests can start, kill and restart, and a common key-value interface to Almanac's own API and
// the etcd API. Only tests use it.
package proctest

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// Build builds the almanac binary in dir, with the given flags of go build, and returns its path.
// With -trimpath, builds in different checkouts share the build cache.
func Build(dir string, flags ...string) (string, error) {
	tier.DependOnSource()
	binary := filepath.Join(dir, "almanac")
	args := append([]string{"build", "-trimpath", "-o", binary}, flags...)
	build := exec.Command("go", append(args, "github.com/almanacdb/almanac/cmd/almanac")...)
	build.Env = append(os.Environ(), "CGO_ENABLED=0") // as in README.md, so that Go's memory limit covers all memory
	build.Stdout, build.Stderr = os.Stderr, os.Stderr
	if err := build.Run(); err != nil {
		return "", fmt.Errorf("building the program: %w", err)
	}
	return binary, nil
}

// BuildRelease builds the almanac binary at a commit of the repository's history, and returns its
// path.
func BuildRelease(t *testing.T, commit string) (program string) {
	t.Helper()
	return BuildIn(t, CheckOut(t, commit), "cmd/almanac")
}

// CheckOut returns a temporary source tree with a commit of the repository's history.
func CheckOut(t *testing.T, commit string) (source string) {
	t.Helper()
	source = t.TempDir()
	for _, args := range [][]string{
		{"clone", "--quiet", "--shared", "--no-checkout", "../../..", source},
		{"-C", source, "checkout", "--quiet", commit},
	} {
		if out, err := exec.Command("git", args...).CombinedOutput(); err != nil {
			t.Fatalf("git %s: %v\n%s\nThis test needs the history of the repository.",
				strings.Join(args, " "), err, out)
		}
	}
	return source
}

// BuildIn builds the command in a folder of a source tree, and returns the path of its binary.
func BuildIn(t *testing.T, source, folder string) (program string) {
	t.Helper()
	program = filepath.Join(t.TempDir(), filepath.Base(folder))
	build := exec.Command("go", "build", "-C", source, "-trimpath", "-o", program, "./"+folder)
	build.Env = append(build.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", build, err, out)
	}
	return program
}

// Pause waits for d. It returns false if ctx ended.
func Pause(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// Clock formats the current time of day for test logs.
func Clock() string { return time.Now().Format("15:04:05.000") }
