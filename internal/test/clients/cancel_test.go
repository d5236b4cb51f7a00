//go:build e2e

package clients

import (
	"strconv"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/clients/program"
)

// Every client begins its errors about cancels with these words, which the call follows.
const (
	continuesWith = "the workflow was cancelled, but continues with"
	hasSkipped    = "the cancel has skipped"
)

func naming(cause, call string) string { return cause + " " + strconv.Quote(call) }

// failedShipment fails in its only attempt.
func failedShipment() program.Statement {
	s := failingStep("ship", program.Always)
	s.Attempts = 1
	return s
}

// cancelDuring submits a sequence of statements, and cancels the job while one of its steps runs.
func (f *fixture) cancelDuring(name string, body ...program.Statement) {
	_, release := f.holdStep(name, body...)
	f.cancel()
	release()
}

func swallowedCancelIsDead(f *fixture) {
	f.begin(block(program.Catch, sleep("month", 30*day), cleanupStep("note")), step("charge"))
	f.cancel()
	f.want(dead, "note")
	f.wantError(naming(continuesWith, "step charge"), "cancellable")
	// The history must not have the call, or a retry would run it.
	f.retry()
	f.want(dead)
	f.forceCancel(f.job.Path)
	f.want(cancelled)
}

func swallowedCancelEndsAtAWait(f *fixture) {
	f.begin(block(program.Catch, sleep("month", 30*day), sleep("next", 30*day)), step("charge"))
	f.cancel()
	f.want(dead)
	f.wantError(naming(continuesWith, "sleep next"), "cancellable")
}

// The cancel ends the race, and with it the function, so nothing waits for the other branch.
func unmarkedBranchIsDead(f *fixture) {
	f.needBranches()
	f.begin(block(program.Race, sleep("deadline", day), block(program.Saga, receive(0, "shipped"), step("refund"))))
	f.cancel()
	f.want(dead)
	f.wantError(`"step refund"`, "cancellable")
}

func skippedRefundIsDead(f *fixture) {
	order := block(program.Sequence, step("charge"), block(program.Saga, failedShipment(), step("refund")))
	f.cancelDuring("ship", block(program.Finally, order, cleanupStep("close")))
	f.want(dead, "charge", "ship", "close")
	f.wantError(naming(hasSkipped, "step refund"), "cancellable", "force")
	f.retry()
	f.want(dead)
	f.forceCancel(f.job.Path)
	f.want(cancelled)
}

func skippedSecondRefundIsDead(f *fixture) {
	cleanup := block(program.Sequence, step("release"), step("refund"))
	f.cancelDuring("release", block(program.Saga, failedShipment(), cleanup))
	f.want(dead, "ship", "release")
	f.wantError(naming(hasSkipped, "step refund"))
}

func swallowedSkipIsDead(f *fixture) {
	refund := block(program.Catch, step("refund"), cleanupStep("note"))
	f.cancelDuring("ship", block(program.Catch, failedShipment(), refund))
	f.want(dead, "ship", "note")
	f.wantError(naming(hasSkipped, "step refund"))
}

func skippedChildIsDead(f *fixture) {
	f.cancelDuring("ship", block(program.Saga, failedShipment(), named(program.Children, "refund", step("pay"))))
	f.want(dead, "ship")
	f.wantError(naming(hasSkipped, "children refund"))
}

// cancelAfterChild cancels the job during the step "next", which follows a child with one step.
func (f *fixture) cancelAfterChild(child program.Statement) {
	f.cancelDuring("next", named(program.Children, "parts", child), step("next"), step("last"))
}

func skipAfterFailedChildIsDead(f *fixture) {
	f.cancelAfterChild(failedShipment())
	f.want(dead, "ship", "next")
	f.wantError(naming(hasSkipped, "step last"))
}

func stepAfterChildIsNoSkip(f *fixture) {
	f.cancelAfterChild(step("ship"))
	f.want(cancelled, "ship", "next")
}

// TypeScript cannot tell such a step from one that has waited in a limiter, and so cleans up first.
func refusedStepIsDeadAfterCleanup(f *fixture) {
	f.begin(block(program.Saga, block(program.Catch, sleep("month", 30*day), step("queued")), cleanupStep("refund")))
	f.cancel()
	if f.interpreter.language == "typescript" {
		f.want(dead, "refund")
	}
	for range 2 {
		f.want(dead)
		f.wantError(naming(continuesWith, "step queued"))
		f.retry()
	}
	f.want(dead)
}

// The history is that which TypeScript has stored for the previous scenario.
func refusalPrecedesMismatch(f *fixture) {
	f.job.Main = block(program.Saga, block(program.Catch, sleep("month", day), step("queued")), cleanupStep("refund"))
	f.resume(
		`{"version":1,"strict":true,"began":[{"call":"sleep month","at":1,"until":2}]}`,
		`{"version":1,"outcomes":[{"cancel":true,"end":1}]}`,
		`{"version":1,"strict":true,"began":[{"call":"step refund","at":1}],`+
			`"outcomes":[{"call":"step refund","value":"refund","start":1,"end":1}]}`)
	f.want(dead)
	f.wantError(naming(continuesWith, "step queued"))
}

func markedRefundOutlastsCancel(f *fixture) {
	f.cancelDuring("ship", block(program.Catch, failedShipment(), cleanupStep("refund")), sleep("month", 30*day))
	f.want(cancelled, "ship", "refund")
}

func waitAfterFailureIsNoSkip(f *fixture) {
	handled := block(program.Catch, failedShipment(), step("apologize"))
	f.cancelDuring("remind", handled, sleep("pause", time.Millisecond), step("remind"), step("charge"))
	f.want(cancelled, "ship", "apologize", "remind")
}

func failedRefundOutlivesCancel(f *fixture) {
	refund := failingStep("refund", 2)
	refund.Cleanup = true
	f.begin(block(program.Catch, failedShipment(), refund), sleep("month", 30*day))
	f.want(dead, "ship", "refund", "refund")
	f.cancel()
	f.want(dead)
	f.retry()
	f.want(cancelled, "refund")
}

// A forced cancel ends the child while its step runs, as any cancel ends a task.
func cleanupAwaitsRunningChild(f *fixture) {
	children := named(program.Children, "parts", step("ship"))
	child, release := f.holdStep("ship", block(program.Saga, children, cleanupStep("recall")))
	f.forceCancel(child)
	f.cancel()
	f.want(snoozed, "ship")
	release()
	f.await("the parent's end", func() string {
		f.advance(5 * time.Second)
		return unless(hasEnded(f.rest()), "it waits")
	})
	f.want(cancelled, "recall")
}

// The queue is paused, so the parent cannot copy its child's result in time.
func resultThatHasExpiredIsDead(f *fixture) {
	f.almanac("topic", "alter", f.Name, "--retention", "168h")
	child, release := f.holdStep("ship", named(program.Children, "parts", step("ship")), step("report"))
	f.pause(true)
	f.awaitRecord(f.job, f.job.Path, func(r *almanacv1.JobRecord) bool {
		return r.Status != almanacv1.JobStatus_JOB_STATUS_RUNNING
	})
	release()
	f.awaitRecord(f.job, child, hasEnded)
	f.await("the result's expiry", func() string {
		f.advance(2 * day)
		return unless(f.record(child).Status != succeeded, "the result is stored")
	})
	f.pause(false)
	f.want(dead, "ship")
	f.wantError(`the result of child 0 of "children parts" is missing`, "retention", "--from-step")
	f.rewindTo("parts", "parts")
	f.await("the parent's end", func() string {
		f.advance(time.Minute)
		return unless(hasEnded(f.rest()), "it waits")
	})
	f.want(succeeded, "ship", "report")
}
