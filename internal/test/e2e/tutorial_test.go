//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"io"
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

var (
	// tutorialStep matches a block of commands, and the block of output that may follow it.
	tutorialStep = regexp.MustCompile("(?s)```sh\n(.*?)```(?:\n\n```text\n(.*?)```)?")
	// tutorialPrograms matches the section that TestTutorialPrograms in internal/test/clients runs.
	tutorialPrograms = regexp.MustCompile("(?s)\n## Write a task and a workflow\n.*?\n## ")
	// varyingOutput matches an event's place and due time, a revision, and a delivery's lateness.
	varyingOutput = regexp.MustCompile(`/\d+ \d+-\d+ due \S+ \S+ \S+ UTC|\d{18}|\+\d\S*`)
)

// TestTutorial pastes every block of commands in the tutorial into one shell, and compares the
// output with the page. It changes only the ports.
func TestTutorial(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	text, addresses := readGuide(t, "tutorial.md", 3)
	shell := startTerminal(t,
		// The first node uses the default ports.
		"ALMANAC_LISTEN="+addresses[0], "ALMANAC_PEER="+addresses[1], "ALMANAC_HTTP="+addresses[2],
		"ALMANAC_ENDPOINTS="+addresses[0], "TZ=UTC",
		// With these settings, the build reuses the packages that TestMain has compiled.
		"CGO_ENABLED=0", "GOFLAGS=-trimpath "+os.Getenv("GOFLAGS"))
	for _, step := range guideSteps(t, tutorialPrograms.ReplaceAllString(text, "")) {
		shell.paste(step[1], step[2])
	}
}

// TestFourSystemsPage does the same with the page about the four systems. Only a full run builds
// grpcurl, so other runs omit the block that needs it.
func TestFourSystemsPage(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	text, _ := readGuide(t, "four-systems.md", 4)
	steps := guideSteps(t, text)
	path := filepath.Dir(binary) + ":" + os.Getenv("PATH")
	if tier.Enabled("ALMANAC_FULL") {
		path = filepath.Dir(peerProgram(t, "grpcurl")) + ":" + path
	} else {
		steps = slices.DeleteFunc(steps, func(step []string) bool { return strings.HasPrefix(step[1], "grpcurl ") })
	}
	shell := startTerminal(t, "PATH="+path, "TZ=UTC")
	for _, step := range steps {
		shell.paste(step[1], step[2])
	}
}

// readGuide returns a page of docs/getting-started, in which free addresses replace those of the
// nodes. It also returns these addresses, three for each node.
func readGuide(t *testing.T, name string, nodes int) (text string, addresses []string) {
	t.Helper()
	page, err := os.ReadFile("../../../docs/getting-started/" + name)
	if err != nil {
		t.Fatal(err)
	}
	text = string(page)
	addresses = freeAddresses(t, 3*nodes)
	for i, address := range addresses {
		text = strings.ReplaceAll(text, fmt.Sprintf("127.0.0.1:74%d%d", i/3, i%3), address)
	}
	return text, addresses
}

// guideSteps returns the matches of tutorialStep, which must include every block of the text.
func guideSteps(t *testing.T, text string) [][]string {
	t.Helper()
	steps := tutorialStep.FindAllStringSubmatch(text, -1)
	matched := strings.Join(tutorialStep.FindAllString(text, -1), "")
	if len(steps) == 0 || strings.Count(matched, "```") != strings.Count(text, "```") {
		t.Fatal("the page has a block that is neither commands nor their output")
	}
	return steps
}

// terminal is a shell in the root of the repository, which exits when a command fails.
type terminal struct {
	t      *testing.T
	stdin  io.Writer
	dir    string // holds the files stdout and stderr
	exited chan struct{}
}

func startTerminal(t *testing.T, env ...string) *terminal {
	t.Helper()
	s := &terminal{t: t, dir: t.TempDir(), exited: make(chan struct{})}
	cmd := exec.Command("sh", "-c", `exec sh -e >"$TMPDIR/stdout" 2>"$TMPDIR/stderr"`)
	cmd.Dir, cmd.Env = "../../..", slices.Concat(os.Environ(), env, []string{"TMPDIR=" + s.dir})
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	var err error
	if s.stdin, err = cmd.StdinPipe(); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = cmd.Wait()
		close(s.exited)
	}()
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) // also ends the background jobs
		<-s.exited
		if t.Failed() {
			t.Logf("stdout:\n%s\nstderr:\n%s", s.read("stdout"), s.read("stderr"))
		}
	})
	return s
}

func (s *terminal) read(name string) string {
	text, _ := os.ReadFile(filepath.Join(s.dir, name)) // it is missing until the shell has started
	return string(text)
}

// paste runs commands. Unless want is empty, it then waits until they have printed that output.
func (s *terminal) paste(commands, want string) {
	s.t.Helper()
	const prompt = "the shell is ready\n"
	start := len(s.read("stdout"))
	if _, err := fmt.Fprintf(s.stdin, "%secho %s", commands, prompt); err != nil {
		s.t.Fatal(err)
	}
	poll.Until(s.t, time.Minute, "the output of\n"+commands, func(context.Context) string {
		select {
		case <-s.exited:
			s.t.Fatalf("one of these commands failed:\n%s", commands)
		default:
		}
		before, after, finished := strings.Cut(s.read("stdout")[start:], prompt)
		if !finished || want != "" && !slices.Equal(stableLines(before+after), stableLines(want)) {
			return fmt.Sprintf("got %q, want %q", before+after, want)
		}
		return ""
	})
}

// stableLines removes what may differ between two runs. That includes the order of lines, because
// the worker runs in the background, and repeated lines, because delivery is at least once.
func stableLines(output string) []string {
	return slices.Compact(slices.Sorted(strings.Lines(varyingOutput.ReplaceAllString(output, "…"))))
}
