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

func TestChangesRefuseAFailureTimeThatIsStillToCome(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok("event", "publish", "t", "x")
	s.ok("event", "subscribe", "t", "--group", "g", "--count", "1", "--nack", "--give-up")
	zone := "UTC"
	if time.Now().UTC().Hour() > 12 {
		zone = "Etc/GMT+12" // Midnight is hours away there.
	}
	run := func(command, before string) result {
		return s.run(append(strings.Fields(command), "--group", "g", "--tz", zone, "--failed-before", before)...)
	}
	for _, command := range []string{
		"event cancel t --state dead", "event retry t --state dead", "dlq redrive t", "dlq purge t --yes",
	} {
		for before, remedy := range map[string]string{
			"23:59": "if you mean yesterday", "today 23:59": "if you mean yesterday",
			"tomorrow 23:59": "specify a time up to", "2100-01-01 23:59": "specify a time up to",
		} {
			if r := run(command, before); r.code == 0 || !strings.Contains(r.err, remedy) {
				t.Errorf("%s before %s: %+v", command, before, r)
			}
		}
	}
	if r := run("dlq purge t", "yesterday 00:00"); r.code != 0 {
		t.Errorf("a purge before a time that has passed: %+v", r)
	}
	if r := run("event list t --state dead", "23:59"); r.code != 0 || strings.Count(r.out, "\n") != 1 {
		t.Errorf("the dead jobs: %+v", r)
	}
}

func TestRetentionsRefuseMinutesThatMayMeanMonths(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	for _, line := range []string{
		"topic create t --retention", "topic alter t --dedup-window", "group create t --group g --dead-retention",
		"group alter t --group g --dead-retention", "dlq purge t --group g --older-than",
		"keyspace create k --history", "keyspace alter k --history", "outbox relay --keep-applied",
		"backup prune b --keep", "backup run b --keep", "backup run b --keep-all", "backup run b --keep-hourly",
	} {
		s.wantFailure(line+" 6m", cli.ExitUsage, "write 6min for minutes, or 186d for months")
	}
	s.wantFailure("topic create t --retention 60m", cli.ExitUsage, "write 60min for minutes, or 1860d for months")
	s.wantFailure("topic create t --retention 6m15d", cli.ExitUsage, "186d15d for months")
	s.ok("topic", "create", "t")
	for _, retention := range []string{"6min", "186d15d", "1h30m", "6m30s", "PT6M", "0m"} {
		s.ok("topic", "alter", "t", "--retention", retention)
	}
	s.ok("group", "create", "t", "--group", "g", "--ack-deadline", "5m")
	s.ok("event", "publish", "t", "x", "--in", "5m")
	s.ok("dlq", "redrive", "t", "--group", "g", "--older-than", "5m")
}
