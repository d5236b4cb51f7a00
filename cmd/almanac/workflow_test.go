package main

import (
	"regexp"
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/history"
)

func historyWrites(entries ...string) (writes []*almanacv1.RecordWrite) {
	for n, entry := range entries {
		writes = append(writes, &almanacv1.RecordWrite{
			Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: history.EntryName(n), Value: []byte(entry),
		})
	}
	return writes
}

func TestEventGetDecodesHistory(t *testing.T) {
	t.Parallel()
	s := recordShell(t)
	s.attempt(historyWrites(
		`{"version":1,"began":[{"call":"step charge","at":1000},{"call":"changed v2 0","at":1000}]}`,
		`{"version":1,"outcomes":[{"call":"step charge","value":9007199254740993,"start":1001,"end":1340}]}`,
		`{"version":1,"began":[{"call":"step ship","at":2000}],"retrying":{"step ship":0}}`,
		`{"version":1,"outcomes":[{"call":"step ship","attempts":3,"start":2900,"end":3000,
			"error":{"type":"Error","message":"no\u001b"}}],"forget":["step ship"]}`,
		`{"version":1,"outcomes":[{"call":"step ship","start":4000,"end":4005}]}`,
		`{"version":1,"began":[{"call":"children pack","at":5000}],
			"published":{"call":"children pack","queue":"q","idPrefix":"p","hashes":["a","b"]}}`,
		`{"version":1,"outcomes":[{"cancel":true,"end":6000}]}`,
		`{"version":1,"began":[{"call":"receive keep,v2 10","at":7000,"until":9000}]}`,
	)...)
	s.wantJob("text", `waits for +signal keep,v2 until`, `step +charge +done +- +340ms +1 +9007199254740993\n.*ship`,
		`ship +failed +- +1s +3 +"no.*\n.*ship +done +- +5ms`, `children +pack +cancelled .*p-0 to -1 in queue q`)
	s.wantJob("json", `"error_type":"Error","error":"no\\u001b"`, `"queue":"q","children":\["p-0","p-1"\]`)
}

func TestEventGetShowsUnknownHistoryRaw(t *testing.T) {
	t.Parallel()
	s := recordShell(t)
	s.attempt(historyWrites(`{"version":1}`, `{"version":2,"began":7}`)...)
	s.wantJob("text", `step +#0 `, `step +#1 .*version.*2`)
}

// wantOutput runs a command, and matches its standard output, followed by its notes.
func (s *shell) wantOutput(line, pattern string) {
	s.t.Helper()
	r := s.run(strings.Fields(line)...)
	if r.code != 0 || !regexp.MustCompile(pattern).MatchString(r.out+r.err) {
		s.t.Errorf("%s: %+v must match %s", line, r, pattern)
	}
}

func TestEventCancelReportsWorkflowsThatCleanUp(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", client.QueueGroup)
	for _, id := range []string{"j", "k"} {
		s.ok("event", "publish", "t", "1", "--id", id, "--header", "task="+history.TaskPrefix+"order")
		s.attemptIn(client.QueueGroup, historyWrites(`{"version":1}`)...)
	}
	s.ok("event", "publish", "t", "1", "--id", "plain", "--header", "task=order")
	const selector = " t --group workers --state ready,running --task order"

	s.wantOutput("event cancel t --id j", `^handed_out\n.*cleaning up`)
	s.wantOutput("event cancel t --id j -o json", `"cancelling":true`)
	s.wantJob("text", `status +cancelling`)
	s.wantOutput("event list"+selector, `id=j .* workflow=order .* cancelling .*\n.*id=k .*\n.*id=plain .* task=order`)
	s.wantOutput("event cancel t --id j --force -o json", `^{"answer":"handed_out"}\n$`)
	s.wantJob("text", `status +cancelled`)

	s.wantOutput("event cancel --dry-run"+selector, `^2 would be cancelled`)
	s.wantOutput("event cancel -o json"+selector, `"cancelled":1,.*"cancelling":1`)
	s.wantOutput("event cancel"+selector, `; 1 workflow is cleaning up`)
	s.wantOutput("event cancel --force"+selector, `^1 cancelled for all groups of the topic\n`)
	if r := s.run("event", "cancel", "t", "--all", "--force"); r.code != cli.ExitUsage {
		t.Errorf("%+v", r)
	}
}

func TestEventCancelSaysThatAFailedCleanupNeedsARetry(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", client.QueueGroup)
	s.ok("event", "publish", "t", "1", "--id", "j", "--header", "task="+history.TaskPrefix+"order")
	s.attemptIn(client.QueueGroup, append(historyWrites(`{"version":1}`), &almanacv1.RecordWrite{
		Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, Suspension: &almanacv1.WorkflowSuspension{},
	})...)
	s.ok("event", "subscribe", "t", "--group", client.QueueGroup, "--count", "1", "--nack", "--give-up")

	s.wantOutput("event cancel t --id j", `stays dead, and will see the cancel when you retry it`)
	s.wantOutput("event cancel t --id j -o json", `"dead":true`)
	s.wantJob("text", `status +dead`)
	s.wantOutput("event retry t --group workers --id j", `^1 retried`)
}

func TestEventCancelQuotesTheGroupInItsAdvice(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok("group", "create", "t", "--group", "a; b")
	s.ok("event", "publish", "t", "1")
	s.wantOutput("event cancel t --all", `add --group 'a; b' --state`)
}
