package client

import (
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// An answer is an ack or a nack. The subscription keeps each one until the cluster has confirmed
// it.

const (
	// maxAckPositions is the maximum number of positions in one ack.
	maxAckPositions = 5000
	// maxUnconfirmedNacks is the number of nacks from which the subscription asks for no further
	// events. Handlers can fail much faster than the cluster commits.
	maxUnconfirmedNacks = 2000
	// maxErrorBytes is how much of a nack's error text the cluster keeps.
	maxErrorBytes = 1024
)

// answer is the unconfirmed ack or nack of one event.
type answer struct {
	receipt
	nack   *NackOptions  // nil for an ack
	dueBy  time.Time     // shortly before the event's ack deadline; zero if that is unknown
	waited time.Duration // approximately
	late   bool          // it has waited so long that its range may be unreachable from this node
}

// holdsBackCredits reports whether an answer counts against maxUnconfirmedNacks. A late one does
// not, because an unavailable range must not stop the others.
func (a answer) holdsBackCredits() bool { return a.nack != nil && !a.late }

// newAnswer removes an event from the inbox, and returns its answer. The caller must hold s.mu.
func (s *Subscription) newAnswer(e *Event, nack *NackOptions) answer {
	a := answer{nack: nack, receipt: receipt{attempt: e.Attempt}}
	if d := s.inbox.ack(e); d != nil {
		a.receipt = d.orLater(a.receipt)
		a.dueBy = d.confirmedUntil
	}
	return a
}

// setAnswer adds or replaces an event's answer. The caller must hold s.mu.
func (s *Subscription) setAnswer(id eventID, a answer) {
	if s.unconfirmedNacks > 0 && s.unsettled[id].holdsBackCredits() {
		s.unconfirmedNacks--
	}
	if a.holdsBackCredits() {
		s.unconfirmedNacks++
	}
	s.unsettled[id] = a
}

// removeAnswer drops the answer a of an event. The caller must hold s.mu.
func (s *Subscription) removeAnswer(id eventID, a answer) {
	if a.holdsBackCredits() {
		s.unconfirmedNacks--
	}
	delete(s.unsettled, id)
	for _, notify := range s.onConfirmed[id] {
		notify()
	}
	delete(s.onConfirmed, id)
	if len(s.unsettled) == 0 {
		close(s.settled)
		s.settled = make(chan struct{})
	}
}

// repeatLateAnswers also sends through other nodes the answers that the stream has not confirmed in
// time, or within half of what was left of their deadlines. It is called once per ping interval.
// The caller must hold s.mu.
func (s *Subscription) repeatLateAnswers() {
	for id, a := range s.unsettled {
		if a.late {
			continue
		}
		a.waited += membertime.Ping
		a.late = a.waited > min(updateDelay(s.inbox.timeout), time.Until(a.dueBy))
		s.setAnswer(id, a)
		if a.late && a.deliveryID != "" {
			s.queueUpdate(id.partition, s.updateOf(id, a))
		}
	}
}

func (s *Subscription) updateOf(id eventID, a answer) *update {
	m := &almanacv1.DeliveryUpdate{Id: a.deliveryID}
	switch o := a.nack; {
	case o == nil:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_ACK
	case o.Snooze:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE
		m.DurationMs = wholeMillis(o.Delay)
	case o.GiveUp:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP
		m.Error = o.Error
	default:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK
		m.DurationMs, m.Error = wholeMillis(o.Delay), o.Error
	}
	return &update{
		message: m,
		wanted:  func() bool { return s.unsettled[id] == a },
		confirm: func(outcome almanacv1.AckOutcome) {
			// If the ack must be resent, the stream does that.
			one := ackBatch{id.ackKey, []Position{id.position}, []uint32{a.attempt}, a.nack}
			s.confirm(one, []almanacv1.AckOutcome{outcome})
			s.wakeSender()
		},
	}
}

// outgoingAcks returns the acks to send now. Each partition has at most one batch of acks in
// flight, so the batches grow when commits are slow. The caller must hold s.mu.
func (s *Subscription) outgoingAcks() (requests []*almanacv1.SubscribeRequest) {
	for key := range s.waiting {
		if s.ackPause || s.busy[key] > 0 {
			continue
		}
		batch := s.takeAcks(key)
		if len(batch.positions) == 0 {
			continue
		}
		s.lastAck++
		s.inFlight[s.lastAck] = batch
		s.busy[key]++
		ack := &almanacv1.Ack{
			AckId:      s.lastAck,
			Partition:  key.partition,
			Generation: key.generation,
			Positions:  protoPositions(batch.positions),
			Attempts:   protoAttempts(batch.attempts),
		}
		// Send each ack in its own message, because an ack can be large.
		requests = append(requests, &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Acks{
			Acks: &almanacv1.SubscribeAcks{Acks: []*almanacv1.Ack{ack}},
		}})
	}
	return requests
}

// takeAcks removes the next batch from the acks that wait. It skips those that another node has
// confirmed meanwhile. The caller must hold s.mu.
func (s *Subscription) takeAcks(key ackKey) ackBatch {
	rest := s.waiting[key]
	batch := ackBatch{ackKey: key, positions: rest[:0], attempts: make([]uint32, 0, min(len(rest), maxAckPositions))}
	for ; len(rest) > 0 && len(batch.positions) < maxAckPositions; rest = rest[1:] {
		if a, ok := s.unsettled[eventID{key, rest[0]}]; ok && a.nack == nil {
			batch.positions = append(batch.positions, rest[0])
			batch.attempts = append(batch.attempts, a.attempt)
		}
	}
	batch.positions = slices.Clip(batch.positions)
	s.waiting[key] = rest
	if len(rest) == 0 {
		delete(s.waiting, key)
	}
	return batch
}

// settle handles the server's response to an ack or a nack. After a transient failure, it arranges
// for a resend with backoff. It returns only permanent errors. The caller must hold s.mu.
func (s *Subscription) settle(result *almanacv1.AckResult) *Error {
	if list, ok := s.extending[result.GetAckId()]; ok {
		delete(s.extending, result.GetAckId())
		s.confirmExtensions(list, result)
		s.signal()
	}
	batch, ok := s.inFlight[result.GetAckId()]
	if !ok {
		return nil
	}
	delete(s.inFlight, result.GetAckId())
	if batch.nack == nil {
		s.busy[batch.ackKey]--
	}
	defer s.wakeSender()

	outcomes := result.GetOutcomes()
	switch {
	case result.GetError() != nil:
		s.sendAgain(batch, batch.positions)
		if e := fromProto(result.GetError()); !transient(e) {
			return e
		}
		s.holdAcks()
		return nil
	case len(outcomes) != 1 && len(outcomes) != len(batch.positions):
		return &Error{Reason: ReasonInternal, Message: "the server returned the wrong number of outcomes for an ack"}
	}
	again := s.confirm(batch, outcomes)
	if len(again) == 0 {
		s.pauses = 0
		return nil
	}
	s.sendAgain(batch, again)
	s.holdAcks()
	return nil
}

// confirm processes the server's response to a batch of acks, and returns the events whose acks
// must be resent. The caller must hold s.mu. An ack must be resent in two cases:
//   - The server had no room to record the ack, because the group's ack window was full.
//   - The group delivers events in order, and has redelivered the event since the ack was sent.
func (s *Subscription) confirm(batch ackBatch, outcomes []almanacv1.AckOutcome) (again []Position) {
	// The new batch `done` overwrites the array behind batch.positions. This is safe, because the
	// positions to resend are copied to a separate slice.
	done := ackBatch{ackKey: batch.ackKey, positions: batch.positions[:0]}
	for i, p := range batch.positions {
		id := eventID{batch.ackKey, p}
		current, unconfirmed := s.unsettled[id]
		stillAck := unconfirmed && batch.nack == nil && current.nack == nil
		sameNack := batch.nack != nil && current.nack != nil && current.attempt == batch.attempts[i]
		switch outcomes[min(i, len(outcomes)-1)] {
		case almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL:
			if batch.nack == nil {
				again = append(again, p)
				continue
			} // a nack need not be resent, because the event is redelivered anyway
		case almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED:
			if stillAck && current.attempt > batch.attempts[i] {
				again = append(again, p)
				continue
			} // in all other cases, the server will redeliver the event
		case almanacv1.AckOutcome_ACK_OUTCOME_RETRYING: // the event will be redelivered
		default:
			if batch.nack == nil {
				done.positions = append(done.positions, p)
			}
		}
		if stillAck || sameNack {
			s.removeAnswer(id, current)
		}
	}
	if len(done.positions) > 0 {
		s.inbox.settled.add(done)
	}
	return again
}

// sendAgain queues the acks or nacks of the given events for resending. The caller must hold s.mu.
func (s *Subscription) sendAgain(batch ackBatch, positions []Position) {
	if batch.nack != nil {
		for i, p := range positions { // Another node may have confirmed some.
			id := eventID{batch.ackKey, p}
			if a := s.unsettled[id]; a.nack != nil && a.attempt == batch.attempts[i] {
				s.addNack(id, a.attempt, a.nack)
			}
		}
		return
	}
	s.waiting[batch.ackKey] = append(positions, s.waiting[batch.ackKey]...)
}

// holdAcks stops sending acks until the next backoff delay has passed. The caller must hold s.mu.
func (s *Subscription) holdAcks() {
	if s.ackPause {
		return
	}
	s.ackPause = true
	time.AfterFunc(s.c.opts.pause(s.pauses), func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.ackPause = false
		s.wakeSender()
	})
	s.pauses++
}
