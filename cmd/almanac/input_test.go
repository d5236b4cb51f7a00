package main

import (
	"os"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestCommandsCreateNothingForUnexpandedOrRemotePaths(t *testing.T) {
	s := newShell(t)
	t.Chdir(t.TempDir())
	for _, path := range []string{"$HOME/x", "keeper@host:/srv"} {
		for _, args := range [][]string{
			{"cert", "ca", "--certs", path},
			// The invalid flags keep these commands from starting nodes if they accept the path.
			{"demo", "--nodes", "0", "--data-dir", path}, {"start", "--memory", "1", "--data-dir", path},
			{"kv", "put", "k", "--file", path}, {"event", "publish", "t", "--file", path},
		} {
			if r := s.run(args...); r.code != cli.ExitUsage || !strings.Contains(r.err, `"`+path+`"`) {
				t.Errorf("%v: %+v", args, r)
			}
		}
	}
	if created, err := os.ReadDir("."); err != nil || len(created) > 0 {
		t.Errorf("created %v, %v", created, err)
	}
}

func TestFileFlagReadsStdinForDash(t *testing.T) {
	s := newShell(t)
	if r := s.input("from stdin", "kv", "put", "k", "--file", "-"); r.code != cli.ExitDone {
		t.Fatalf("%+v", r)
	}
	s.want(s.ok("kv", "get", "k", "--value-only"), "from stdin\n")
}

func TestEventFileRejectsEmptyGuardAndDelay(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t")
	for line, want := range map[string]string{
		`{"only_if":""}`: "only_if is empty", `{"only_if":" "}`: "only_if is empty", `{"in":""}`: `such as 90m, not ""`,
	} {
		if r := s.input(line, "event", "publish", "t", "--file", "-"); r.code != cli.ExitUsage ||
			!strings.Contains(r.err, want) {
			t.Errorf("%s: %+v", line, r)
		}
	}
	for _, line := range []string{`{"only_if":null,"in":null}`, `{"at":4102444800000,"in":""}`} {
		if r := s.input(line, "event", "publish", "t", "--file", "-"); r.code != cli.ExitDone {
			t.Errorf("%s: %+v", line, r)
		}
	}
}
