package client

import (
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// answer removes an event from the inbox, and queues its nack, or its ack if `nack` is nil. The
// caller must hold s.mu.
func (s *Subscription) answer(e *Event, nack *NackOptions) {
	a := &answer{eventID: e.id(), receipt: receipt{attempt: e.Attempt}, nack: nack}
	if d := s.inbox.ack(e); d != nil {
		a.receipt = d.orLater(a.receipt)
		a.dueBy = d.confirmedUntil
	}
	if earlier := s.answers.unconfirmed[a.eventID]; earlier == nil || earlier.nack != nil {
		s.answers.add(a)
	}
	s.wakeSender()
}

// repeatLateAnswers also sends through other nodes the answers that the stream has not confirmed in
// time, or within half of what was left of their deadlines. It is called once per ping interval.
// The caller must hold s.mu.
func (s *Subscription) repeatLateAnswers() {
	for _, a := range s.answers.unconfirmed {
		a.waited += membertime.Ping
		if a.state == answerLate || a.waited <= min(updateDelay(s.inbox.timeout), time.Until(a.dueBy)) {
			continue
		}
		s.answers.advance(a, answerLate)
		if a.deliveryID != "" {
			s.queueUpdate(a.partition, s.updateOf(a))
		}
	}
}

func (s *Subscription) updateOf(a *answer) *update {
	m := &almanacv1.DeliveryUpdate{Id: a.deliveryID}
	switch o := a.nack; {
	case o == nil:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_ACK
	case o.Snooze:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE
		m.DurationMs = wire.Millis(o.Delay)
	case o.GiveUp:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP
		m.Error = o.Error
	default:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK
		m.DurationMs, m.Error = wire.Millis(o.Delay), o.Error
	}
	return &update{
		message: m,
		wanted:  func() bool { return !a.ended() },
		confirm: func(outcome almanacv1.AckOutcome) {
			// If the ack must be resent, the stream does that.
			s.confirm([]*answer{a}, []almanacv1.AckOutcome{outcome})
			s.wakeSender()
		},
	}
}

// outgoingAnswers returns the acks and nacks to send now. Each batch has its own message, because
// it can be large. The caller must hold s.mu.
func (s *Subscription) outgoingAnswers() (requests []*almanacv1.SubscribeRequest) {
	if s.ackPause {
		return nil
	}
	for _, batch := range append(s.answers.takeAcks(), s.answers.takeNacks()...) {
		s.lastAck++
		s.answers.inFlight[s.lastAck] = batch
		requests = append(requests, answerRequest(s.lastAck, batch))
	}
	return requests
}

func answerRequest(ackID uint64, batch []*answer) *almanacv1.SubscribeRequest {
	positions := make([]*almanacv1.Position, len(batch))
	attempts := make([]uint32, len(batch))
	for i, a := range batch {
		positions[i] = a.position.proto()
		attempts[i] = a.attempt
	}
	if slices.Min(attempts) == slices.Max(attempts) { // A single number applies to all positions.
		attempts = attempts[:1]
	}
	first := batch[0]
	if first.nack == nil {
		ack := &almanacv1.Ack{
			AckId:      ackID,
			Partition:  first.partition,
			Generation: first.generation,
			Positions:  positions,
			Attempts:   attempts,
		}
		return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Acks{
			Acks: &almanacv1.SubscribeAcks{Acks: []*almanacv1.Ack{ack}},
		}}
	}
	nack := &almanacv1.Nack{
		AckId:      ackID,
		Partition:  first.partition,
		Generation: first.generation,
		Positions:  positions,
		Attempts:   attempts,
		DelayMs:    wire.Millis(first.nack.Delay),
		GiveUp:     first.nack.GiveUp,
		Error:      first.nack.Error,
		Snooze:     first.nack.Snooze,
	}
	return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Nacks{
		Nacks: &almanacv1.SubscribeNacks{Nacks: []*almanacv1.Nack{nack}},
	}}
}

// settle handles the server's response to an ack or a nack. After a transient failure, it arranges
// for a resend with backoff. It returns only permanent errors. The caller must hold s.mu.
func (s *Subscription) settle(result *almanacv1.AckResult) *Error {
	if list, ok := s.extending[result.GetAckId()]; ok {
		delete(s.extending, result.GetAckId())
		s.confirmExtensions(list, result)
		s.signal()
	}
	batch, ok := s.answers.inFlight[result.GetAckId()]
	if !ok {
		return nil
	}
	switch outcomes := result.GetOutcomes(); {
	case result.GetError() != nil:
		if e := rpcerr.FromProto(result.GetError()); !retry.Transient(e) {
			return e
		}
	case len(outcomes) != 1 && len(outcomes) != len(batch):
		return &Error{Reason: ReasonInternal, Message: "the server returned the wrong number of outcomes for an ack"}
	default:
		s.confirm(batch, outcomes)
	}
	if requeued := s.answers.endFlight(result.GetAckId(), result.GetError() != nil); requeued {
		s.holdAcks()
	} else {
		s.pauses = 0
	}
	s.wakeSender()
	return nil
}

// confirm handles the outcomes of a batch of answers. The caller must hold s.mu.
func (s *Subscription) confirm(batch []*answer, outcomes []almanacv1.AckOutcome) {
	acked := ackBatch{ackKey: batch[0].ackKey, positions: make([]Position, 0, len(batch))}
	for i, a := range batch {
		switch outcome := outcomes[min(i, len(outcomes)-1)]; {
		case a.nack != nil,
			outcome == almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED,
			outcome == almanacv1.AckOutcome_ACK_OUTCOME_RETRYING:
			// A later delivery of the event is no duplicate.
		case outcome == almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL:
			continue // The group had no room to record the ack, so it must be resent.
		default:
			acked.positions = append(acked.positions, a.position)
		}
		s.answers.confirm(a)
	}
	if len(acked.positions) > 0 {
		s.inbox.settled.add(acked)
	}
}

// holdAcks stops sending acks until the next backoff delay has passed. The caller must hold s.mu.
func (s *Subscription) holdAcks() {
	if s.ackPause {
		return
	}
	s.ackPause = true
	time.AfterFunc(s.c.pool.Options.Pause(s.pauses), func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.ackPause = false
		s.wakeSender()
	})
	s.pauses++
}
