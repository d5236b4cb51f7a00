package main

import (
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// commandWithInput is a command line together with its standard input.
type commandWithInput struct{ line, in string }

func TestPublishUniqueKeepsIDUntilJobEnds(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]commandWithInput{
		"flag":          {"event publish t x --id j --unique unfinished", ""},
		"field":         {"event publish t --file -", `{"id":"j","unique":"unfinished"}`},
		"flag and file": {"event publish t --file - --unique unfinished", `{"id":"j"}`},
		"script":        {"txn", "publish t x id j unique unfinished"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newShell(t)
			s.ok("topic", "create", "t", "--partitions", "1")
			s.ok("group", "create", "t", "--group", "g")
			publish := func(wantEvents int) {
				t.Helper()
				r := s.input(c.in, strings.Fields(c.line)...)
				events := s.ok("event", "list", "t", "--state", "all")
				if r.code != cli.ExitDone || strings.Count(events, "\n") != wantEvents {
					t.Fatalf("got %+v; the topic must have %d events, but has\n%s", r, wantEvents, events)
				}
			}
			publish(1)
			publish(1)
			s.attemptIn("g", &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH})
			publish(2)
		})
	}
}

func TestPublishUniqueRejectsMisuse(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t")
	const file = "event publish t --file -"
	for c, want := range map[commandWithInput]string{
		{"event publish t x --unique unfinished", ""}:                  "unique requires a message ID",
		{"event publish t x --id j --unique forever", ""}:              `unique must be "unfinished", not "forever"`,
		{"event publish t x --id j --unique=", ""}:                     `unique must be "unfinished", not ""`,
		{"event publish t x --id j --unique unfinished --replace", ""}: "unique and replace cannot be combined",
		{file + " --unique unfinished", `{}`}:                          "line 1: unique requires a message ID",
		{file + " --replace", `{"id":"j","unique":"unfinished"}`}:      "line 1: unique and replace cannot",
		{file, `{"id":"j","unique":true}`}:                             `string within "/unique"`,
		{file, `{"id":"j","unique":""}`}:                               `line 1: unique must be "unfinished"`,
		{"txn", "publish t x unique unfinished"}:                       "column 20: unique requires a message ID",
		{"txn", "publish t x id j unique yes"}:                         `column 25: unique must be "unfinished"`,
	} {
		r := s.input(c.in, strings.Fields(c.line)...)
		if r.code != cli.ExitUsage || !strings.Contains(r.err, want) {
			t.Errorf("%+v: got %+v, want %q", c, r, want)
		}
	}
	s.want(s.ok("event", "list", "t", "--state", "all"), "")
	s.want(s.ok("__complete", "event", "publish", "t", "--unique", ""), "unfinished\n:4\n")
}
