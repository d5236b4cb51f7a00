package main

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestProtectMakesDeletionFail(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	for _, kind := range []string{"topic", "keyspace"} {
		s.ok(kind, "create", "x")
		s.ok(kind, "alter", "x", "--protect")
		s.ok(kind, "alter", "x", "--quota-bytes", "1GiB")
		remedy := kind + " alter x --protect=false"
		if r := s.run(kind, "delete", "x", "--yes"); r.code == cli.ExitDone || !strings.Contains(r.err, remedy) {
			t.Fatalf("deleting a protected %s: %+v", kind, r)
		}
		if out := s.ok(kind, "describe", "x", "-o", "json"); !strings.Contains(out, `"protected":true`) {
			t.Errorf("the %s is %s", kind, out)
		}
		s.ok(strings.Fields(remedy)...)
		s.ok(kind, "delete", "x")
	}
}
