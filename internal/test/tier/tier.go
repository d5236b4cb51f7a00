// Package tier decides which tests run, so that a plain "go test ./..." stays short and needs
// neither root nor other programs. CONTRIBUTING.md describes the tiers.
package tier

import (
	"flag"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"sync"
	"testing"
)

// full reports whether the long suites run, as they do in ".ci/run full".
func full() bool { return Enabled("ALMANAC_FULL") }

// Size returns the size of a workload, such as a number of seeds, in this tier. It requires a
// running test, because Go's test cache ignores the variables that a package reads while it
// initializes, and would report the cached result of one tier for the other.
func Size(t testing.TB, short, long int) int {
	announceReplay(t)
	if full() && !raceDetector { // The detector slows some workloads down more than twentyfold.
		return long
	}
	return short
}

// selected reports whether the flag -run has chosen the tests.
func selected() bool { return flag.Lookup("test.run").Value.String() != "" }

// Slow moves a test to the second tier. Call it in the test's first line, where the step
// "slow" of .ci/run looks for it.
func Slow(t testing.TB) {
	t.Helper()
	if !Enabled("ALMANAC_SLOW") && !full() && !selected() {
		t.Skip("a slow test: select it with -run, or set ALMANAC_SLOW=1")
	}
}

// Long skips a test of the third tier, unless the long suites run or the flag -run has selected it.
func Long(t testing.TB) {
	t.Helper()
	if !full() && !selected() {
		t.Skip("a long test: select it with -run, or set ALMANAC_FULL=1")
	}
}

// Processes reports whether tests may build the binary and start other programs.
func Processes() bool { return Enabled("ALMANAC_E2E") }

// NeedProcesses skips a test that builds the binary or starts other programs, unless those may run.
func NeedProcesses(t testing.TB) {
	t.Helper()
	if !Processes() {
		t.Skip("starts other programs: set ALMANAC_E2E=1")
	}
	dependOnSourceOnce()
}

var dependOnSourceOnce = sync.OnceFunc(DependOnSource)

// DependOnSource makes Go's test cache discard the package's result when the product's source
// changes. A test that builds the binary needs this, because it does not import the binary's
// packages. The cache records the directories that a running test lists, with the sizes and times
// of their files, so a call in TestMain has no effect.
func DependOnSource() {
	root, _ := locate()
	_, _ = os.Stat(filepath.Join(root, "go.mod"))
	for _, dir := range []string{"api", "client", "cmd", "internal"} {
		_ = filepath.WalkDir(filepath.Join(root, dir), func(string, fs.DirEntry, error) error { return nil })
	}
}

// locate returns the root of the test's module, and the path from there to the working directory.
func locate() (root, relative string) {
	dir, _ := os.Getwd()
	for root = dir; root != filepath.Dir(root); root = filepath.Dir(root) {
		if _, err := os.Stat(filepath.Join(root, "go.mod")); err == nil {
			relative, _ = filepath.Rel(root, dir)
			return root, filepath.ToSlash(relative)
		}
	}
	return dir, "."
}

// MostlyWaiting lets more of a package's parallel tests run at once than the machine has cores,
// because they spend their time waiting for timers. Call it in TestMain. The flag -parallel
// overrides it. With a higher limit, the nodes of so many tests miss heartbeats on a busy machine.
func MostlyWaiting() {
	_ = flag.Set("test.parallel", strconv.Itoa(max(8, runtime.GOMAXPROCS(0))))
}

// MostlyComputing makes garbage collection less frequent, which saves a simulation about a third of
// its CPU time. Call it in TestMain of a package whose tests allocate much and keep little.
func MostlyComputing() {
	debug.SetGCPercent(1000)
	debug.SetMemoryLimit(1 << 30)
}
