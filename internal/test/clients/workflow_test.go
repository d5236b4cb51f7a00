//go:build e2e

package clients

import (
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// crashPoints lie before, within and after each call of the program "workflow".
var crashPoints = []string{"start", "in step", "after step", "in transaction", "after transaction", "after progress"}

// In the drivers of 0.5.0, the job of the program "workflow" also sleeps after its first step. It
// then waits for a signal and a child, and appends their values to its result.
const releasedSuffix = " yes child"

// releasedTurns are the crash points before that sleep, and the last run, which has none.
var releasedTurns = []string{"start", "after step", ""}

// The last release's client takes turns with the current one, as in a deploy and its rollback, so
// each must read the steps of the other.
func workflowSurvivesEveryCrash(t *testing.T, c *proctest.Cluster) {
	runs := newRuns(t, c, time.Second)
	for _, point := range append(crashPoints, "") {
		for _, r := range runs {
			r.driver = drivers[r.language]
			current, hasCurrent := drivers[strings.TrimPrefix(r.language, releasedPrefix)]
			if hasCurrent && !slices.Contains(releasedTurns, point) {
				r.driver = current
			}
			r.CrashAt = point
			r.start("workflow")
		}
		for _, r := range runs {
			r.awaitEnd()
		}
	}
	for _, r := range runs {
		r.must(r.process.ExitError())
		if got := r.lines("crash"); !slices.Equal(got, crashPoints) {
			r.errorf("the worker crashed at %q", got)
		}
		r.checkWorkflowResult()
	}
}

// checkWorkflowResult checks that the step and the transaction of the program "workflow" have each
// taken effect once.
func (r *run) checkWorkflowResult() {
	r.t.Helper()
	suffix := ""
	if r.isReleased() {
		suffix = releasedSuffix
	}
	values := slices.Compact(r.lines("value"))
	if len(values) != 1 || !slices.Equal(r.lines("result"), []string{values[0] + suffix}) {
		r.errorf("the step returned %q, and the job %q", values, r.lines("result"))
	}
	if n := r.number(r.keys("")["charges"]); n != 1 {
		r.errorf("the transaction has committed %d times", n)
	}
}

// Each driver of 0.5.0 leaves a task in a sleep, and each current one must leave it to that driver.
func storedSleepIsPostponed(t *testing.T, c *proctest.Cluster) {
	languages := slices.Sorted(maps.Keys(drivers))
	for _, released := range languages {
		for _, current := range languages {
			if !strings.HasPrefix(released, releasedPrefix) || strings.HasPrefix(current, releasedPrefix) {
				continue
			}
			t.Run(released+"-"+current, func(t *testing.T) {
				t.Parallel()
				postponeStoredSleep(newRun(t, c, released), newRun(t, c, current))
			})
		}
	}
}

func postponeStoredSleep(released, current *run) {
	// A dropped delivery would use an attempt.
	released.bypassProxies()
	current.bypassProxies()
	released.Name = "sleep-" + filepath.Base(released.t.Name())
	released.createTopic(released.Name, 20*time.Second)
	released.createUser()
	current.Name = released.Name
	current.User = released.User
	current.Password = released.Password

	released.leaveSleepingJob()
	current.start("workflow")
	var record *almanacv1.JobRecord
	current.await("the postponement", func() string {
		record = current.parentRecord()
		isPostponed := record.Status == snoozed && record.NextMs > record.NowMs+time.Second.Milliseconds()
		return unless(isPostponed, "the record is %v", record)
	})
	current.await("the worker's error", func() string {
		log := current.process.LogTail(3000)
		return unless(strings.Contains(log, "parent") && strings.Contains(log, "0.5.0"), "it has printed %q", log)
	})
	if record.Failures != 0 || len(current.lines("value")) > 0 {
		current.errorf("the job has failed or run: %v", record)
	}
	current.process.Kill()

	parent := client.EventRef{MessageID: "parent"}
	released.must(released.client.Jobs.Retry(released.context(), released.Name, group, parent))
	released.start("workflow")
	released.awaitExit()
	released.checkWorkflowResult()
}

// leaveSleepingJob runs the program "workflow" until its job sleeps. That sleep is short, so a rate
// limit keeps the driver from getting the job a second time.
func (r *run) leaveSleepingJob() {
	r.setRate(1 / time.Hour.Seconds())
	r.start("workflow")
	r.await("the sleep", func() string {
		record := r.parentRecord()
		hasSlept := slices.ContainsFunc(record.Steps, func(s *almanacv1.JobStep) bool { return s.Name == "nap" })
		return unless(hasSlept && record.Status == ready, "the record is %v", record)
	})
	r.process.Kill()
	r.setRate(0)
}

func (r *run) setRate(perSecond float64) {
	_, err := r.client.Groups.Alter(r.context(), &almanacv1.GroupsAlterRequest{
		Topic: r.Name, Group: group, Policy: &almanacv1.GroupPolicy{RateEvents: &perSecond},
	})
	r.must(err)
}

func (r *run) parentRecord() *almanacv1.JobRecord {
	record, err := r.client.Records.Describe(r.context(), &almanacv1.RecordsDescribeRequest{
		Topic: r.Name, Group: group, Event: &almanacv1.EventRef{MessageId: "parent"}, Steps: true,
	})
	r.must(err)
	return record
}

// A signal starts a workflow, a second one reaches it, and a third one starts it again.
func signalsStartWorkflows(t *testing.T, c *proctest.Cluster) {
	for _, in := range append(interpreters(), releasedInterpreters()...) {
		f := &fixture{queue: openQueue(t, c, "signalled-"+in.name)}
		f.createTopic(f.Name, time.Minute)
		f.createUser()
		f.grant("manage:" + f.Name)
		say := receive(0, "say")
		f.job = program.Job{Path: "chat", Main: block(program.Sequence, say, step("greet"), say, step("close"))}
		send := func(text string, wantExisting bool) {
			handle, err := f.signalOrStart(f.job, program.Signal{Name: "say", Value: text})
			f.must(err)
			if handle.Duplicate() != wantExisting {
				f.errorf("the signal %q has found a workflow: %t, want %t", text, handle.Duplicate(), wantExisting)
			}
		}
		f.startWorker(in)
		send("first", false)
		f.want(snoozed, "greet after say=first")
		send("second", true)
		f.want(succeeded, "close after say=second")
		send("third", false)
		f.want(snoozed, "greet after say=third")
		f.stop()
	}
}
