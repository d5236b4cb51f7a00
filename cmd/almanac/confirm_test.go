package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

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
