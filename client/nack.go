package client

import (
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// NackOptions say what is to become of events that the application could not handle.
type NackOptions struct {
	Delay  time.Duration // pause before the next delivery; 0: as the group's policy says
	GiveUp bool          // nobody can handle the events: they go to the dead letters at once
	Error  string        // why, for people who look at the dead letters; the cluster keeps the first 1,024 bytes
}

// Nack tells the group that the application could not handle the events. The group gets them again
// after a pause, or they go to its dead letters if they have failed too often. Nack does not wait
// for that: Flush and Close do.
func (s *Subscription) Nack(o NackOptions, events ...*Event) error {
	if o.Delay < 0 {
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the delay of a nack is negative",
			Remedy:  "leave it out, or wait for some time",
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

// addNack adds an event to a nack with the same options. s.mu is held.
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

// outgoingNacks returns the nacks to send now. s.mu is held.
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

// protoAttempts returns attempts as a message names them: a single one if all are the same.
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

// Extend gives the application more time to ack events: they must be acked within this time from
// now, at most a day.
func (s *Subscription) Extend(by time.Duration, events ...*Event) error {
	if by <= 0 {
		return &Error{
			Reason: ReasonInvalid, Message: "the time to ack events is not above 0", Remedy: "name a time from now on",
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
		if d := s.inbox.held[id]; d != nil && !d.takenAt.IsZero() { // a copy that waits has no deadline yet
			d.takenAt, d.extendedBy = now.Add(by-s.inbox.timeout), by
			s.extended = append(s.extended, extension{id, by})
		}
	}
	s.wakeSender()
	return nil
}

// AckDeadline returns the time that the group allows for an ack after the application takes an
// event.
func (s *Subscription) AckDeadline() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inbox.timeout
}

// repeatExtension sends the extended deadline of an event again when a copy of it has arrived, for
// example after a reconnect. The server gives the copy the group's own deadline. s.mu is held.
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

// extension is a new deadline that the server does not know yet.
type extension struct {
	eventID
	by time.Duration
}

// outgoingExtensions returns the new deadlines to send now. s.mu is held.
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

// AckUpTo acks an event, and all events of its partition that the application has taken before it
// from this subscription and has neither acked nor nacked.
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
