package replica

import (
	"bytes"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/reservation"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// maxLockWaiters is the capacity of a range's lock wait queue. Further commands are rejected as
// busy, and their routers retry after a delay.
const maxLockWaiters = 128

// queueFullRetryDelay is the minimum time before a router retries a command that was rejected
// because the lock wait queue was full.
const queueFullRetryDelay = 2 * time.Millisecond

// lockWaiter is an entry in the lock wait queue. It holds a command that conflicted with a
// transaction's lock or key reservation. When that transaction finishes, the leader proposes the
// waiting commands again, oldest first. They pass through all checks again, so safety does not
// depend on the queue.
//
// The wait-die rule prevents deadlocks: a prewrite is allowed to wait only for a younger
// transaction. Prewrites need this rule because their transaction may already hold locks in other
// ranges. Other commands hold no locks anywhere while they wait, so they cannot cause a deadlock.
type lockWaiter struct {
	*Proposal
	request  base.RequestID
	writes   []base.Span
	since    clock.Mono
	conflict *fault.Error // why the command was rejected; its Holder is nil if the key is reserved, not locked
}

// enqueueLockWaiter puts a command into the lock wait queue after the range has rejected it without
// effect. It returns nil if the command was queued. If the command is not allowed to wait or the
// queue is full, it returns the error to send to the proposer.
func (l *leaderState) enqueueLockWaiter(now clock.Mono, p *Proposal, cause *fault.Error) *fault.Error {
	h, err := command.DecodeHeader(p.Envelope)
	// A committed span lock has no holder whose end would resume the command. Its router retries.
	if err != nil || !mayWaitForLock(&h, cause) || cause.Holder == nil && l.r.state.SpanLocks.Unwritten() != nil {
		return cause
	}
	if len(l.lockWaiters) >= maxLockWaiters {
		full := fault.New(fault.Busy,
			"the lock wait queue is full: %d writes are already waiting for transactions in range %d",
			maxLockWaiters, l.r.id).
			OnRange(l.r.id).WithRemedy("write these keys less often, or from fewer clients")
		full.RetryAfterMS = queueFullRetryDelay.Milliseconds()
		return full
	}
	_, writes, err := command.Touches(p.Envelope)
	if err != nil {
		return cause
	}
	at := slices.IndexFunc(l.lockWaiters, func(w lockWaiter) bool { return reservation.Older(h.Request, w.request) })
	if at < 0 {
		at = len(l.lockWaiters)
	}
	l.lockWaiters = slices.Insert(l.lockWaiters, at, lockWaiter{p, h.Request, writes, now, cause})
	return nil
}

// mayWaitForLock reports whether a rejected command may join the lock wait queue, given the cause
// of the rejection. See lockWaiter for the wait-die rule.
func mayWaitForLock(h *command.Header, cause *fault.Error) bool {
	if cause.Kind != fault.Locked {
		return false
	}
	switch holder := cause.Holder; h.Kind {
	case command.KindTxn, command.KindUpdate:
		// A request must not wait for a lock that an earlier attempt of the same request holds.
		return holder == nil || holder.Request != h.Request || h.Request == (base.RequestID{})
	case command.KindPrewrite:
		return holder != nil && reservation.Older(h.Request, holder.Request)
	}
	return false
}

// resumeLockWaiters retries each waiting command that is no longer blocked by a lock or a key
// reservation.
func (l *leaderState) resumeLockWaiters(now clock.Mono) {
	if len(l.lockWaiters) == 0 {
		return
	}
	l.lockWaiters = slices.DeleteFunc(l.lockWaiters, func(w lockWaiter) bool {
		if holder := w.conflict.Holder; holder != nil {
			if l.r.txnTable.Holds(holder.Attempt) {
				return false
			}
			l.r.opts.Observe.Unlocked(now.Sub(w.since))
		} else if l.reservations.Allow(now, w.request, w.writes) != nil {
			return false
		}
		// The retry writes a new timestamp into the encoded command. Copy the command first,
		// because the rejected log entry shares those bytes and may still be sent to followers.
		w.Envelope = bytes.Clone(w.Envelope)
		w.savesBegun = l.r.savesBegun
		l.awaitingTimestamp = append(l.awaitingTimestamp, w.Proposal)
		return true
	})
}
