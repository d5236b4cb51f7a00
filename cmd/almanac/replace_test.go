package main

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestPublishReplacesADueEvent(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]commandWithInput{
		"flag":   {"event publish t new --id j --replace", ""},
		"field":  {"event publish t --file -", `{"id":"j","payload":"new","replace":true}`},
		"script": {"txn", "publish t new id j replace"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newShell(t)
			s.ok("topic", "create", "t", "--partitions", "1")
			s.ok("group", "create", "t", "--group", "g")
			s.ok("event", "publish", "t", "old", "--id", "j")
			if r := s.input(c.in, strings.Fields(c.line)...); r.code != cli.ExitDone {
				t.Fatalf("got %+v", r)
			}
			received := s.ok("event", "subscribe", "t", "--group", "g", "--count", "1")
			if !strings.Contains(received, "new") || strings.Contains(received, "old") {
				t.Errorf("the group has received %q", received)
			}
		})
	}
}
