//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// unitSetting returns the words of all assignments to a setting in the packaged systemd unit.
func unitSetting(t *testing.T, name string) (words []string) {
	t.Helper()
	unit, err := os.ReadFile("../../../ops/package/almanac.service")
	if err != nil {
		t.Fatal(err)
	}
	for _, match := range regexp.MustCompile(`(?m)^`+name+`=(.*)$`).FindAllStringSubmatch(string(unit), -1) {
		words = append(words, strings.Fields(match[1])...)
	}
	return words
}

// Go ends a process in the same way after SIGABRT as after a panic.
func TestServiceRestartsAfterCrashButNotAfterInvalidConfiguration(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	service := func(flags ...string) *exec.Cmd {
		cmd := exec.CommandContext(poll.Context(t, time.Minute), "sh",
			append([]string{"-c", `ulimit -c 0 && exec "$0" start "$@"`, binary}, flags...)...)
		cmd.Env, cmd.Stderr = append(os.Environ(), unitSetting(t, "Environment")...), log
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		return cmd
	}
	restarts := func(cmd *exec.Cmd) bool {
		return cmd.Wait() != nil &&
			!slices.Contains(unitSetting(t, "RestartPreventExitStatus"), fmt.Sprint(cmd.ProcessState.ExitCode()))
	}
	if restarts(service("--memory", "plenty")) {
		t.Error("systemd restarts a node whose configuration is invalid")
	}

	const anyPort = "127.0.0.1:0"
	node := service("--data-dir", t.TempDir(), "--listen", anyPort, "--peer", anyPort, "--http", anyPort)
	poll.True(t, "the node's start", func() bool {
		text, _ := os.ReadFile(log.Name())
		return strings.Contains(string(text), "clients at")
	})
	if err := node.Process.Signal(syscall.SIGABRT); err != nil {
		t.Fatal(err)
	}
	if !restarts(node) {
		t.Errorf("systemd does not restart a node that has crashed with %v", node.ProcessState)
	}
}
