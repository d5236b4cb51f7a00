//go:build !windows

package main

import (
	"context"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func execShell(t *testing.T, payloads ...string) *shell {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	for _, p := range payloads {
		s.ok("event", "publish", "t", p, "--id", p)
	}
	return s
}

func (s *shell) subscribe(args ...string) result {
	return s.run(append([]string{"event", "subscribe", "t", "--group", "g"}, args...)...)
}

func TestSubscribeExecPassesPayloadAndMetadata(t *testing.T) {
	t.Setenv("ALMANAC_EVENT_HEADER_STALE", "of an outer worker")
	s := execShell(t)
	s.input(`{"payload":"$(a b)\n","id":"i","key":"k\u0000","headers":{"trace-id":"7"}}`, "event", "publish", "t",
		"--file", "-")
	r := s.subscribe("--count", "1", "--exec",
		`cat; env | grep ^ALMANAC_EVENT_ | grep -v -e POSITION= -e DUE_MS= | cut -c15- | sort`)
	s.want(r.out, "$(a b)\nATTEMPT=1\nFAILURES=0\nGROUP=g\nHEADER_TRACE_ID=7\nID=i\nKEY_BASE64=awA=\nPARTITION=0\n"+
		"REPLAYED=false\nTOPIC=t\n")
	if got := s.ok("event", "get", "t", "--id", "i", "--key", "k\x00"); r.code != cli.ExitDone ||
		!strings.Contains(got, "acked") {
		t.Errorf("%+v, and the event is %s", r, got)
	}
}

func TestSubscribeExecNacksFailures(t *testing.T) {
	t.Parallel()
	s := execShell(t, "good", "bad", "killed", "missing", "later")
	r := s.subscribe("--count", "4", "--give-up", "--exec",
		`case $(cat) in bad) echo first >&2; echo cannot parse >&2; exit 3;; killed) kill -9 $$;; missing) exit 127;; esac`)
	if r.code != cli.ExitDone || r.out != "" || strings.Count(r.err, "nacked t/0") != 3 {
		t.Errorf("%+v", r)
	}
	dead := s.ok("dlq", "list", "t", "--group", "g", "-o", "json")
	if strings.Count(dead, "\n") != 3 || !strings.Contains(dead, `"exit status 3: cannot parse"`) ||
		!strings.Contains(dead, `"signal: killed"`) {
		t.Errorf("the dead letters are %s", dead)
	}
	s.want(s.subscribe("--count", "1", "--exec", "cat").out, "later")
}

func TestSubscribeExecStopsAtUnusableCommand(t *testing.T) {
	s := execShell(t, "a", "b")
	for _, args := range [][]string{{"--exec", " "}, {"--exec", "echo 'open"}, {"--exec", "true", "--nack"}} {
		if r := s.subscribe(args...); r.code != cli.ExitUsage {
			t.Errorf("%q: %+v", args, r)
		}
	}
	for command, want := range map[string]string{
		"./no-such-program":      "./no-such-program is not found",
		" no-such-program -v":    "no-such-program is not found",
		"/dev/null>out":          "/dev/null is not found or not executable",
		"cat; ./no-such-program": "cannot run the command of --exec: exit status 127",
	} {
		if r := s.subscribe("--count", "2", "--give-up", "--exec", command); r.code != cli.ExitError ||
			!strings.Contains(r.err, want) {
			t.Errorf("%s: %+v", command, r)
		}
	}
	for _, command := range []string{
		"f () { cat; }; f", "A=1 cat", "2>&1 cat", "if true; then cat; fi", "no-such-program || cat", "cd /; cat",
	} {
		s.ok("event", "publish", "t", "more")
		if r := s.subscribe("--count", "1", "--exec", command); r.code != 0 {
			t.Errorf("%s: %+v", command, r)
		}
	}
	s.want(s.ok("dlq", "list", "t", "--group", "g", "-o", "json"), "")
}

// interrupter interrupts a command as soon as it writes.
type interrupter struct{ interrupt func() }

func (i interrupter) Write(p []byte) (int, error) {
	i.interrupt()
	return len(p), nil
}

func TestSubscribeExecDoesNotNackAfterInterrupt(t *testing.T) {
	s := execShell(t, "a")
	for _, delay := range []time.Duration{0, 50 * time.Millisecond} { // the command may end first
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		args := []string{"event", "subscribe", "t", "--group", "g", "--give-up", "--exec", "echo; exit 130"}
		interrupt := func() { time.AfterFunc(delay, cancel) }
		if code := run(ctx, s.app("", interrupter{interrupt}, io.Discard), args); code != cli.ExitDone {
			t.Errorf("exit code %d", code)
		}
	}
	s.want(s.ok("dlq", "list", "t", "--group", "g", "-o", "json"), "")
}

func TestSubscribeExecFinishesItsCommandAfterAHangup(t *testing.T) {
	s := execShell(t, "a")
	r := s.subscribe("--count", "1", "--exec", "kill -HUP $PPID; sleep 0.2; echo finished")
	s.want(r.out, "finished\n")
}

// stallingWriter blocks in its first write for longer than --exec waits for background processes.
type stallingWriter struct{ written int }

func (w *stallingWriter) Write(p []byte) (int, error) {
	if w.written == 0 {
		<-time.After(1500 * time.Millisecond)
	}
	w.written += len(p)
	return len(p), nil
}

func TestSubscribeExecForwardsAllOutputToSlowReader(t *testing.T) {
	t.Parallel()
	s, out := execShell(t, "a"), &stallingWriter{}
	args := []string{"event", "subscribe", "t", "--group", "g", "--count", "1", "--exec", "head -c 50000 /dev/zero"}
	if code := run(t.Context(), s.app("", out, io.Discard), args); code != cli.ExitDone || out.written != 50000 {
		t.Errorf("exit code %d after %d of 50000 bytes", code, out.written)
	}
}

func TestSubscribeExecLetsBackgroundProcessWrite(t *testing.T) {
	t.Parallel()
	s, dir := execShell(t, "a"), t.TempDir()
	command := "DIR='" + dir + "'; " + `(until [ -e "$DIR/acked" ]; do sleep 0.05; done; echo late && touch "$DIR/alive") &`
	args := []string{"event", "subscribe", "t", "--group", "g", "--count", "1", "--exec", command}
	if code := run(t.Context(), s.app("", io.Discard, io.Discard), args); code != cli.ExitDone {
		t.Errorf("exit code %d", code)
	}
	if err := os.WriteFile(dir+"/acked", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	poll.Until(t, 5*time.Second, "the background process", func(context.Context) error {
		_, err := os.Stat(dir + "/alive")
		return err
	})
}
