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
	if k.Stream.KeepsEvents() && l.unansweredSince.IsZero() {
		l.unansweredSince = now
	}
	e := extension{of: l, by: by, attempt: l.Attempt, at: now, number: l.extensions}
	if l.DeliveryID == "" { // Below feature level 6, only the stream can carry it.
		k.queued = append(k.queued, e)
		k.Stream.Wake()
		return
	}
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

// Restart must precede each stream. It forgets the extensions that were in flight on the last.
func (k *Keeper) Restart() { k.inFlight = map[uint64][]extension{} }

// HasQueued reports whether extensions wait for the stream.
func (k *Keeper) HasQueued() bool { return len(k.queued) > 0 }

// DropQueued forgets those extensions.
func (k *Keeper) DropQueued() { k.queued = nil }

// Outgoing returns the ack deadline extensions to send now.
func (k *Keeper) Outgoing() (requests []*almanacv1.SubscribeRequest) {
	type kind struct {
		wire.AckKey
		ms int64
	}
	open := map[kind]*almanacv1.SubscribeExtend{}
	for _, e := range k.queued {
		if !e.latest() { // The grouping could move it behind its successor.
			continue
		}
		id := e.of.ID
		key := kind{id.AckKey, wire.Millis(e.by)}
		m := open[key]
		if m == nil || len(m.Positions) == wire.MaxAckPositions {
			m = &almanacv1.SubscribeExtend{Partition: key.Partition, ByMs: key.ms, Generation: key.Generation}
			open[key] = m
			if k.Stream.KeepsEvents() {
				m.AckId = k.Stream.NextAckID()
			}
			requests = append(requests,
				&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Extend{Extend: m}})
		}
		m.Positions, m.Attempts = append(m.Positions, id.Position()), append(m.Attempts, e.attempt)
		if k.Stream.KeepsEvents() {
			k.inFlight[m.AckId] = append(k.inFlight[m.AckId], e)
		} else {
			e.of.confirmedUntil = safeUntil(e.at, e.by)
		}
	}
	k.queued = nil
	return requests
}

// Settle handles a result from the stream, and reports whether it was that of extensions.
func (k *Keeper) Settle(result *almanacv1.AckResult) bool {
	list, ok := k.inFlight[result.GetAckId()]
	if ok {
		delete(k.inFlight, result.GetAckId())
		k.confirmExtensions(list, result)
	}
	return ok
}

// confirmExtensions handles the server's response to extensions.
func (k *Keeper) confirmExtensions(list []extension, result *almanacv1.AckResult) {
	outcomes := result.GetOutcomes()
	if len(outcomes) == 0 {
		time.AfterFunc(retryDelay, func() {
			k.Mu.Lock()
			defer k.Mu.Unlock()
			for _, e := range list {
				if l := e.of; l.running && len(l.holders) == 0 { // Hold has its own timer
					k.Repeat(l, time.Now(), 0)
				}
			}
		})
		return
	}
	for i, e := range list {
		k.confirmExtension(e, outcomes[min(i, len(outcomes)-1)])
	}
}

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
		l.ReachedAt = e.at
		if until := safeUntil(e.at, e.by); e.number > l.revoked && until.After(l.confirmedUntil) {
			l.confirmedUntil = until
		}
	case almanacv1.AckOutcome_ACK_OUTCOME_ALREADY:
		l.NotifyLost()
	default:
		k.Refused(l)
	}
}
