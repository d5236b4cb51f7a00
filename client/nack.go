package client

import (
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// NackOptions control how nacked events are retried.
type NackOptions struct {
	Delay  time.Duration // delay before the next delivery; 0 means the backoff of the group's policy
	GiveUp bool          // the failure is permanent: dead-letter the events immediately
	Error  string        // shown with the dead letter; the cluster keeps the first 1,024 bytes
}

// Nack reports that the application could not process the events. They are redelivered to the group
// after a delay, or move to its dead-letter queue if they have failed too often. Nack is
// asynchronous: [Subscription.Flush] and [Subscription.Close] wait until it is committed.
func (s *Subscription) Nack(o NackOptions, events ...*Event) error {
	if o.Delay < 0 {
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the delay of a nack must not be negative",
			Remedy:  "use a positive delay, or 0 for the backoff of the group's policy",
		}
	}
	if e := checkText(&almanacv1.Nack{Error: o.Error}); e != nil {
		return e
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.endedErr(); err != nil {
		return err
	}
	for _, e := range events {
		id := e.id()
		if _, settled := s.unsettled[id]; settled {
			continue
		}
		attempt := max(s.inbox.ack(id), e.Attempt)
		s.unsettled[id] = settling{attempt, true}
		s.addNack(id, attempt, &o)
	}
	s.wakeSender()
	return nil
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
	if s.ackPause && !s.closing {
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

// Extend moves the ack deadline of the events to the current time plus the given duration. The
// maximum duration is one day.
func (s *Subscription) Extend(by time.Duration, events ...*Event) error {
	if by <= 0 {
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the ack deadline extension must be positive",
			Remedy:  "pass a duration greater than 0",
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.endedErr(); err != nil {
		return err
	}
	now := time.Now()
	for _, e := range events {
		id := e.id()
		// An ack deadline can be extended only once it is running. It starts when the application
		// receives the event.
		if d := s.inbox.held[id]; d != nil && !d.takenAt.IsZero() {
			d.takenAt, d.extendedBy = now.Add(by-s.inbox.timeout), by
			s.extended = append(s.extended, extension{id, by})
		}
	}
	s.wakeSender()
	return nil
}

// AckDeadline returns how long the application has to ack an event after receiving it from
// [Subscription.Next]. The group's policy sets this duration.
func (s *Subscription) AckDeadline() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inbox.timeout
}

// repeatExtension resends an ack deadline extension when its event is redelivered, for example
// after a reconnect. Otherwise the server would use the group's default ack deadline for the new
// delivery. The caller must hold s.mu.
func (s *Subscription) repeatExtension(id eventID, now time.Time) {
	d := s.inbox.held[id]
	if d == nil || d.extendedBy == 0 {
		return
	}
	if left := d.takenAt.Add(s.inbox.timeout).Sub(now); left > s.inbox.timeout {
		s.extended = append(s.extended, extension{id, left})
		s.wakeSender()
	}
}

// extension is a new ack deadline that has not been sent to the server yet.
type extension struct {
	eventID
	by time.Duration
}

// outgoingExtensions returns the ack deadline extensions to send now. The caller must hold s.mu.
func (s *Subscription) outgoingExtensions() (requests []*almanacv1.SubscribeRequest) {
	var last *almanacv1.SubscribeExtend
	for _, e := range s.extended {
		if last == nil || last.Partition != e.partition || last.ByMs != wholeMillis(e.by) ||
			len(last.Positions) == maxAckPositions {
			last = &almanacv1.SubscribeExtend{Partition: e.partition, ByMs: wholeMillis(e.by)}
			requests = append(requests, &almanacv1.SubscribeRequest{
				Request: &almanacv1.SubscribeRequest_Extend{Extend: last},
			})
		}
		last.Positions = append(last.Positions, e.position.proto())
	}
	s.extended = nil
	return requests
}

// AckUpTo is a cumulative ack. It acks e and every event of the same partition that this
// subscription returned before e. It skips events that are already acked or nacked.
func (s *Subscription) AckUpTo(e *Event) error {
	events := []*Event{e}
	s.mu.Lock()
	for id, d := range s.inbox.held {
		if id.ackKey == e.id().ackKey && !d.takenAt.IsZero() && d.event.taken < e.taken {
			events = append(events, &d.event)
		}
	}
	s.mu.Unlock()
	return s.Ack(events...)
}
