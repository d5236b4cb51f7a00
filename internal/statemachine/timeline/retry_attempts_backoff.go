package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
)

// add updates the entry for one failure. It returns the reason to dead-letter the event, or 0 if
// the event should be retried.
func (e *Retry) add(p *Policy, f *Failure, clockMS int64) DeadReason {
	if f.Kind == FailureAside { // not a real failure: the delivery is still in progress, so do not count it
		e.Deliveries = max(f.Attempt, 1) - 1
		return 0
	}
	e.Deliveries = f.Attempt
	e.NotBeforeMS = clockMS
	if f.Kind == FailureUntaken {
		e.Untaken++
		return 0
	}
	if f.Error != "" {
		e.Error = f.Error[:min(len(f.Error), MaxFailureError)]
	}
	if f.Kind == FailureSnooze {
		e.Untaken++
		e.NotBeforeMS += min(max(f.DelayMS, 0), math.MaxInt64-clockMS)
		return 0
	}
	if f.Kind != FailureLost {
		e.Failures++
		pause := p.backoff(e.Position, e.Failures)
		if f.DelayMS > 0 {
			pause = f.DelayMS
		}
		e.NotBeforeMS += min(pause, math.MaxInt64-clockMS)
	}
	switch {
	case f.Kind == FailureGiveUp:
		return DeadByRequest
	case e.Failures >= p.MaxAttempts:
		return DeadAttempts
	case e.Taken() >= p.MaxDeliveries:
		return DeadDeliveries
	}
	return 0
}

// add updates the details for one failure.
func (d *RetryDetails) add(kind FailureKind, clockMS int64) {
	d.Snoozed = kind == FailureSnooze
	switch kind {
	case FailureOverdue:
		d.Overdue++
		d.FailedMS = clockMS
	case FailureNack, FailureGiveUp, FailureLost:
		d.FailedMS = clockMS
	}
}

// forgetFailures makes all deliveries so far count against no limit.
func (e *Retry) forgetFailures() {
	e.Untaken = e.Deliveries
	e.Failures = 0
	e.Overdue = 0
	e.Error = ""
	e.FailedMS = 0
}

// Taken returns the number of deliveries that Policy.MaxDeliveries limits. It excludes those that
// were snoozed, or got no further than a client's prefetch buffer.
func (e *Retry) Taken() uint32 { return e.Deliveries - e.Untaken }

// backoff returns the delay after the n-th failure of an event, in milliseconds. It is an
// exponential backoff with ±20% jitter, so that events that failed together are not all retried
// together.
func (p *Policy) backoff(pos base.Position, n uint32) int64 {
	pause := p.BackoffMS
	for ; n > 1 && pause < p.BackoffMaxMS; n-- {
		pause *= 2
	}
	pause = min(pause, p.BackoffMaxMS)
	// The jitter must be the same on every replica, so it is a splitmix64-style hash of the event's
	// sequence number.
	h := pos.Seq + uint64(n)*0x9e3779b97f4a7c15
	h = (h ^ h>>30) * 0xbf58476d1ce4e5b9
	h ^= h >> 27
	return max(1, pause*(800+int64(h%401))/1000)
}
