package txn

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// commitAttempt starts one attempt, as a one-phase or a two-phase commit.
func (x *transaction) commitAttempt() {
	g, unknown := x.group()
	ranges := len(g.writes) + len(g.items)
	switch {
	case unknown != nil:
		x.lookUp(unknown, func(err error) {
			if err != nil {
				x.failed(twophase.Verdict{Cause: err})
				return
			}
			x.commitAttempt()
		})
	case ranges > MaxRanges:
		x.failed(twophase.Verdict{Cause: x.tooManyRanges(ranges)})
	default:
		x.propose(g)
	}
}

// propose sends the writes to their ranges, unless the caller has stopped waiting.
func (x *transaction) propose(g grouped) {
	allowed := x.markInFlight()
	switch {
	case !allowed:
		x.done(0, x.timeoutError())
	case g.singleRange:
		x.commitOnePhase()
	default:
		x.commitTwoPhase(g)
	}
}

// commitOnePhase commits the update with a single command to the range that holds all of its keys.
func (x *transaction) commitOnePhase() {
	u := &mvcc.Update{Snapshot: x.snapshot, Reads: x.reads, Writes: x.writes}
	o := x.newProposal(x.writes[0].Key, x.timeLeft(),
		command.Header{Kind: command.KindUpdate, RequestAttempt: x.requestAttempt()},
		func(*router.Route) any { return u })
	// The span includes the reads, so the request fails if a split has moved one to another range.
	o.Span = hull(x.writes)
	for _, read := range x.reads {
		o.Span = router.Join(o.Span, read)
	}
	o.begin(x.ctx, func(res command.Result, err error) {
		if err == nil {
			x.done(res.Timestamp, nil)
			return
		}
		x.failed(twophase.Verdict{
			Cause: err, Final: twophase.Final(err), Ambiguous: fault.KindOf(err) == fault.UnknownOutcome,
		})
	})
}

// requestAttempt returns the request ID for the current attempt's commands, and whether this
// attempt is a retry.
func (x *transaction) requestAttempt() base.RequestAttempt {
	return base.RequestAttempt{Request: x.by.Request, IsRetry: x.by.IsRetry || x.attemptCount() > 1}
}

// attemptCount returns the number of attempts so far, including the current one.
func (x *transaction) attemptCount() int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return 1 + x.attempts
}

// commitTwoPhase runs the coordinator of one two-phase commit attempt.
func (x *transaction) commitTwoPhase(g grouped) {
	expires := base.TimestampAt(x.store.Timestamps().OracleTime() + attemptLifetime.Milliseconds())
	id := base.NewAttempt(expires, x.store.Node(), x.number())
	m := twophase.NewCoordinator(id, x.snapshot, x.reads, g.writes, g.items)
	m.ReportOutcomes()
	// The attempt is registered before it locks anything, so no recovery takes it for abandoned.
	x.setCoordinating(id, true)
	reported := false
	x.runMachine(x.ctx, m, x.requestAttempt(), func(bool) {
		if m.Ended() {
			x.setCoordinating(id, false)
		}
		// The verdict can precede the end: the client does not wait for the remaining messages.
		v := m.Verdict()
		if v == nil || reported {
			return
		}
		reported = true
		if v.Committed != 0 {
			x.outcomes = v.Outcomes
			x.done(v.Committed, nil)
		} else {
			x.failed(*v)
		}
	})
}

// markInFlight records that a commit attempt is in progress. It reports false if none may start.
func (x *transaction) markInFlight() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	// The context can end during a lookup or a backoff, and the caller is then told that nothing
	// was written. timeoutError takes the same lock, so it either sees this attempt or prevents it.
	if x.ctx.Err() != nil {
		return false
	}
	x.inFlight = true
	return true
}

// failed handles an attempt that did not commit. If the failure is final or the deadline is too
// close, it ends the request. Otherwise it schedules another attempt, with exponential backoff.
func (x *transaction) failed(v twophase.Verdict) {
	x.mu.Lock()
	d := backoff.Nth(x.attempts, 2*time.Millisecond, maxPause)
	x.attempts++
	x.inFlight = false
	x.lastErr = v.Cause
	if v.Ambiguous {
		x.ambiguous = true // never cleared, because a later failure says nothing about this attempt
	}
	final := v.EndsRequest(x.ambiguous)
	x.mu.Unlock()
	if final {
		x.done(0, v.Cause)
		return
	}
	cause := fault.As(v.Cause)
	if h := cause.Holder; h != nil && h.Request == x.by.Request {
		x.Recover(h) // the lock is from an earlier attempt of this request, whose coordinator may have died
	}
	d = max(d/4+x.run.Random(d), time.Duration(cause.RetryAfterMS)*time.Millisecond)
	if x.ctx.Err() != nil || x.deadline.Sub(x.store.Clock().Mono()) <= d {
		x.done(0, x.timeoutError())
		return
	}
	x.run.AfterFunc(d, x.commitAttempt)
}

// timeLeft returns the timeout for a request to a range.
func (x *transaction) timeLeft() time.Duration {
	return max(router.MinAsyncTimeout, x.deadline.Sub(x.store.Clock().Mono()))
}

// timeoutError returns the error for a transaction whose deadline has expired or whose caller has
// cancelled it.
func (x *transaction) timeoutError() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	switch {
	case x.inFlight || x.ambiguous:
		return fault.Wrap(fault.UnknownOutcome, x.lastErr,
			"the transaction did not finish in time; it may or may not take effect").
			WithRemedy("retry with the same request ID, or read the keys to check whether they were written")
	case x.ctx.Err() == context.Canceled:
		return fault.Wrap(fault.Cancelled, x.ctx.Err(), "the caller cancelled the request")
	case x.lastErr == nil:
		return fault.New(fault.Deadline, "timed out while looking up the ranges of the transaction").
			WithRemedy("retry the transaction")
	}
	return x.lastErr // no attempt took effect
}

// hull returns the smallest span that contains all written keys. writes must be sorted by key.
func hull(writes []mvcc.Write) base.Span {
	return base.Span{Start: writes[0].Key, End: base.PointSpan(writes[len(writes)-1].Key).End}
}
