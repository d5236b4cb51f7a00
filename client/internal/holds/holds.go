// Package holds extends the ack deadlines of the events that an application is processing, and
// signals their holders before another member can get them. A [Lease] is the deadline of one
// delivery. The package does no I/O itself, and knows nothing of queues and credits.
package holds

import (
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/updates"
)

// maxHoldInterval limits the time between two extensions by Hold, and so the time until the
// application learns that it has lost an event.
const maxHoldInterval = 10 * time.Second

// Stream is the part of a subscription's session that a Keeper uses.
type Stream interface {
	Lagging() bool
	Err() error // not nil once the subscription has ended
}

// Keeper extends the leases of a subscription. All exported fields are required. Its callers must
// hold Mu, as it does when it calls the other fields.
type Keeper struct {
	Mu          *sync.Mutex
	Stream      Stream
	AckDeadline func() time.Duration                      // that of the group
	Update      func(partition uint32, u *updates.Update) // sends an extension beside the stream
	Active      func(now time.Time)                       // an extension has shown that the application makes progress
	Refused     func(*Lease)                              // the cluster has taken back the event of a running lease
}

// Holder is one reason to keep extending the deadlines of events.
type Holder struct {
	Lost        func() // called for each event that is lost, with Keeper.Mu held; may be nil
	Unreachable func() // called in the same way, and repeatedly, while an event's range does not respond
}

// NotifyLost calls h.Lost, if it is set.
func (h *Holder) NotifyLost() {
	if h.Lost != nil {
		h.Lost()
	}
}

// Hold keeps extending a running lease until [Lease.Release] has removed all its holders.
func (k *Keeper) Hold(l *Lease, h *Holder, now time.Time) {
	l.holders = append(l.holders, h)
	if len(l.holders) == 1 {
		l.holdTimer = time.AfterFunc(k.firstHoldDelay(l, now), func() { k.keepHolding(l) })
	}
}

// holdDelay returns how long Hold waits before it extends a deadline, which it does when two thirds
// of the group's ack deadline are left.
func (k *Keeper) holdDelay(l *Lease, now time.Time) time.Duration {
	return min(l.deadline.Sub(now)-k.AckDeadline()*2/3, maxHoldInterval)
}

// firstHoldDelay is like holdDelay, but it also ends when the holders must be signalled.
func (k *Keeper) firstHoldDelay(l *Lease, now time.Time) time.Duration {
	return min(k.holdDelay(l, now), l.confirmedUntil.Sub(now))
}

// keepHolding extends a deadline for Hold. It continues after a cancel, because the event blocks
// its ordering key only until its deadline.
func (k *Keeper) keepHolding(l *Lease) {
	k.Mu.Lock()
	defer k.Mu.Unlock()
	if len(l.holders) == 0 || !l.running || k.Stream.Err() != nil {
		return
	}
	now := time.Now()
	if !now.Before(l.confirmedUntil) {
		l.NotifyLost()
	}
	for _, h := range l.holders {
		if h.Unreachable != nil && l.unreachable(now) {
			h.Unreachable()
		}
	}
	k.renew(l, now)
	delay := k.holdDelay(l, now)
	if left := l.confirmedUntil.Sub(now); left > 0 {
		delay = min(delay, left)
	}
	l.holdTimer.Reset(delay)
}

// ConfirmStart extends a held lease and waits for the outcome, if the stream lags or the caller
// requires that. It releases Mu meanwhile. The context `job` must end if the event is lost.
//
// After the timeout, an event that cannot be lost starts anyway. Any other is given up, so that the
// events of responsive ranges get its slot.
func (k *Keeper) ConfirmStart(job context.Context, l *Lease, required bool, timeout time.Duration) {
	mayBeLost := k.Stream.Lagging()
	if !required && !mayBeLost {
		return
	}
	waiting, confirm := context.WithCancel(job)
	defer confirm()
	l.onExtension = confirm
	k.renew(l, time.Now())
	for {
		k.Mu.Unlock()
		ended := retry.Sleep(waiting, timeout, nil)
		k.Mu.Lock()
		if ended != nil || !mayBeLost {
			return
		}
		// While the stream lags, the link may be the cause, and a redelivery would be no faster.
		if !k.Stream.Lagging() {
			l.NotifyLost()
		}
	}
}
