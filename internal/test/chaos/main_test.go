//go:build e2e && linux && amd64

package chaos

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/mutation"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	duration = flag.Duration("duration", 75*time.Second, "how long TestChaos goes on striking")
	seed     = flag.Uint64("seed", 1, "seed of the schedule; 0: a random one")
	nodes    = flag.Int("nodes", 3, "nodes of the cluster")

	transactions = flag.Int64("transactions", 100_000,
		"transactions that TestTransactions commits at least, and events that TestConsumers handles")

	scheduled = flag.Int("events", 5000, "events that TestChaos publishes in advance to each of its two topics; "+
		"those of the first fall due over its duration")
)

// bug breaks the program on purpose, to see whether the run notices.
var bug = flag.String("bug", "",
	"run the nodes with an injected bug: "+strings.Join(slices.Sorted(maps.Keys(bugs)), ", "))

// bugs are those that TestChaos finds, and StalePermissions, which
// TestRevokedPermissionIsEnforcedEverywhere finds.
var bugs = map[string]mutation.Bug{
	"KeysOvertake": mutation.KeysOvertake, "CancelledEventDelivered": mutation.CancelledEventDelivered,
	"NackForgets":      mutation.NackForgets,
	"StalePermissions": mutation.StalePermissions,
}

// buildFlags returns the flags for go build. They limit the validity of cached permissions to 10 s,
// and apply the mutations, whose files are written below dir, if -bug is set. An environment
// variable selects the bug in the nodes.
func buildFlags(dir string) ([]string, error) {
	flags := []string{"-ldflags", "-X github.com/almanacdb/almanac/internal/network/wire.permissionsValidity=10s"}
	if *bug == "" {
		return flags, nil
	}
	b, ok := bugs[*bug]
	if !ok {
		return nil, fmt.Errorf("there is no bug %q; see -help", *bug)
	}
	overlay, err := mutation.Overlay("../../..", filepath.Join(dir, "overlay"))
	if err != nil {
		return nil, err
	}
	return append(flags, "-overlay", overlay), os.Setenv(mutation.Env, strconv.Itoa(int(b)))
}

// workVar is the environment variable that tells processes in the namespace the directory of
// the run.
const workVar = "ALMANAC_CHAOS_WORK"

// work returns the directory of the run. It contains the almanac binary.
func work() string { return os.Getenv(workVar) }

func binary() string { return filepath.Join(work(), "almanac") }

func enabled() bool { return tier.Enabled("ALMANAC_CHAOS") }

// needChaos skips the test unless ALMANAC_CHAOS is set.
func needChaos(t *testing.T) {
	t.Helper()
	if !enabled() {
		t.Skip("real processes in network namespaces: needs root and the Debian packages iproute2 and nftables; " +
			"run with ALMANAC_CHAOS=1 go test -tags e2e ./internal/test/chaos -v -timeout 0 -duration 2m")
	}
	tier.DependOnSource()
}

// TestMain builds the binary and re-executes the test in a new network namespace. Nothing that the
// test creates there has a name outside the namespace, so the kernel removes all of it when the
// last process exits, however the run ends.
func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	if endpoints := os.Getenv(consumerOf); endpoints != "" {
		fmt.Fprintln(os.Stderr, consume(endpoints))
		os.Exit(1)
	}
	flag.Parse()
	if !enabled() {
		os.Exit(m.Run())
	}
	if work() == "" {
		err := prepare()
		fmt.Fprintln(os.Stderr, "chaos:", err) // prepare returns only if it fails
		os.Exit(1)
	}
	if *seed == 0 {
		*seed = 1 + rand.Uint64N(1_000_000)
	}
	code := m.Run()
	if os.Getenv(childVar) == "" {
		_ = os.RemoveAll(work())
	}
	os.Exit(code)
}

// prepare builds the binary and replaces this process with the test in a new namespace.
func prepare() error {
	if os.Geteuid() != 0 {
		return errors.New("network namespaces need root")
	}
	for program, debian := range map[string]string{"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux"} {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("there is no %s: install the Debian package %s", program, debian)
		}
	}
	removeStale()
	dir, err := os.MkdirTemp("", workPrefix)
	if err != nil {
		return err
	}
	if _, err := lock(dir); err != nil {
		return err
	}
	flags, err := buildFlags(dir)
	if err != nil {
		return errors.Join(err, os.RemoveAll(dir))
	}
	if _, err := proctest.Build(dir, flags...); err != nil {
		return errors.Join(err, os.RemoveAll(dir))
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	runtime.LockOSThread()
	if err := syscall.Unshare(syscall.CLONE_NEWNET); err != nil {
		return fmt.Errorf("a network namespace: %w", err)
	}
	return syscall.Exec(self, os.Args, append(os.Environ(), workVar+"="+dir))
}

const workPrefix = "almanac-chaos-run-"

// lock marks a directory as in use until this process and its nodes have ended, because all of
// them keep the descriptor open.
func lock(dir string) (fd int, err error) {
	fd, err = syscall.Open(filepath.Join(dir, "lock"), syscall.O_CREAT|syscall.O_RDWR, 0o644)
	if err != nil {
		return -1, err
	}
	if err := syscall.Flock(fd, syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return -1, errors.Join(err, syscall.Close(fd))
	}
	return fd, nil
}

// removeStale removes the directories of runs that were killed.
func removeStale() {
	dirs, _ := filepath.Glob(filepath.Join(os.TempDir(), workPrefix+"*"))
	for _, dir := range dirs {
		if st, err := os.Stat(dir); err != nil || time.Since(st.ModTime()) < time.Minute {
			continue // another run may be about to lock it
		}
		if fd, err := lock(dir); err == nil {
			fmt.Println("chaos: removing what a killed run left in", dir)
			_ = os.RemoveAll(dir)
			_ = syscall.Close(fd)
		}
	}
}
