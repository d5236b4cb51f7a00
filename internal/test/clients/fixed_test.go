//go:build e2e

package clients

import (
	"context"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// fixedScenarios check what random programs cannot, because the reference accepts any order of
// concurrent outcomes, and knows nothing of time, deploys, retries and backups.
var fixedScenarios = map[string]func(*fixture){
	"CatchCompensates":           catchCompensates,
	"RetryRunsUncaughtFailure":   retryRunsUncaughtFailure,
	"SleepDoesNotEnterCatch":     sleepDoesNotEnterCatch,
	"EarliestSignalWins":         earliestSignalWins,
	"TimerBeatsLaterSignal":      timerBeatsLaterSignal,
	"RelayedSignalBeatsTimer":    relayedSignalBeatsTimer,
	"TimerBeatsRetriedStep":      timerBeatsRetriedStep,
	"SignalsRepeatAndMayBeEmpty": signalsRepeatAndMayBeEmpty,
	"DeployAddsNothingToThePast": deployAddsNothingToThePast,
	"RollbackKeepsTimers":        rollbackKeepsTimers,
	"IDOutlivesAWeek":            idOutlivesAWeek,
	"CancelCleansUpChildren":     cancelCleansUpChildren,
	"CancelCleansUpBranch":       cancelCleansUpBranch,
	"FailedCleanupIsRetried":     failedCleanupIsRetried,
	"CancelAfterCrashRefunds":    cancelAfterCrashRefunds,
	"ResultOutlivesItsChild":     resultOutlivesItsChild,
	"RestoreKeepsChildrensKeys":  restoreKeepsChildrensKeys,
	"CancelKeepsDeadLetter":      cancelKeepsDeadLetter,
	"GoldenHistoriesFinish":      goldenHistoriesFinish,
	"HungStepIsCompensated":      hungStepIsCompensated,
	"JoinedCleanupFailureIsDead": joinedCleanupFailureIsDead,
	"JoinedCancelStaysCancel":    joinedCancelStaysCancel,
	"RestartKeepsPendingCancel":  restartKeepsPendingCancel,
	"RestartAfterCancelEnds":     restartAfterCancelEnds,
	"RewindStaysInLastRun":       rewindStaysInLastRun,
	"RewindRepairsMismatch":      rewindRepairsMismatch,
	"UnreadSignalsRestart":       unreadSignalsRestart,
	"SignalThatNoRunReadsIsDead": signalThatNoRunReadsIsDead,
	"ReceiveAfterLoserIsMisuse":  receiveAfterLoserIsMisuse,
	"CancelledLoserTakesNothing": cancelledLoserTakesNothing,
	"SwallowedCancelIsDead":      swallowedCancelIsDead,
	"SwallowedCancelEndsAtAWait": swallowedCancelEndsAtAWait,
	"UnmarkedBranchIsDead":       unmarkedBranchIsDead,
	"SkippedRefundIsDead":        skippedRefundIsDead,
	"SkippedSecondRefundIsDead":  skippedSecondRefundIsDead,
	"SwallowedSkipIsDead":        swallowedSkipIsDead,
	"SkippedChildIsDead":         skippedChildIsDead,
	"SkipAfterFailedChildIsDead": skipAfterFailedChildIsDead,
	"StepAfterChildIsNoSkip":     stepAfterChildIsNoSkip,
	"RefusedStepIsDead":          refusedStepIsDeadAfterCleanup,
	"RefusalPrecedesMismatch":    refusalPrecedesMismatch,
	"ConvertedHistoryContinues":  convertedHistoryContinues,
	"EntriesWithCallsAreStrict":  entriesWithCallsAreStrict,
	"MarkedRefundOutlastsCancel": markedRefundOutlastsCancel,
	"WaitAfterFailureIsNoSkip":   waitAfterFailureIsNoSkip,
	"FailedRefundOutlivesCancel": failedRefundOutlivesCancel,
	"CleanupAwaitsRunningChild":  cleanupAwaitsRunningChild,
	"ResultThatHasExpiredIsDead": resultThatHasExpiredIsDead,
	"ReceiveLoopBesideSleep":     receiveLoopBesideSleepIsNoMisuse,
}

func TestWorkflowsInFixedScenarios(t *testing.T) {
	t.Parallel()
	tier.NeedProcesses(t)
	needDrivers(t)
	for _, in := range interpreters() {
		t.Run(in.name, func(t *testing.T) {
			t.Parallel()
			// The scenarios share a worker and a clock, so they run one at a time.
			q := newQueue(t, startDevNode(t, goldenTime.Add(day)), time.Hour)
			q.Deploy = program.Original
			q.startWorker(in)
			for _, name := range slices.Sorted(maps.Keys(fixedScenarios)) {
				t.Run(name, func(t *testing.T) {
					q.t = t
					fixedScenarios[name](&fixture{queue: q, interpreter: in, job: program.Job{Path: name}})
				})
			}
			q.t = t
			if lines := q.lines("unexpected"); len(lines) > 0 {
				t.Errorf("calls have thrown %q", lines)
			}
		})
	}
}

func catchCompensates(f *fixture) {
	f.begin(step("charge"), block(program.Saga, failingStep("ship", 2), cleanupStep("refund")))
	f.want(dead, "charge", "ship", "ship", "refund after ship failed")
	// The step would now succeed, and ship an order that was refunded.
	f.retry()
	f.want(dead)
}

func cancelKeepsDeadLetter(f *fixture) {
	f.begin(failingStep("refund", 2))
	f.want(dead, "refund", "refund")
	f.cancel()
	f.want(dead)
	f.forceCancel(f.job.Path)
	f.want(cancelled)
	if letter := f.deadLetter(f.job.Path); !strings.Contains(letter.GetError(), "refund failed") {
		f.t.Errorf("the dead letter is %v", letter)
	}
}

func retryRunsUncaughtFailure(f *fixture) {
	f.begin(step("charge"), failingStep("ship", 4), step("notify"))
	f.want(dead, "charge", "ship", "ship")
	f.retry()
	f.want(dead, "ship", "ship")
	f.retry()
	f.want(succeeded, "ship", "notify after ship")
}

func sleepDoesNotEnterCatch(f *fixture) {
	f.begin(block(program.Catch, sleep("wait", 2*day), step("refund")), step("ship"))
	f.advance(day)
	f.want(snoozed)
	f.advance(day)
	f.want(succeeded, "ship after wait")
}

// approval waits a day for one of two signals, with a race if the language has branches.
func (f *fixture) approval() program.Statement {
	if len(f.interpreter.branches) == 0 {
		return receive(day, "approve", "reject")
	}
	return block(program.Race, receive(0, "approve"), sleep("timeout", day), receive(0, "reject"))
}

// The worker finds all three waits finished. The winner must also win the replay after the sleep.
func earliestSignalWins(f *fixture) {
	f.begin(f.approval(), step("act"), sleep("rest", day))
	f.pause(true)
	f.signal("reject", "Ada")
	f.signal("approve", "Bob")
	f.advance(2 * day)
	f.pause(false)
	f.want(snoozed, "act after reject=Ada")
	f.advance(day)
	f.want(succeeded)
}

func timerBeatsLaterSignal(f *fixture) {
	f.begin(f.approval(), step("act"))
	f.pause(true)
	f.advance(2 * day)
	f.signal("approve", "Bob")
	f.pause(false)
	f.want(succeeded, "act after timeout")
}

// The signal that was sent in time arrives after the timeout, and after a late one.
func relayedSignalBeatsTimer(f *fixture) {
	f.begin(receive(day, "approve"), step("act"))
	f.pause(true)
	sentMS := f.record(f.job.Path).NowMs
	f.advance(2 * day)
	f.signal("approve", "Bob")
	_, err := f.client.Records.Signal(f.context(), &almanacv1.RecordsSignalRequest{
		Topic: f.Name, Event: &almanacv1.EventRef{MessageId: f.job.Path},
		Name: "approve", Value: []byte(`"Ada"`), SentMs: sentMS,
	})
	f.must(err)
	f.pause(false)
	f.want(succeeded, "act after approve=Ada")
}

func timerBeatsRetriedStep(f *fixture) {
	f.needBranches()
	f.setBackoff(time.Hour)
	defer f.setBackoff(10 * time.Millisecond)
	f.submit(block(program.Race, failingStep("pay", 1), sleep("deadline", 10*time.Minute)))
	f.want(backoff, "pay")
	f.advance(day)
	f.want(succeeded)
}

func signalsRepeatAndMayBeEmpty(f *fixture) {
	f.begin(loop(4, receive(day, "say"), step("reply")))
	f.signal("say", "hi")
	f.signal("say", "hi")
	f.signal("say", "")
	f.want(snoozed, "reply-0 after say=hi", "reply-1 after say=hi", "reply-2 after say=")
	f.advance(day)
	f.want(succeeded, "reply-3 after timeout")
}

func deployAddsNothingToThePast(f *fixture) {
	const month = 30 * day
	f.begin(loop(3, step("charge"), named(program.Added, "receipts", step("receipt")), sleep("month", month)))
	f.want(snoozed, "charge-0")
	f.advance(month)
	f.want(snoozed, "charge-1")

	f.deploy(program.Unguarded)
	f.advance(month)
	f.want(dead)
	if message := f.rest().Error; !strings.Contains(message, "receipt-0") {
		f.errorf("the error does not name the added step: %s", message)
	}
	f.wantAdvice("guard", "newer code")

	f.deploy(program.Guarded)
	f.retry()
	f.want(snoozed, "charge-2", "receipt-2")
	f.advance(month)
	f.want(succeeded)
}

// wantAdvice checks the error of a job that differs from its history, which must advise no rewind.
func (f *fixture) wantAdvice(wanted, unwanted string) {
	message := f.rest().Error
	isFound := strings.Contains(message, "its history") // The manual selects such jobs by this text.
	advisesHarm := strings.Contains(message, "--from-step") || strings.Contains(message, unwanted)
	if !isFound || advisesHarm || !strings.Contains(message, wanted) {
		f.errorf("the error must say %q, and not %q: %s", wanted, unwanted, message)
	}
}

// A guarded deploy is rolled back, and the job dies when it next wakes. The guard's return mends it.
func rollbackKeepsTimers(f *fixture) {
	const month = 30 * day
	f.queue = newQueue(f.t, f.cluster, time.Hour)
	f.Deploy = program.Guarded
	f.Attempts = 1 // TypeScript takes five seconds to report this mismatch.
	f.startWorker(f.interpreter)
	charge := program.Statement{Op: program.Step, Name: "charge", Attempts: 1}
	receipt := program.Statement{Op: program.Step, Name: "receipt", Attempts: 1}
	f.begin(loop(2, charge, named(program.Added, "receipts", receipt), sleep("month", month)))
	f.want(snoozed, "charge-0", "receipt-0")
	firstEndMS := f.rest().NextMs

	f.deploy(program.Original)
	f.advance(month)
	f.want(dead)
	f.wantAdvice(`removed the guard "receipts", the job has run under newer code`, "rewind")

	f.deploy(program.Guarded)
	f.almanac("event", "retry", f.Name, "--group", group, "--state", "dead,backoff", "--error-contains", "its history")
	f.want(snoozed, "charge-1", "receipt-1")
	if period := time.Duration(f.rest().NextMs-firstEndMS) * time.Millisecond; period.Round(day) != month {
		f.errorf("the second period ends %v after the first", period)
	}
}

func idOutlivesAWeek(f *fixture) {
	f.begin(block(program.Finally, loop(12, step("charge"), sleep("month", 30*day)), cleanupStep("close")))
	f.advance(20 * day)
	if !f.enqueue(f.job).Duplicate() {
		f.errorf("the ID has started a second subscription")
	}
	f.cancel()
	f.want(cancelled, "charge-0", "close")
}

func cancelCleansUpChildren(f *fixture) {
	work := block(program.Sequence, step("reserve"), sleep("wait", day), step("use"))
	child := block(program.Finally, work, cleanupStep("release"))
	f.begin(block(program.Finally, named(program.Children, "parts", child, child), cleanupStep("close")))
	f.want(snoozed, "reserve", "reserve")
	f.cancel()
	f.want(cancelled, "release", "release", "close")
}

// The cancel ends the race, and with it the function, before the other branch has cleaned up.
func cancelCleansUpBranch(f *fixture) {
	f.needBranches()
	cleanup := block(program.Sequence, cleanupStep("refund"), cleanupStep("notify"))
	order := block(program.Sequence, step("charge"), block(program.Saga, receive(0, "shipped"), cleanup))
	f.begin(block(program.Race, sleep("deadline", day), order))
	f.cancel()
	f.want(cancelled, "charge", "refund", "notify")
}

// The refund fails after the function has thrown its cancel.
func failedCleanupIsRetried(f *fixture) {
	f.needBranches()
	refund := failingStep("refund", 2)
	refund.Cleanup = true
	order := block(program.Sequence, step("charge"), block(program.Saga, receive(0, "shipped"), refund))
	f.begin(block(program.Race, sleep("deadline", day), order))
	f.cancel()
	f.want(dead, "charge", "refund", "refund")
	f.cancel()
	f.want(dead)
	f.retry()
	f.want(cancelled, "refund")
}

// The step has had its effect, so the function must see it finish before it sees the cancel.
func cancelAfterCrashRefunds(f *fixture) {
	f.queue = newQueue(f.t, f.cluster, 2*time.Second)
	f.startWorker(f.interpreter)
	f.submit(step(hangingStep), block(program.Saga, sleep("ship", day), cleanupStep("refund")))
	f.await("the step", func() string { return unless(f.hasRun(hangingStep), "it has not run") })
	f.killWorker()
	f.cancel()
	f.startWorker(f.interpreter)
	if record := f.awaitRecord(f.job, f.job.Path, hasEnded); record.Status != cancelled || !f.hasRun("refund") {
		f.errorf("want a refund and a cancelled job; got %s", f.describe(f.job, record))
	}
}

func hungStepIsCompensated(f *fixture) {
	ship := hungStep("ship", program.Ignoring, 1)
	call := hungStep("call", program.Heeding, 2)
	f.submit(block(program.Catch, call, step("charge")), block(program.Saga, ship, cleanupStep("refund")))
	f.want(dead, "call", "call", "charge after time limit", "ship", "refund after time limit")
}

func joinedCleanupFailureIsDead(f *fixture) {
	refund := failingStep("refund", program.Always)
	refund.Cleanup = true
	f.begin(block(program.Joined, sleep("ship", day), refund))
	f.cancel()
	f.want(dead, "refund", "refund")
	if letter := f.deadLetter(f.job.Path); !strings.Contains(letter.GetError(), "refund failed") {
		f.errorf("the dead letter is %v", letter)
	}
}

func joinedCancelStaysCancel(f *fixture) {
	f.begin(block(program.Joined, failingStep("notify", program.Always), sleep("ship", day)))
	f.cancel()
	f.want(cancelled, "notify", "notify")
}

// The cancel arrives during the first run's last step, which is not cancellable.
func restartKeepsPendingCancel(f *fixture) {
	f.job.Main = restarting(1, block(program.Saga, receive(0, "go"), cleanupStep("close")), cleanupStep("last"))
	f.handle = f.enqueue(f.job)
	f.duringStep("last", func(ctx context.Context) error {
		_, err := f.handle.Cancel(ctx)
		return err
	})
	f.signal("go", "")
	f.want(cancelled, "last", "close after last")
}

func restartAfterCancelEnds(f *fixture) {
	f.job.Main = restarting(1, block(program.Catch, sleep("wait", day), cleanupStep("close")))
	f.handle = f.enqueue(f.job)
	f.rest()
	f.cancel()
	f.want(cancelled, "close")
}

func rewindStaysInLastRun(f *fixture) {
	ship := block(program.Saga, failingStep("ship", program.Always), cleanupStep("alert"))
	f.job.Main = restarting(1, receive(0, "order"), ship)
	f.log.mend(f.job.Path)
	f.handle = f.enqueue(f.job)
	f.signal("order", "first")
	f.signal("order", "second")
	f.want(dead, "ship after order=first", "ship after order=second", "ship", "alert")
	f.log.mend(f.job.Next("").Path)
	f.rewindTo("receive order 0", "ship", "alert")
	f.want(succeeded, "ship after order=second")
}

// A deploy has added a step without a guard. Its rollback strands the job that has run that step.
func rewindRepairsMismatch(f *fixture) {
	f.queue = newQueue(f.t, f.cluster, time.Hour)
	f.Deploy = program.Unguarded
	f.Attempts = 2 // TypeScript can take five seconds to report a mismatch.
	f.startWorker(f.interpreter)
	f.begin(step("charge"), named(program.Added, "receipts", step("receipt")), receive(0, "packed"), step("ship"))
	f.want(snoozed, "charge", "receipt")
	f.deploy(program.Original)
	f.signal("packed", "")
	f.want(dead)
	f.wantAdvice(`"step receipt"`, "newer code")
	f.rewindTo("receipt")
	f.want(succeeded, "ship after packed=")
}

// The first child expires long before the second one ends.
func resultOutlivesItsChild(f *fixture) {
	f.almanac("topic", "alter", f.Name, "--retention", "168h")
	f.begin(named(program.Children, "parts", step("quick"), sleep("slow", 20*day)), step("report"))
	f.want(snoozed, "quick")
	f.await("the parent's end", func() string {
		f.advance(2 * day)
		return unless(hasEnded(f.rest()), "it waits")
	})
	var quick, slow program.Seen
	quick.Add("quick")
	slow.Add("slow")
	f.want(succeeded, "report after "+string(quick+","+slow))
}

// The backup precedes the children, so the restored parent publishes them again, in another cluster.
func restoreKeepsChildrensKeys(f *fixture) {
	keys := func(f *fixture) map[string]string {
		f.signal("start", "")
		byJob := map[string]string{}
		for _, e := range f.want(succeeded, "charge", "charge", "report") {
			byJob[e.job] = e.key
		}
		return byJob
	}
	f.begin(receive(0, "start"), named(program.Children, "parts", step("charge"), step("charge")), step("report"))
	backup := f.t.TempDir()
	f.almanac("backup", "create", backup, "--no-throttle")
	before := keys(f)

	cluster := startDevNode(f.t, time.UnixMilli(f.rest().NowMs).Add(time.Hour))
	restored := &fixture{queue: openQueue(f.t, cluster, f.Name), job: f.job}
	restored.almanac("restore", backup, "--topic", f.Name, "--no-throttle", "--yes")
	restored.pause(false)
	restored.startWorker(f.interpreter)
	if after := keys(restored); !maps.Equal(before, after) {
		f.errorf("the idempotency keys were %v, and are %v after the restore", before, after)
	}
}
