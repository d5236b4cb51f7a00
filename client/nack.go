package client

import (
	"slices"
	"strings"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// maxNackDelay is the cluster's limit. A nack with a longer delay ends its subscription.
const maxNackDelay = 365 * 24 * time.Hour

// NackOptions control how nacked events are retried.
type NackOptions struct {
	Delay  time.Duration // delay before the next delivery; 0 means the backoff of the group's policy
	GiveUp bool          // the failure is permanent: dead-letter the events immediately
	Error  string        // shown with the dead letter; the cluster keeps the first 1,024 bytes
	// Snooze redelivers the events after Delay, and counts neither a failure nor a delivery. Nack
	// rejects it while the cluster has an upgrade to finalize.
	Snooze bool
}

// Nack reports that the application could not process the events. They are redelivered to the group
// after a delay, or move to its dead-letter queue if they have failed too often. Nack is
// asynchronous: [Subscription.Flush] and [Subscription.Close] wait until it is committed. It
// ignores an event of which the application has already taken a later delivery.
func (s *Subscription) Nack(o NackOptions, events ...*Event) error {
	if o.Delay < 0 {
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the delay of a nack must not be negative",
			Remedy:  "use a positive delay, or 0 for the backoff of the group's policy",
		}
	}
	if o.GiveUp && o.Snooze {
		return &Error{Reason: ReasonInvalid, Message: "a nack must not both give up and snooze"}
	}
	if e := checkText(&almanacv1.Nack{Error: o.Error}); e != nil {
		return e
	}
	o.Error = strings.ToValidUTF8(o.Error[:min(len(o.Error), maxErrorBytes)], "")
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.endedErr(); err != nil {
		return err
	}
	if o.Snooze && !s.keepsEvents {
		return &Error{
			Reason:  ReasonUnimplemented,
			Message: "the cluster does not support snoozing until its upgrade is finalized",
			Remedy:  "upgrade all nodes, and then run `almanac cluster finalize`",
		}
	}
	for _, e := range events {
		s.nack(e, &o)
	}
	return nil
}

// nack queues the nack of one event. The caller must hold s.mu.
func (s *Subscription) nack(e *Event, o *NackOptions) {
	id := e.id()
	// The event may be back before the server has confirmed the nack of its previous delivery.
	if was, settled := s.unsettled[id]; settled && (was.nack == nil || was.attempt >= e.Attempt) {
		return
	}
	if d := s.inbox.held[id]; d != nil && d.supersedes(e) {
		return
	}
	a := s.newAnswer(e, o)
	s.setAnswer(id, a)
	s.addNack(id, a.attempt, o)
	s.wakeSender()
}

// addNack adds an event to a queued nack that has the same options. If there is none, it queues a
// new nack. The caller must hold s.mu.
func (s *Subscription) addNack(id eventID, attempt uint32, o *NackOptions) {
	i := slices.IndexFunc(s.nacks, func(b ackBatch) bool {
		return b.ackKey == id.ackKey && *b.nack == *o && len(b.positions) < maxAckPositions
	})
	if i < 0 {
		i = len(s.nacks)
		s.nacks = append(s.nacks, ackBatch{ackKey: id.ackKey, nack: o})
	}
	b := &s.nacks[i]
	b.positions, b.attempts = append(b.positions, id.position), append(b.attempts, attempt)
}

// outgoingNacks returns the nacks to send now. The caller must hold s.mu.
func (s *Subscription) outgoingNacks() (nacks []*almanacv1.SubscribeRequest) {
	if s.ackPause {
		return nil
	}
	for _, b := range s.nacks {
		s.lastAck++
		s.inFlight[s.lastAck] = b
		nack := &almanacv1.Nack{
			AckId:      s.lastAck,
			Partition:  b.partition,
			Generation: b.generation,
			Positions:  protoPositions(b.positions),
			Attempts:   protoAttempts(b.attempts),
			DelayMs:    wholeMillis(b.nack.Delay),
			GiveUp:     b.nack.GiveUp,
			Error:      b.nack.Error,
			Snooze:     b.nack.Snooze,
		}
		nacks = append(nacks, &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Nacks{
			Nacks: &almanacv1.SubscribeNacks{Nacks: []*almanacv1.Nack{nack}},
		}})
	}
	s.nacks = nil
	return nacks
}

// protoAttempts converts delivery attempt numbers to their wire form. If all numbers are equal, the
// wire form holds the number only once.
func protoAttempts(from []uint32) []uint32 {
	for _, n := range from {
		if n != from[0] {
			return from
		}
	}
	return from[:min(1, len(from))]
}

func protoPositions(from []Position) []*almanacv1.Position {
	to := make([]*almanacv1.Position, len(from))
	for i, p := range from {
		to[i] = p.proto()
	}
	return to
}

// AckUpTo is a cumulative ack. It acks e and every event of the same partition that this
// subscription returned before e. It skips events that are already acked or nacked.
func (s *Subscription) AckUpTo(e *Event) error {
	events := []*Event{e}
	s.mu.Lock()
	for id, d := range s.inbox.held {
		if id.ackKey == e.id().ackKey && d.state == deliveryTaken && d.event.taken < e.taken {
			events = append(events, &d.event)
		}
	}
	s.mu.Unlock()
	return s.Ack(events...)
}
