package holds

import (
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Extend moves the deadline of a running lease to now+by.
func (k *Keeper) Extend(l *Lease, now time.Time, by time.Duration) {
	k.extend(l, now, by)
	if len(l.holders) > 0 {
		l.holdTimer.Reset(k.firstHoldDelay(l, now))
	}
}

// extend queues an extension.
func (k *Keeper) extend(l *Lease, now time.Time, by time.Duration) {
	deadline := now.Add(by)
	if deadline.Before(l.deadline) {
		l.shorten(safeUntil(now, by))
	}
	l.deadline, l.Allowed = deadline, by
	if !l.unreachable(now) { // The application may be waiting for that range.
		k.Active(now)
	}
	k.sendExtension(l, now, by)
}

// renew is the extension that the client makes on its own. It never shortens a deadline, on which
// holdTimer relies, even if the group's has been lowered.
func (k *Keeper) renew(l *Lease, now time.Time) {
	k.extend(l, now, max(k.AckDeadline(), l.deadline.Sub(now)))
}

// sendExtension asks the cluster for a new deadline.
func (k *Keeper) sendExtension(l *Lease, now time.Time, by time.Duration) {
	l.extensions++
	if l.unansweredSince.IsZero() {
		l.unansweredSince = now
	}
	e := extension{of: l, by: by, attempt: l.Attempt, at: now, number: l.extensions}
	k.Update(l.ID.Partition, &updates.Update{
		Message: &almanacv1.DeliveryUpdate{
			Id: l.DeliveryID, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND, DurationMs: wire.Millis(by),
			Sequence: e.number,
		},
		Wanted:  func() bool { return l.running && e.latest() },
		Confirm: func(outcome almanacv1.AckOutcome) { k.confirmExtension(e, outcome) },
	})
}

// Repeat resends the last extension of a delivery, if more than `least` is left of it.
func (k *Keeper) Repeat(l *Lease, now time.Time, least time.Duration) {
	if l.extensions == 0 && len(l.holders) == 0 {
		return
	}
	if left := l.deadline.Sub(now); left > least {
		k.sendExtension(l, now, left)
	}
}

// extension is a request for a new ack deadline.
type extension struct {
	of      *Lease
	by      time.Duration
	attempt uint32
	at      time.Time // the new deadline is no earlier than at+by
	number  uint64    // among the extensions of the delivery
}

func (e extension) latest() bool { return e.number == e.of.extensions }

// confirmExtension handles the outcome of one extension.
func (k *Keeper) confirmExtension(e extension, outcome almanacv1.AckOutcome) {
	l := e.of
	l.unansweredSince = time.Time{}
	if l.onExtension != nil {
		defer l.onExtension()
	}
	if !l.running || l.Attempt != e.attempt {
		return // The event was settled, or delivered here again.
	}
	switch outcome {
	case almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED:
		if until := safeUntil(e.at, e.by); e.number > l.revoked && until.After(l.confirmedUntil) {
			l.confirmedUntil = until
		}
	case almanacv1.AckOutcome_ACK_OUTCOME_ALREADY:
		l.NotifyLost()
	default:
		k.Refused(l)
	}
}
