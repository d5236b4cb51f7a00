package client

import (
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Extend moves the ack deadline of the events to the current time plus the given duration. The
// maximum duration is one day. Extend is asynchronous; use [Subscription.Hold] to learn whether the
// member still has an event.
func (s *Subscription) Extend(by time.Duration, events ...*Event) error {
	if by <= 0 || by > 24*time.Hour {
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the ack deadline extension must be positive, and at most a day",
			Remedy:  "pass a duration between 1 ms and 24 h",
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.endedErr(); err != nil {
		return err
	}
	now := time.Now()
	for _, e := range events {
		// An ack deadline can be extended only once it is running. It starts when the application
		// receives the event.
		if d := s.inbox.held[e.id()]; d != nil && d.state == deliveryTaken && !d.supersedes(e) {
			s.extend(d, now, by)
			if len(d.holders) > 0 {
				d.holdTimer.Reset(s.firstHoldDelay(d, now))
			}
		}
	}
	return nil
}

// extend queues an extension. The caller must hold s.mu.
func (s *Subscription) extend(d *delivery, now time.Time, by time.Duration) {
	deadline := now.Add(by)
	if deadline.Before(d.deadline) {
		d.shorten(safeUntil(now, by))
	}
	d.deadline, d.allowed = deadline, by
	if !d.unreachable(now) { // The application may be waiting for that range.
		s.noteProgress(now)
		s.heartbeat.extended = true
	}
	s.sendExtension(d, now, by)
}

// renew is the extension that the client makes on its own. It never shortens a deadline, on which
// holdTimer relies, even if the group's has been lowered. The caller must hold s.mu.
func (s *Subscription) renew(d *delivery, now time.Time) {
	s.extend(d, now, max(s.inbox.timeout, d.deadline.Sub(now)))
}

// sendExtension asks the cluster for a new deadline. The caller must hold s.mu.
func (s *Subscription) sendExtension(d *delivery, now time.Time, by time.Duration) {
	d.extensions++
	if s.keepsEvents && d.unansweredSince.IsZero() {
		d.unansweredSince = now
	}
	e := extension{of: d, by: by, attempt: d.attempt, at: now, number: d.extensions}
	if d.deliveryID == "" { // Below feature level 6, only the stream can carry it.
		s.extended = append(s.extended, e)
		s.wakeSender()
		return
	}
	s.queueUpdate(d.event.Partition, &update{
		message: &almanacv1.DeliveryUpdate{
			Id: d.deliveryID, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND, DurationMs: wire.Millis(by),
			Sequence: e.number,
		},
		wanted:  func() bool { return d.state == deliveryTaken && e.latest() },
		confirm: func(outcome almanacv1.AckOutcome) { s.confirmExtension(e, outcome) },
	})
}

// AckDeadline returns how long the application has to ack an event after receiving it from
// [Subscription.Next]. The group's policy sets this duration.
func (s *Subscription) AckDeadline() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inbox.timeout
}

// repeatExtension resends the last extension of a delivery, if more than `least` is left of it. The
// caller must hold s.mu.
func (s *Subscription) repeatExtension(d *delivery, now time.Time, least time.Duration) {
	if d == nil || d.extensions == 0 && len(d.holders) == 0 {
		return
	}
	if left := d.deadline.Sub(now); left > least {
		s.sendExtension(d, now, left)
	}
}

// extension is a request for a new ack deadline.
type extension struct {
	of      *delivery
	by      time.Duration
	attempt uint32
	at      time.Time // the new deadline is no earlier than at+by
	number  uint64    // among the extensions of the delivery
}

func (e extension) latest() bool { return e.number == e.of.extensions }

// outgoingExtensions returns the ack deadline extensions to send now. The caller must hold s.mu.
func (s *Subscription) outgoingExtensions() (requests []*almanacv1.SubscribeRequest) {
	type kind struct {
		ackKey
		ms int64
	}
	open := map[kind]*almanacv1.SubscribeExtend{}
	for _, e := range s.extended {
		if !e.latest() { // The grouping could move it behind its successor.
			continue
		}
		id := e.of.event.id()
		k := kind{id.ackKey, wire.Millis(e.by)}
		m := open[k]
		if m == nil || len(m.Positions) == maxAckPositions {
			m = &almanacv1.SubscribeExtend{Partition: k.partition, ByMs: k.ms, Generation: k.generation}
			if open[k] = m; s.keepsEvents {
				s.lastAck++
				m.AckId = s.lastAck
			}
			requests = append(requests,
				&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Extend{Extend: m}})
		}
		m.Positions, m.Attempts = append(m.Positions, id.position.proto()), append(m.Attempts, e.attempt)
		if s.keepsEvents {
			s.extending[m.AckId] = append(s.extending[m.AckId], e)
		} else {
			e.of.confirmedUntil = safeUntil(e.at, e.by)
		}
	}
	s.extended = nil
	return requests
}

// confirmExtensions handles the server's response to extensions. The caller must hold s.mu.
func (s *Subscription) confirmExtensions(list []extension, result *almanacv1.AckResult) {
	outcomes := result.GetOutcomes()
	if len(outcomes) == 0 {
		time.AfterFunc(reportInterval, func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			for _, e := range list {
				if d := e.of; d.state == deliveryTaken && len(d.holders) == 0 { // Hold has its own timer
					s.repeatExtension(d, time.Now(), 0)
				}
			}
		})
		return
	}
	for i, e := range list {
		s.confirmExtension(e, outcomes[min(i, len(outcomes)-1)])
	}
}

// confirmExtension handles the outcome of one extension. The caller must hold s.mu.
func (s *Subscription) confirmExtension(e extension, outcome almanacv1.AckOutcome) {
	d := e.of
	d.unansweredSince = time.Time{}
	if d.onExtension != nil {
		defer d.onExtension()
	}
	if d.state != deliveryTaken || d.attempt != e.attempt {
		return // The event was settled, or delivered here again.
	}
	switch outcome {
	case almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED:
		d.reachedAt = e.at
		if until := safeUntil(e.at, e.by); e.number > d.revoked && until.After(d.confirmedUntil) {
			d.confirmedUntil = until
		}
	case almanacv1.AckOutcome_ACK_OUTCOME_ALREADY:
		d.notifyLost()
	default:
		s.inbox.remove(d, deliveryLost) // A redelivery is no longer a duplicate.
	}
}
