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

// maxLockWaiters is how many commands may be parked in a range. Others are refused as busy, and their
// routers try again after a pause.
const maxLockWaiters = 128

// queueFullRetryDelay is how long routers wait at least before they try a command again that found no place.
const queueFullRetryDelay = 2 * time.Millisecond

// lockWaiter is a command that met a lock of a transaction, or the turn of one. The orderer takes it up
// again when that transaction is over, the oldest command first. Then it is judged as if it had
// just come, so no safety rests on this.
//
// It holds nothing. Only a part of a transaction may belong to one with locks elsewhere, and then
// it waits for a younger transaction alone. So no two wait for each other.
type lockWaiter struct {
	*Proposal
	request  base.RequestID
	writes   []base.Span
	since    clock.Mono
	conflict *fault.Error // names the holder of the lock; nobody if it met a turn
}

// enqueueLockWaiter keeps a command that was refused, and had no effect. If it does not wait here, park returns
// why.
func (l *leaderState) enqueueLockWaiter(now clock.Mono, p *Proposal, cause *fault.Error) *fault.Error {
	h, err := command.DecodeHeader(p.Envelope)
	if err != nil || !mayWaitForLock(&h, cause) {
		return cause
	}
	if len(l.lockWaiters) >= maxLockWaiters {
		full := fault.New(fault.Busy, "%d writes wait for transactions in range %d, which is the most",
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

// mayWaitForLock says whether a command that met a lock or a turn may wait for its end.
func mayWaitForLock(h *command.Header, cause *fault.Error) bool {
	if cause.Kind != fault.Locked {
		return false
	}
	switch holder := cause.Holder; h.Kind {
	case command.KindTxn, command.KindUpdate:
		// else an earlier try of it has the lock
		return holder == nil || holder.Request != h.Request || h.Request == (base.RequestID{})
	case command.KindPrewrite:
		return holder != nil && reservation.Older(h.Request, holder.Request)
	}
	return false
}

// resumeLockWaiters takes up the commands that need not wait any more.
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
		w.Envelope = bytes.Clone(w.Envelope) // followers may still be sent the entry that was refused
		w.savesBegun = l.r.savesBegun
		l.awaitingTimestamp = append(l.awaitingTimestamp, w.Proposal)
		return true
	})
}
