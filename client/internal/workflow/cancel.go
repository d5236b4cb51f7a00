package workflow

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// cleanups follows the calls that may be cleaning up after a failure. Those are the steps and
// children that the function starts after it has seen a failure, and before a wait has ended well.
type cleanups struct {
	afterFailure bool
	possible     []*Call
	skipped      *Call // the first of those that the cancel has ended, if any
}

func (u *cleanups) noteCall(c *Call) {
	if u.afterFailure && c.hasEffect() {
		u.possible = append(u.possible, c)
	}
}

func (u *cleanups) noteOutcome(c *Call, failed bool) {
	if failed || c.isWait() {
		u.afterFailure = failed
	}
}

// noteCancel must run before the open calls get the cancel as their outcome.
func (u *cleanups) noteCancel() {
	if i := slices.IndexFunc(u.possible, func(c *Call) bool { return c.Outcome == nil }); i >= 0 {
		u.skipped = u.possible[i]
	}
}

func (a *Attempt) cancelPending() bool { return a.record.cancelling && a.replay.acceptsCancel() }

func (a *Attempt) storeCancel() error {
	clear(a.retrying)
	return a.storeOutcome(history.Outcome{Cancel: true, End: a.record.now().UnixMilli()})
}

// errAfterCancel refuses a new call after the cancel, which is no cleanup.
func errAfterCancel(c *Call) error {
	remedy := "if this step cleans up, give it client.NotCancellable(), and retry the job"
	if c.isWait() {
		remedy = "a cleanup can only run steps with client.NotCancellable(), so let one enqueue a job that waits"
	}
	return steps.Unstorable(&Stuck{
		fmt.Errorf("the workflow was cancelled, but continues with %q", c.id()),
		"; return ErrCancelled once a call has returned it; " + remedy,
	})
}

// endCancelled returns the error that ends a function which has accepted its cancel.
func (a *Attempt) endCancelled(cause error) error {
	return cmp.Or[error](a.checkSkipped(), &Cancellation{cause})
}

// checkSkipped makes the job dead if the cancel may have skipped a cleanup, because only an
// operator can still do that.
func (a *Attempt) checkSkipped() error {
	skipped := a.replay.cleanups.skipped
	if skipped == nil {
		return nil
	}
	return a.die(&Stuck{
		fmt.Errorf("the cancel has skipped %q, which may be the cleanup after a failed step", skipped.id()),
		"; if it is, do its work and the rest of the cleanup by hand, and clean up only in steps with " +
			"client.NotCancellable(); then end the job with a forced cancel",
	})
}
