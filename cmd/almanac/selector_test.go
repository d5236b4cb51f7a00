package main

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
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

func TestSelectorRejectsAmbiguousFlags(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	weekday := time.Now().AddDate(0, 0, 3).Weekday().String() + " 9:00"
	for _, states := range []string{"backoff", "pending,backoff"} {
		r := s.run("event", "count", "t", "--group", "g", "--state", states, "--from", weekday)
		if r.code != cli.ExitUsage || !strings.Contains(r.err, "is ambiguous") {
			t.Errorf("%s: %+v", states, r)
		}
	}
	for _, step := range [][2]string{
		{"event retry --state dead --key a --key b", "--key must not be repeated"},
		{"event cancel --state ready --state backoff --all", "--state must not be repeated"},
		{"event list --state running --state dead", "--state must not be repeated"},
		{"event list --state dead --task a --task b", "must not be repeated"},
		{"dlq purge --error-contains a --error-contains route", "must not be repeated"},
		{"event retry --key a --older-than 1h", "--key alone"},
	} {
		r := s.run(strings.Fields(step[0] + " t --group g")...)
		if r.code != cli.ExitUsage || !strings.Contains(r.err, step[1]) {
			t.Errorf("%s: %+v", step[0], r)
		}
	}
	s.jobs("pending,backoff", "--from", "14:00", "--to", "tomorrow 9:00", "--header", "a=1", "--header", "b=2")
	s.ok("event", "list", "t", "--key", "a", "--key", "b", "--from", weekday)
}

// lateYes is a user who confirms a prompt after the function has run.
type lateYes func()

func (meanwhile lateYes) Read(p []byte) (int, error) {
	meanwhile()
	return copy(p, "y\n"), io.EOF
}

func TestPurgeKeepsJobThatDiesDuringPrompt(t *testing.T) {
	t.Parallel()
	s, member := jobsShell(t)
	var out strings.Builder
	a := s.app("", &out, &out)
	a.Terminal = true
	a.In = lateYes(func() {
		s.ok("event", "publish", "t", "x", "--id", "late")
		e, err := member.Next(t.Context())
		if err == nil {
			err = errors.Join(member.Nack(client.NackOptions{GiveUp: true}, e), member.Flush(t.Context()))
		}
		if err != nil {
			t.Error(err)
		}
	})
	code := run(t.Context(), a, strings.Fields("dlq purge t --group g"))
	if code != 0 || !strings.Contains(out.String(), "(1 event)") {
		t.Errorf("exit %d: %s", code, &out)
	}
	if dead := s.jobs("dead"); !strings.Contains(dead, "id=late") || strings.Contains(dead, "id=dead") {
		t.Errorf("the dead jobs are %q", dead)
	}
}

// pretendLevel makes later commands see a cluster with this feature level.
func (s *shell) pretendLevel(level uint32) {
	s.dial = append(s.dial, grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		options ...grpc.CallOption,
	) error {
		if out, ok := out.(*almanacv1.LevelResponse); ok {
			out.Level = level
			return nil
		}
		return invoke(ctx, method, in, out, conn, options...)
	}))
}

func TestOnlyCommandsOfOperatorsWorkBelowLevel9(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	s.pretendLevel(8)
	for _, line := range []string{"cluster status", "cluster nodes", "cluster finalize --yes"} {
		s.ok(strings.Fields(line)...)
	}
	for _, line := range []string{
		"kv get k", "event cancel t --id-prefix r", "group reset t --group g --to latest --dry-run",
		"dlq purge t --group g", "dlq purge t --group g --partition 0 --number 0",
	} {
		r := s.run(strings.Fields(line)...)
		namesRemedy := strings.Contains(r.err, "upgrade all nodes to 0.5.0, and then run `almanac cluster finalize`")
		if r.code != cli.ExitError || !strings.Contains(r.err, "has feature level 8") || !namesRemedy {
			t.Errorf("%s: %+v", line, r)
		}
	}
}
