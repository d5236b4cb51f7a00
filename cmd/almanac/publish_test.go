package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

const eventLines = `{"payload":"one","id":"a","key":"k","in":"1h"}
{"payload":"two","id":"a","key":"k","in":"2h","replace":true}

{"payload":"three","key":"k","expect_last":1}
{"payload":"four","key":"k","expect_last":7}
{"payload":"five","id":"a","key":"k"}
{"payload_base64":"AAE=","headers":{"h":"v"},"at":4102444800123}`

func TestPublishUnderACancelledID(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	publish := []string{"event", "publish", "t", "x", "--id", "a", "--at", "2100-01-01T00:00:00Z"}
	s.ok(publish...)
	if r := s.run(publish...); r.err != "" || !strings.Contains(r.out, "duplicate") {
		t.Errorf("pending: %+v", r)
	}
	s.ok("event", "cancel", "t", "--id", "a")
	s.wantOutput(strings.Join(publish, " "), " due Fri 2100-01-01 00:00:00.000 UTC\n$")
	s.ok("event", "publish", "t", "now", "--id", "b")
	s.ok("event", "cancel", "t", "--id", "b")
	s.wantOutput("event publish t now --id b", " UTC\n$")
	s.wantFailure("event publish t now --id b --header task=other", cli.ExitError, "another task")
}

// An import that the topic's rate limit slows down publishes every event exactly once, even if it
// is run twice.
func TestPublishWaitsForTheTopicsLimit(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1", "--rate-events", "40")
	var file strings.Builder
	for i := range 100 {
		fmt.Fprintf(&file, `{"id":"%d","in":"1h"}`+"\n", i)
	}
	for again := range 2 {
		r := s.input(file.String(), "event", "publish", "t", "--file", "-", "-o", "json")
		if r.code != cli.ExitDone || strings.Count(r.out, "\n") != 100 ||
			strings.Count(r.err, "rate limit was reached") != 1-again {
			t.Errorf("exit %d, %d lines, %s", r.code, strings.Count(r.out, "\n"), r.err)
		}
	}
	if n := strings.Count(s.ok("event", "list", "t"), "\n"); n != 100 {
		t.Errorf("the topic has %d events", n)
	}
}

// A rejected line does not affect the others, and the command prints the outcome of each.
func TestPublishLines(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1", "--key-index")
	path := filepath.Join(t.TempDir(), "events")
	if err := os.WriteFile(path, []byte(eventLines), 0o600); err != nil {
		t.Fatal(err)
	}
	r := s.input(eventLines, "event", "publish", "t", "--file", "-", "-o", "json")
	var outcomes []string
	for line := range strings.Lines(r.out) {
		_, outcome, _ := strings.Cut(line, `"outcome":"`)
		outcomes = append(outcomes, outcome[:strings.Index(outcome, `"`)])
	}
	if got := strings.Join(outcomes, " "); r.code != cli.ExitError ||
		got != "published replaced published conflict duplicate published" {
		t.Errorf("code %d, outcomes %s, %s", r.code, got, r.err)
	}
	if r := s.input("", "event", "publish", "t", "--file", path); r.code != cli.ExitError ||
		!strings.Contains(r.out, "conflict: ") {
		t.Errorf("got %+v", r)
	}
	if r := s.run("event", "publish", "t", "x", "--key", "none", "--expect", "7", "-o",
		"json"); r.code != cli.ExitError ||
		!strings.Contains(r.out, `"outcome":"conflict","last_sequence":-1,"error":`) {
		t.Errorf("got %+v", r)
	}
}
