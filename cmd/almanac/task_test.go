package main

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestTaskFlagSelectsJobs(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	for _, task := range []string{"welcome", "bill\x1b"} {
		event := client.NewEvent{Delay: time.Hour, Headers: []client.Header{{Name: "task", Value: []byte(task)}}}
		if _, err := s.node().Client().Events.Publish(t.Context(), "t", event); err != nil {
			t.Fatal(err)
		}
	}
	for _, line := range []string{"cancel t --task=", "cancel t --task a --all", "cancel t --task a --id x",
		"retry t --group g --task a --id x", "retry t --group g --task a --older-than 1h"} {
		if r := s.run(strings.Fields("event " + line)...); r.code != cli.ExitUsage {
			t.Errorf("%s: %+v", line, r)
		}
	}
	for _, step := range [][2]string{
		{"list t --task welcome", " task=welcome "},
		{"list t --task welcome --group g --state pending -o json", `"task":"welcome"`},
		{"cancel t --task welcome", "cancelled 1 event"},
		{"list t", ` task="bill\x1b" `},
		{"list t --group g --state pending", ` task="bill\x1b" `},
	} {
		out := s.ok(strings.Fields("event " + step[0])...)
		if !strings.Contains(out, step[1]) || strings.Count(out, "\n") != 1 {
			t.Errorf("%s printed %q, want one line with %q", step[0], out, step[1])
		}
	}
}

func TestPublishSetsHeaders(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok(strings.Fields("event publish t {} --in 1h --count 2 --header task=welcome --header a=b,c=d")...)
	if out := s.ok("event", "list", "t", "--header", "a=b,c=d"); strings.Count(out, " task=welcome ") != 2 {
		t.Errorf("the events are %q", out)
	}
	for _, flags := range []string{"--header task", "--header task=welcome --file -"} {
		if r := s.run(strings.Fields("event publish t " + flags)...); r.code != cli.ExitUsage {
			t.Errorf("%s: %+v", flags, r)
		}
	}
}
