// Package acks keeps a subscription's answers, which are its acks and nacks, until the cluster has
// confirmed them. It batches them for the stream, and retries them in three cases: with backoff
// after a failure ([Sender.Settle]), on a new stream ([Sender.Restart]), and through other nodes if
// they are late ([Sender.RepeatLate]). It does no I/O itself.
package acks

import (
	"maps"
	"slices"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// Nack is the part of almanacv1.Nack that all events of a batch share.
type Nack struct {
	DelayMS        int64
	GiveUp, Snooze bool
	Exhausted      bool
	Error          string
}

// Env connects a Sender to its subscription. Its functions are called with Mu held.
type Env struct {
	Mu    *sync.Mutex               // the callers of the Sender must hold it
	Pause func(n int) time.Duration // the delay after the n-th failure in a row

	Wake      func() // makes the stream call Outgoing
	NextAckID func() uint64
	Update    func(partition uint32, u *updates.Update) // sends a late answer
	Acked     func([]wire.EventID)                      // receives committed acks with the same AckKey
}

// Sender holds the unconfirmed answers of a subscription.
type Sender struct {
	env     Env
	answers answerSet
	paused  bool // it backs off after a failure
	pauses  int  // number of consecutive times that it has backed off
}

// NewSender returns a Sender without answers.
func NewSender(env Env) *Sender { return &Sender{env: env, answers: newAnswerSet()} }

// Add queues an answer, unless its event has an unconfirmed ack.
func (s *Sender) Add(a *Answer) {
	if earlier := s.answers.unconfirmed[a.EventID]; earlier == nil || earlier.Nack != nil {
		s.answers.add(a)
	}
	s.env.Wake()
}

// Covers reports whether an unconfirmed answer applies to a delivery. An ack applies to all of its
// event's deliveries, but the event may be back before the cluster has confirmed a nack.
func (s *Sender) Covers(id wire.EventID, attempt uint32) bool {
	a := s.answers.unconfirmed[id]
	return a != nil && (a.Nack == nil || a.Attempt >= attempt)
}

// Absorb is like Covers, for a delivery that has just arrived. If that follows an unconfirmed ack,
// Absorb acks the new delivery instead, because an ordered group accepts no other.
func (s *Sender) Absorb(id wire.EventID, r wire.Receipt) bool {
	covered := s.Covers(id, r.Attempt)
	if covered && s.answers.unconfirmed[id].Attempt < r.Attempt {
		s.answers.add(&Answer{EventID: id, Receipt: r})
		s.env.Wake()
	}
	return covered
}

// Len returns the number of unconfirmed answers.
func (s *Sender) Len() int { return len(s.answers.unconfirmed) }

// Unconfirmed returns the answers that have no outcome yet.
func (s *Sender) Unconfirmed() []*Answer { return slices.Collect(maps.Values(s.answers.unconfirmed)) }

// Congested reports whether the subscription must ask for no further events.
func (s *Sender) Congested() bool { return s.answers.freshNacks >= MaxUnconfirmedNacks }

// Confirmation returns a channel that is closed when an event's answer is confirmed, or nil if the
// event has no unconfirmed answer.
func (s *Sender) Confirmation(id wire.EventID) <-chan struct{} {
	a := s.answers.unconfirmed[id]
	if a == nil {
		return nil
	}
	if a.confirmed == nil {
		a.confirmed = make(chan struct{})
	}
	return a.confirmed
}

// Restart queues the answers that were in flight on a stream that has ended.
func (s *Sender) Restart() {
	for ackID := range s.answers.inFlight {
		s.answers.endFlight(ackID, true)
	}
}

// RepeatLate also sends through other nodes the answers that the stream has not confirmed in
// time, or within half of what was left of their deadlines. It is called once per ping interval.
func (s *Sender) RepeatLate(ackDeadline time.Duration) {
	for _, a := range s.answers.unconfirmed {
		a.waited += membertime.Ping
		if a.state == answerLate || a.waited <= min(updates.Delay(ackDeadline), time.Until(a.DueBy)) {
			continue
		}
		s.answers.advance(a, answerLate)
		if a.DeliveryID != "" {
			s.env.Update(a.Partition, s.updateOf(a))
		}
	}
}

func (s *Sender) updateOf(a *Answer) *updates.Update {
	m := &almanacv1.DeliveryUpdate{Id: a.DeliveryID}
	switch o := a.Nack; {
	case o == nil:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_ACK
	case o.Snooze:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE
		m.DurationMs = o.DelayMS
	case o.GiveUp:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP
		m.Exhausted = o.Exhausted
		m.Error = o.Error
	default:
		m.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK
		m.DurationMs, m.Error = o.DelayMS, o.Error
	}
	return &updates.Update{
		Message: m,
		Wanted:  func() bool { return !a.ended() },
		Confirm: func(outcome almanacv1.AckOutcome) {
			// If the ack must be resent, the stream does that.
			s.confirm([]*Answer{a}, []almanacv1.AckOutcome{outcome})
			s.env.Wake()
		},
	}
}

// Outgoing returns the acks and nacks to send now. Each batch has its own message, because
// it can be large.
func (s *Sender) Outgoing() (requests []*almanacv1.SubscribeRequest) {
	if s.paused {
		return nil
	}
	for _, batch := range append(s.answers.takeAcks(), s.answers.takeNacks()...) {
		id := s.env.NextAckID()
		s.answers.inFlight[id] = batch
		requests = append(requests, answerRequest(id, batch))
	}
	return requests
}

func answerRequest(ackID uint64, batch []*Answer) *almanacv1.SubscribeRequest {
	positions := make([]*almanacv1.Position, len(batch))
	attempts := make([]uint32, len(batch))
	for i, a := range batch {
		positions[i] = a.Position()
		attempts[i] = a.Attempt
	}
	if slices.Min(attempts) == slices.Max(attempts) { // A single number applies to all positions.
		attempts = attempts[:1]
	}
	first := batch[0]
	if first.Nack == nil {
		ack := &almanacv1.Ack{
			AckId:      ackID,
			Partition:  first.Partition,
			Generation: first.Generation,
			Positions:  positions,
			Attempts:   attempts,
		}
		return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Acks{
			Acks: &almanacv1.SubscribeAcks{Acks: []*almanacv1.Ack{ack}},
		}}
	}
	nack := &almanacv1.Nack{
		AckId:      ackID,
		Partition:  first.Partition,
		Generation: first.Generation,
		Positions:  positions,
		Attempts:   attempts,
		DelayMs:    first.Nack.DelayMS,
		GiveUp:     first.Nack.GiveUp,
		Exhausted:  first.Nack.Exhausted,
		Error:      first.Nack.Error,
		Snooze:     first.Nack.Snooze,
	}
	return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Nacks{
		Nacks: &almanacv1.SubscribeNacks{Nacks: []*almanacv1.Nack{nack}},
	}}
}

// Settle handles the server's response to an ack or a nack. After a transient failure, it arranges
// for a resend with backoff. It returns only permanent errors.
func (s *Sender) Settle(result *almanacv1.AckResult) *rpcerr.Error {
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
		return &rpcerr.Error{
			Reason: rpcerr.ReasonInternal, Message: "the server returned the wrong number of outcomes for an ack",
		}
	default:
		s.confirm(batch, outcomes)
	}
	if requeued := s.answers.endFlight(result.GetAckId(), result.GetError() != nil); requeued {
		s.backOff()
	} else {
		s.pauses = 0
	}
	s.env.Wake()
	return nil
}

// confirm handles the outcomes of a batch of answers.
func (s *Sender) confirm(batch []*Answer, outcomes []almanacv1.AckOutcome) {
	acked := make([]wire.EventID, 0, len(batch))
	for i, a := range batch {
		switch outcome := outcomes[min(i, len(outcomes)-1)]; {
		case a.Nack != nil,
			outcome == almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED,
			outcome == almanacv1.AckOutcome_ACK_OUTCOME_RETRYING:
			// A later delivery of the event is no duplicate.
		case outcome == almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL:
			continue // The group had no room to record the ack, so it must be resent.
		default:
			acked = append(acked, a.EventID)
		}
		s.answers.confirm(a)
	}
	if len(acked) > 0 {
		s.env.Acked(acked)
	}
}

// backOff stops sending acks until the next backoff delay has passed.
func (s *Sender) backOff() {
	if s.paused {
		return
	}
	s.paused = true
	time.AfterFunc(s.env.Pause(s.pauses), func() {
		s.env.Mu.Lock()
		defer s.env.Mu.Unlock()
		s.paused = false
		s.env.Wake()
	})
	s.pauses++
}
