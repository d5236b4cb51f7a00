package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestBulkDeletesRequireConfirmation(t *testing.T) {
	s := newShell(t)
	for _, everything := range [][]string{{"kv", "del", "", "--prefix"}, {"kv", "del", "", ""}} {
		s.ok("kv", "put", "a", "1")
		if r := s.run(everything...); r.code != cli.ExitUsage || !strings.Contains(r.err, "--yes") {
			t.Errorf("%q without a terminal: %+v", everything, r)
		}
		s.terminal = true
		for _, no := range []string{"", "\n", "n\n", "nonsense\n"} {
			if r := s.input(no, everything...); r.code != cli.ExitError ||
				!strings.Contains(r.err, "nothing was done") {
				t.Errorf("%q, answer %q: %+v", everything, no, r)
			}
		}
		s.want(s.ok("kv", "get", "a", "--value-only"), "1\n")
		if r := s.input("y\n", everything...); r.code != 0 || r.out != "deleted 1\n" {
			t.Errorf("%q, answer y: %+v", everything, r)
		}
		s.terminal = false
		s.want(s.ok(append(everything, "--yes")...), "deleted 0\n")
	}
	s.terminal = true
	s.ok("topic", "create", "t")
	if r := s.input("n\n", "topic", "delete", "t"); r.code != cli.ExitError ||
		!strings.Contains(r.err, "topic t with all its events") {
		t.Errorf("%+v", r)
	}
	s.ok("topic", "delete", "t", "--yes")
	s.terminal = false
	s.ok("topic", "create", "t")
	s.ok("topic", "delete", "t")
	// The command asks only before it deletes everything.
	s.terminal = true
	s.ok("kv", "del", "a/", "--prefix")
}

func TestGetReportsMissingKeyOnTerminal(t *testing.T) {
	s := newShell(t)
	if r := s.run("kv", "get", "a"); r != (result{}) {
		t.Errorf("%+v", r)
	}
	s.terminal = true
	if r := s.run("kv", "get", "a"); r.code != 0 || r.out != "" || r.err != "there is no key a\n" {
		t.Errorf("%+v", r)
	}
}

func TestPutAcceptsLongAndBinaryValues(t *testing.T) {
	s := newShell(t)
	long := strings.Repeat("\x00v\xff", 100_000)
	if r := s.input(long, "kv", "put", "k", "-"); r.code != 0 {
		t.Fatalf("%+v", r)
	}
	s.want(s.ok("kv", "get", "k", "--value-only"), long+"\n")
	path := filepath.Join(t.TempDir(), "value")
	if err := os.WriteFile(path, []byte("\x00from a file"), 0o600); err != nil {
		t.Fatal(err)
	}
	s.ok("kv", "put", "k", "--file", path)
	s.want(s.ok("kv", "get", "k", "--value-only"), "\x00from a file\n")
	s.ok("kv", "put", "--", "k", "-5")
	s.want(s.ok("kv", "get", "k", "--value-only"), "-5\n")
}

func TestOutputWriteErrorsAreReported(t *testing.T) {
	s := newShell(t)
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	if err != nil {
		t.Skip("this system has no /dev/full: ", err)
	}
	defer full.Close()
	var errOut bytes.Buffer
	a := s.app("", full, &errOut)
	code := run(t.Context(), a, []string{"kv", "put", "k", "v"})
	if code != cli.ExitError || !strings.Contains(errOut.String(),
		"cannot write the result: no space left on device (output)") {
		t.Errorf("exit %d: %s", code, errOut.String())
	}
}

// wantDoubt runs a command without a terminal, which only warns, and then declines it on one.
func (s *shell) wantDoubt(line, warning string) {
	s.t.Helper()
	for _, s.terminal = range []bool{false, true} {
		r := s.input("n\n", strings.Fields(line)...)
		declined := strings.Contains(r.err, "was not confirmed")
		if !strings.Contains(r.err, warning) || declined != s.terminal {
			s.t.Errorf("%s, with a terminal: %t: %+v", line, s.terminal, r)
		}
	}
	s.terminal = false
}

func TestChangesDoubtATimeOfDayThatIsStillToCome(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok("group", "create", "t", "--group", "g")
	zone := "UTC"
	if time.Now().UTC().Hour() > 12 {
		zone = "Etc/GMT+12" // Midnight is hours away there.
	}
	for _, command := range []string{"event cancel t --state dead", "event retry t --state dead", "dlq redrive t"} {
		s.wantDoubt(command+" --group g --failed-before 23:59 --tz "+zone, "is still to come")
	}
	purge := func(before string) string {
		return s.run("dlq", "purge", "t", "--group", "g", "--tz", zone, "--failed-before", before).err
	}
	if got := purge("23:59"); !strings.Contains(got, "is still to come") {
		t.Errorf("the purge prints %q", got)
	}
	for _, before := range []string{"00:00", "yesterday 23:59", "today 23:59", "2100-01-01 23:59"} {
		s.want(purge(before), "")
	}
}

func TestRetentionsDoubtMinutesThatMayMeanMonths(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	const warning = "6m, m means minutes; write 186d for months"
	s.wantDoubt("outbox relay --keep-applied 6m --poll-interval 0s", warning)
	for _, line := range []string{
		"topic create t --retention ", "topic alter t --dedup-window ", "group create t --group g --dead-retention ",
		"group alter t --group g --dead-retention ", "dlq purge t --group g --older-than ",
	} {
		for value, doubted := range map[string]bool{"6m": true, "6min": false, "90m": false} {
			if r := s.run(strings.Fields(line + value)...); strings.Contains(r.err, "m means minutes") != doubted {
				t.Errorf("%s%s: %+v", line, value, r)
			}
		}
	}
}
