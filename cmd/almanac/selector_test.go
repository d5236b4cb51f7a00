package main

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestSelectorFlagsWorkInEveryCommand(t *testing.T) {
	t.Parallel()
	s, member := jobsShell(t)
	for _, step := range [][2]string{
		{"event count --state dead,backoff,running", "3\n"},
		{"event count --state dead,backoff,running --failed-after 2020-01-01T00:00:00Z", "2\n"},
		{"event count --state dead,backoff --by error -o json", `{"count":2,`},
		{"event list --state dead,backoff --id-prefix re", "state=backoff"},
		{"event retry --state dead,backoff,running --dry-run",
			"2 would be retried; matched but left alone: 1 running\n"},
		{"event retry --state dead,backoff --key other", "0 retried\n"},
		{"dlq redrive --header a=b", "0 redriven\n"},
		{"dlq purge --error-contains other", "0 purged\n"},
		{"dlq purge --error-contains route --older-than 1h", "0 purged\n"},
		{"dlq purge --dry-run", "1 would be purged\n"},
		{"dlq purge --error-contains route -o json", `"purged":1,"dry_run":false,"left":[]`},
		{"event retry --state backoff", "1 retried\n"},
	} {
		if out := s.ok(strings.Fields(step[0] + " t --group g")...); !strings.Contains(out, step[1]) {
			t.Errorf("%s printed %q, want %q", step[0], out, step[1])
		}
	}
	wantDelivery(t, member, "retrying", 2)
	if r := s.run("dlq", "purge", "t", "--group", "g", "--error-contains="); r.code != cli.ExitUsage {
		t.Errorf("a purge with an empty filter: %+v", r)
	}
}

func TestEventCancelReportsJobsThatItLeaves(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	r := s.run("event", "cancel", "t", "--id-prefix", "r")
	if r.out != "cancelled 0 events\n" || !strings.Contains(r.err, "2 events already due") {
		t.Errorf("%+v", r)
	}
	for _, count := range []string{"1", "0"} {
		s.want(s.ok("event", "cancel", "t", "--id-prefix", "r", "--group", "g", "--state", "ready,backoff"),
			count+" cancelled for all groups of the topic; matched but left alone: 1 running\n")
	}
}
