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
	dir := t.TempDir()
	program = filepath.Join(dir, "almanac")
	for _, step := range [][]string{
		{"git", "clone", "--quiet", "--shared", "--no-checkout", "../../..", dir + "/src"},
		{"git", "-C", dir + "/src", "checkout", "--quiet", commit},
		{"env", "CGO_ENABLED=0", "go", "build", "-C", dir + "/src", "-trimpath", "-o", program, "./cmd/almanac"},
	} {
		if out, err := exec.Command(step[0], step[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s\nThis test needs the history of the repository.", strings.Join(step, " "), err, out)
		}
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
