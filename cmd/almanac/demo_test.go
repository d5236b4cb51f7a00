package main

import (
	"os"
	"path/filepath"
	"testing"
)

func TestDemoNamesACommandThatWorks(t *testing.T) {
	dir := t.TempDir()
	binary := filepath.Join(dir, "a b", "almanac")
	if err := os.MkdirAll(filepath.Dir(binary), 0o750); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(binary, nil, 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", "")
	if got := invocation("/tmp/go-build123/b001/exe/almanac", "/tmp"); got != "go run ./cmd/almanac" {
		t.Errorf("after go run: %s", got)
	}
	if got := invocation(binary, "/tmp/other"); got != "'"+binary+"'" {
		t.Errorf("by its path: %s", got)
	}
	t.Setenv("PATH", filepath.Dir(binary))
	if got := invocation(binary, "/tmp/other"); got != "almanac" {
		t.Errorf("found in PATH: %s", got)
	}
	t.Setenv("PATH", "")
	t.Chdir(filepath.Dir(binary))
	if got := invocation(binary, "/tmp/other"); got != "./almanac" {
		t.Errorf("in the directory: %s", got)
	}
}
