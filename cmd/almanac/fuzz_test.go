package main

import (
	"strings"
	"testing"
)

func FuzzParseArchiveCommit(f *testing.F) {
	f.Add("e2b8bb57 1798000000\n")
	f.Add("$Format:%H %ct$\n")
	f.Fuzz(func(t *testing.T, text string) {
		if hash, _, ok := parseArchiveCommit(text); ok && (hash == "" || strings.Contains(hash, " ")) {
			t.Errorf("%q is accepted with the hash %q", text, hash)
		}
	})
}
