package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestAccessCommandsRejectEmptyPasswordsAndBadLifetimes(t *testing.T) {
	s := newShell(t)
	empty := filepath.Join(t.TempDir(), "password")
	if err := os.WriteFile(empty, []byte("\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, x := range []struct {
		args []string
		want string
	}{
		{[]string{"user", "add", "ann", "--new-password-file", empty}, "is empty"},
		{[]string{"user", "alter", "ann", "--new-password-file", empty}, "is empty"},
		{[]string{"user", "alter", "ann", "--new-password-file", ""}, "must not be empty"},
		{[]string{"user", "alter", "ann", "--new-password-file", empty, "--no-password"}, "cannot be combined"},
		{[]string{"token", "add", "short", "root", "--ttl", "-5m"}, "must not be negative"},
		{[]string{"login", "ann", "--password-file", empty, "--ttl", "-5m"}, "at least 1s"},
		{[]string{"login", "ann", "--password-file", empty, "--ttl", "500us"}, "at least 1s"},
	} {
		if r := s.run(x.args...); r.code != 2 || !strings.Contains(r.err, x.want) {
			t.Errorf("%q: exit %d, %s", x.args, r.code, r.err)
		}
	}
}
