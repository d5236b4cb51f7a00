package main

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// jobsShell has a topic "t" whose group "g" has one job in each state, and one acked event. Their
// message IDs are "running", "retrying", "dead" and "acked".
func jobsShell(t *testing.T, topicFlags ...string) (*shell, *client.Subscription) {
	s, ctx := newShell(t), poll.Context(t, time.Minute)
	s.ok(append([]string{"topic", "create", "t", "--partitions", "1"}, topicFlags...)...)
	s.ok("group", "create", "t", "--group", "g", "--retry-backoff", "1h", "--retry-backoff-max", "1h",
		"--ack-deadline", "10m")
	member, err := s.node().Client().Events.Subscribe(ctx,
		client.SubscribeOptions{Topic: "t", Group: "g", Member: "worker\x1b\n7"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = member.Close(ctx) })
	for _, id := range []string{"retrying", "dead", "acked", "running"} {
		s.ok("event", "publish", "t", "x", "--id", id)
		e, err := member.Next(ctx)
		if err == nil && id == "acked" {
			err = member.Ack(e)
		} else if err == nil && id != "running" {
			err = member.Nack(client.NackOptions{GiveUp: id == "dead", Error: "no\x1b[31m\nroute"}, e)
		}
		if err != nil || member.Flush(ctx) != nil {
			t.Fatal(err)
		}
	}
	s.awaitRunning()
	return s, member
}

// awaitRunning waits until the job with the message ID "running" is listed as running.
func (s *shell) awaitRunning() {
	poll.Until(s.t, 30*time.Second, "a running job", func(context.Context) string {
		if list := s.jobs("running"); !strings.Contains(list, "id=running") {
			return "the running jobs are " + list
		}
		return ""
	})
}

func (s *shell) jobs(state string, args ...string) string {
	s.t.Helper()
	return s.ok(append([]string{"event", "list", "t", "--group", "g", "--state", state}, args...)...)
}

func (s *shell) retry(args ...string) result {
	return s.run(append([]string{"event", "retry", "t", "--group", "g"}, args...)...)
}

func wantDelivery(t *testing.T, member *client.Subscription, id string, attempt uint32) {
	t.Helper()
	e, err := member.Next(poll.Context(t, time.Minute))
	if err != nil || e.MessageID != id || uint32(e.Attempt) != attempt {
		t.Fatalf("received %+v, %v; want attempt %d of %s", e, err, attempt, id)
	}
}

func TestEventListShowsJobsOfEachState(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	const common = "topic partition position id key state attempt failures error cancelled payload "
	for state, fields := range map[string]string{
		"running": "since_ms deadline_ms member", "retrying": "next_attempt_ms", "dead": "number died_ms",
	} {
		var job map[string]any
		if err := json.Unmarshal([]byte(s.jobs(state, "-o", "json")), &job); err != nil {
			t.Fatalf("%s: %v", state, err)
		}
		if job["id"] != state || job["attempt"] != 1.0 ||
			!slices.Equal(slices.Sorted(maps.Keys(job)), slices.Sorted(strings.FieldsSeq(common+fields))) {
			t.Errorf("%s: %v", state, job)
		}
		if state == "running" && job["member"] != "worker\x1b\n7" {
			t.Errorf("the member is %q", job["member"])
		}
		text := s.jobs(state)
		if strings.Count(text, "\n") != 1 || strings.Contains(text, "\x1b") ||
			state != "running" && !strings.Contains(text, `error="no\x1b[31m\nroute"`) {
			t.Errorf("%s: %q", state, text)
		}
	}
}

func TestEventRetryRunsJobNow(t *testing.T) {
	t.Parallel()
	for _, window := range []string{"7d", "0s"} { // with the second, the topic forgets the IDs at once
		s, member := jobsShell(t, "--dedup-window", window)
		for id, attempt := range map[string]uint32{"retrying": 2, "dead": 1} {
			s.want(s.retry("--id", id).out, "1 retried\n")
			wantDelivery(t, member, id, attempt)
		}
		s.want(s.jobs("dead"), "")
	}
}

func TestEventRetryTakesPositionsAndFilters(t *testing.T) {
	t.Parallel()
	s, member := jobsShell(t)
	s.want(s.retry("--partition", "0", "--at-position", strings.Fields(s.jobs("retrying"))[1]).out, "1 retried\n")
	wantDelivery(t, member, "retrying", 2)
	s.want(s.retry("--older-than", "1h").out, "0 retried\n")
	s.want(s.retry("--partition", "0", "--number", "0").out, "1 retried\n")
	wantDelivery(t, member, "dead", 1)
}

func TestEventRetryExplainsWhyItDoesNothing(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	s.ok("event", "publish", "t", "x", "--id", "pending", "--in", "1h")
	s.ok("event", "cancel", "t", "--id", "retrying")
	s.want(s.jobs("retrying"), "")
	for id, why := range map[string]string{
		"running": "has received it", "acked": "has finished with it", "pending": "its first attempt",
		"retrying": "was cancelled", "other": "no retrying or dead job",
	} {
		if r := s.retry("--id", id); r.code == cli.ExitDone || r.out != "" || !strings.Contains(r.err, why) {
			t.Errorf("%s: %+v", id, r)
		}
	}
}

func TestEventReplayEndsBackoff(t *testing.T) {
	t.Parallel()
	s, member := jobsShell(t)
	s.ok("event", "replay", "t", "--group", "g", "--id-prefix", "retrying")
	wantDelivery(t, member, "retrying", 2)
}

func TestEventReplayReportsRunningJobsSeparately(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	r := s.run("event", "replay", "t", "--group", "g", "--id-prefix", "running")
	if r.code != cli.ExitDone || r.out != "0 replayed\n" || !strings.Contains(r.err, "1 still running") {
		t.Errorf("%+v", r)
	}
	s.want(s.ok("event", "replay", "t", "--group", "g", "-o", "json"),
		`{"topic":"t","group":"g","running":1,"replayed":3}`+"\n")
}

func TestEventRetryDoesNotCountCancelledDeadLetter(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	s.ok("event", "cancel", "t", "--id", "dead")
	if list := s.jobs("dead"); !strings.Contains(list, " cancelled ") {
		t.Errorf("the dead jobs are %q", list)
	}
	s.want(s.retry("--partition", "0").out, "0 retried; matched but left alone: 1 cancelled\n")
}

func TestEventListKeepsCancelledJobThatBlocksItsKey(t *testing.T) {
	t.Parallel()
	s, ctx := newShell(t), poll.Context(t, time.Minute)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g", "--ordered", "--ack-deadline", "10m")
	member, err := s.node().Client().Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = member.Close(ctx) })
	s.ok("event", "publish", "t", "x", "--id", "running", "--key", "k")
	wantDelivery(t, member, "running", 1)
	s.awaitRunning()
	s.ok("event", "cancel", "t", "--id", "running", "--key", "k")
	if list := s.jobs("running", "-o", "json"); !strings.Contains(list, `"cancelled":true`) {
		t.Errorf("the running jobs are %q", list)
	}
}

func TestEventListCompletesStates(t *testing.T) {
	s := newFakeShell(t)
	s.want(s.ok("__complete", "event", "list", "t", "--state", ""), "pending\ndue\nall\n:4\n")
	s.want(s.ok("__complete", "event", "list", "t", "--group", "g", "--state", ""),
		"backoff\ndead\nexpired\npending\nready\nretrying\nrunning\nsnoozed\nsucceeded\n:4\n")
}

func TestJobCommandsRejectInvalidFlags(t *testing.T) {
	s := newFakeShell(t)
	for _, line := range []string{
		"list t --state dead", "list t --group g", "list t --group g --state due", "list t --group= --state dead",
		"list t --group g --state dead --id-prefix=", "retry t --id a", "retry t --group g", "retry t --group g --id=",
		"retry t --group g --rate 1", "retry t --group g --id a --older-than 1h", "retry t --group g --number 1",
		"retry t --group g --at-position 1-0", "retry t --group g --id a --partition 0",
		"retry t --group g --state dead --key=", "retry t --group g --state dead,",
		"retry t --group g --id a --dry-run",
		"retry t --group g --error-contains x", "retry t --group g --state dead --failed-after=",
		"cancel t --group g --state ready", "cancel t --state ready --all", "cancel t --group= --all",
		"cancel t --error-contains x", "cancel t --id a --group g", "cancel t --group g --state ready --header=",
		"count t --by error", "count t --group g --state dead --by day", "list t --error-contains x",
	} {
		if r := s.run(strings.Fields("event " + line)...); r.code != cli.ExitUsage {
			t.Errorf("%s: %+v", line, r)
		}
	}
}
