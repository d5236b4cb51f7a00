package main

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/history"
)

func (s *shell) wantFailure(line string, code int, text string) {
	s.t.Helper()
	if r := s.run(strings.Fields(line)...); r.code != code || !strings.Contains(r.err, text) {
		s.t.Errorf("%s: %+v must exit with %d, and say %s", line, r, code, text)
	}
}

func TestEventRetryRewindsWorkflows(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	for _, id := range []string{"j", "jj", "k"} {
		s.ok("event", "publish", "t", "1", "--id", id, "--header", "task="+history.TaskPrefix+"order")
		s.attempt(append(historyWrites(
			`{"version":2,"restart":{"run":3,"args":{"args":[17]}}}`,
			`{"version":1,"began":[{"call":"step ship","at":1}],"outcomes":[{"call":"step ship","error":{},"end":2}]}`,
			`{"version":1,"began":[{"call":"step it's","at":2}],"outcomes":[{"call":"step it's","end":3}]}`,
		), &almanacv1.RecordWrite{
			Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, Suspension: &almanacv1.WorkflowSuspension{Steps: 3},
		})...)
	}
	const one, all = "event retry t --group g --id j --from-step ", "event retry t --group g --state snoozed --from-step "

	s.wantFailure(one+"ship", cli.ExitError, `add --discard 'step it'\''s'`)
	s.wantFailure(one+"pack", cli.ExitError, "no such call")
	s.wantFailure(one+"ship --state dead", cli.ExitUsage, "cannot be combined")
	s.wantFailure("event retry t --group g --id j --discard x", cli.ExitUsage, "require --from-step")
	s.wantFailure("event retry t --group g --from-step ship", cli.ExitUsage, "requires --state")
	s.wantOutput(one+"ship --discard it's --dry-run", `^1 would be retried\ndiscarded calls: "step it's"\n$`)
	s.wantJob("text", `status +snoozed`, `restart +run 3 .*17`, `ship +failed`)

	s.wantOutput(one+"ship --discard it's", `^1 retried\n`)
	s.wantJob("text", `status +ready`, `ship +started`, `rewind +step ship .*it's`)
	s.wantOutput(all+"ship", `^0 retried; matched but left alone: 2 needs_discard\nneeds_discard: .*--discard`)
	s.wantOutput(all+"ship -o json", `"reason":"needs_discard","count":2,"calls":\["step it's"\]`)
	s.wantOutput(all+"ship --discard it's --dry-run", `^2 would be retried\n`)
	s.wantOutput(all+"ship --discard it's -o json", `"retried":2,.*"discarded":\["step it's"\]`)
}

func TestEventGetNumbersReceivesAndMarksUnreadSignals(t *testing.T) {
	t.Parallel()
	s := recordShell(t)
	s.ok("event", "signal", "t", "go", "--id", "j")
	s.ok("event", "signal", "t", "stop", "--id", "j")
	s.attempt(historyWrites(
		`{"version":1,"began":[{"call":"receive go 7","at":1}],"outcomes":[{"call":"receive go 7","signal":0,"end":2}]}`,
	)...)
	s.wantJob("text", `receive +"?go 7"? +signalled`, `signal +go +done`, `signal +stop +unread`)
	s.wantJob("json", `"name":"go","state":"signalled".*"call":"receive go 7"`, `"name":"stop".*"unread":true`)
}

func TestRewindSaysWhichTimersStartAgainAndAsks(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	const month = 30 * 24 * time.Hour
	for _, id := range []string{"short", "j", "k"} {
		s.ok("event", "publish", "t", "1", "--id", id, "--header", "task="+history.TaskPrefix+"trial")
		length := month
		if id == "short" {
			length = time.Hour
		}
		entry := fmt.Sprintf(`{"version":1,"began":[{"call":"sleep trial","at":0,"until":%d}]}`, length.Milliseconds())
		s.attempt(append(historyWrites(entry),
			&almanacv1.RecordWrite{
				Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, Suspension: &almanacv1.WorkflowSuspension{Steps: 1},
			})...)
	}
	notice := regexp.MustCompile(`the timer "sleep trial" starts again: its 30d then end on (.*) or later`)
	rewind := func(answer, selector string, code int, wantsQuestion bool) {
		t.Helper()
		r := s.input(answer, strings.Fields("event retry t --group g --from-step trial "+selector)...)
		found := notice.FindStringSubmatch(r.err)
		if r.code != code || found == nil || strings.Contains(r.err, "Continue?") != wantsQuestion {
			t.Fatalf("%s: %+v", selector, r)
		}
		end, err := time.ParseInLocation("2006-01-02 15:04:05 MST", found[1], time.Local)
		if err != nil || time.Until(end).Round(time.Hour) != month {
			t.Errorf("the timer ends on %s: %v", found[1], err)
		}
	}

	s.terminal = true
	rewind("n\n", "--id j", cli.ExitError, true)
	rewind("n\n", "--state snoozed", cli.ExitError, true)
	rewind("", "--id j --dry-run", 0, false)
	s.wantJob("text", `trial +sleeping`)
	rewind("y\n", "--id j", 0, true)
	s.terminal = false
	rewind("", "--state snoozed", 0, false)
	s.wantOutput("event retry t --group g --from-step trial --state snoozed", `^0 retried; no job matches`)
}
