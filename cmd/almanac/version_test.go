package main

import (
	"testing"
	"time"
)

// A binary knows its commit if git archive filled in commit.txt, but not if the file still has its
// placeholder.
func TestArchiveNamesItsCommit(t *testing.T) {
	hash, at, ok := parseArchiveCommit("d26528a4d81cc782a18a257f9f8baab972a5480b 1797833764\n")
	if !ok || hash != "d26528a4d81cc782a18a257f9f8baab972a5480b" || at.Format(time.RFC3339) != "2026-12-21T06:16:04Z" {
		t.Errorf("%s %s %v", hash, at, ok)
	}
	if hash, _, ok := parseArchiveCommit("$Format:%H %ct$\n"); ok {
		t.Errorf("a clone's file names commit %s", hash)
	}
}
