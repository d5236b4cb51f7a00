package main

import (
	"strings"
	"testing"
)

func TestRestoreOfProtectedClusterRequiresAccessControl(t *testing.T) {
	// protect follows the remedy, and returns the flag for the token.
	protect := func(s *shell) string {
		flag := "--token-file=" + s.saved(s.ok("token", "add", "roots", "root"))
		s.ok("access", "on", flag)
		return flag
	}
	lost, open, protected := newShell(t), t.TempDir(), t.TempDir()
	lost.ok("kv", "put", "card", "4111")
	lost.ok("user", "add", "shop", "read:default/*")
	lost.ok("backup", "create", open)
	lost.ok("backup", "create", protected, protect(lost))

	s := newShell(t)
	s.ok("restore", open, "--users", "--dry-run")
	for _, flag := range []string{"--dry-run", "--resume", "--yes"} {
		if r := s.run("restore", protected, "--users", flag); r.code == 0 || !strings.Contains(r.err, "access on") {
			t.Errorf("with %s, the restore exits with %d: %s", flag, r.code, r.err)
		}
	}
	if r := s.run("restore", protected); r.code == 0 || !strings.Contains(r.err, "--keyspace") {
		t.Errorf("without --users, the restore exits with %d: %s", r.code, r.err)
	}
	s.ok("restore", protected, "--keyspace", "default", "--dry-run")
	token := protect(s)
	s.ok("restore", protected, "--dry-run", token)
	s.ok("restore", protected, "--users", token)
}
