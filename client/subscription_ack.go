package client

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/acks"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// maxNackDelay is the cluster's limit. A nack with a longer delay would end its subscription.
const maxNackDelay = 365 * 24 * time.Hour

// maxErrorBytes is how much of a nack's error text the cluster keeps.
const maxErrorBytes = 1024

// truncate shortens a text without splitting a character.
func truncate(text string, maxBytes int) string {
	return strings.ToValidUTF8(text[:min(len(text), maxBytes)], "")
}

// Ack acknowledges that the application has processed the events. It is asynchronous:
// [Subscription.Flush] and [Subscription.Close] wait until the acks are committed. The client
// resends acks that are lost. A late ack also ends a later delivery of its event to this
// subscription, and the contexts of [Subscription.Hold] for that.
func (s *Subscription) Ack(events ...*Event) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.session.Err(); err != nil {
		return err
	}
	for _, e := range events {
		s.answer(e, nil)
	}
	return nil
}

// AckUpTo is a cumulative ack. It acks e and every event of the same partition that this
// subscription returned before e. It skips events that are already acked or nacked.
func (s *Subscription) AckUpTo(e *Event) error {
	events := []*Event{e}
	s.mu.Lock()
	for id, d := range s.inbox.held {
		if id.AckKey == e.id().AckKey && d.state == deliveryTaken && d.event.taken < e.taken {
			events = append(events, &d.event)
		}
	}
	s.mu.Unlock()
	return s.Ack(events...)
}

// NackOptions control how nacked events are retried.
type NackOptions struct {
	Delay  time.Duration // delay before the next delivery; 0 means the backoff of the group's policy
	GiveUp bool          // the failure is permanent: dead-letter the events immediately
	Error  string        // shown with the dead letter; the cluster keeps the first 1,024 bytes
	// Snooze redelivers the events after Delay, and counts neither a failure nor a delivery.
	Snooze bool

	exhausted bool // with GiveUp: the handler has not given up, but gets no further attempt
}

// Nack reports that the application could not process the events. They are redelivered to the group
// after a delay, or move to its dead-letter queue if they have failed too often. Nack is
// asynchronous: [Subscription.Flush] and [Subscription.Close] wait until it is committed. It
// ignores an event of which a later delivery has already arrived.
func (s *Subscription) Nack(o NackOptions, events ...*Event) error {
	if o.Delay < 0 {
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the delay of a nack must not be negative",
			Remedy:  "use a positive delay, or 0 for the backoff of the group's policy",
		}
	}
	if o.Delay > maxNackDelay {
		return rpcerr.Invalid("the delay of a nack must be at most 365 days")
	}
	if o.GiveUp && o.Snooze {
		return &Error{Reason: ReasonInvalid, Message: "a nack must not both give up and snooze"}
	}
	if e := rpcerr.CheckText(&almanacv1.Nack{Error: o.Error}); e != nil {
		return e
	}
	o.Error = truncate(o.Error, maxErrorBytes)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.session.Err(); err != nil {
		return err
	}
	n := &acks.Nack{
		DelayMS: wire.Millis(o.Delay), GiveUp: o.GiveUp, Exhausted: o.exhausted, Snooze: o.Snooze, Error: o.Error,
	}
	for _, e := range events {
		s.nack(e, n)
	}
	return nil
}

// nack queues the nack of one event. The caller must hold s.mu.
func (s *Subscription) nack(e *Event, n *acks.Nack) {
	d := s.inbox.held[e.id()]
	superseded := d != nil && d.supersedes(e)
	if !superseded && !s.acks.Covers(e.id(), e.Attempt) {
		s.answer(e, n)
	}
}

// giveBack returns an event to its group without a failure. The caller must hold s.mu.
func (s *Subscription) giveBack(e *Event) { s.nack(e, &acks.Nack{Snooze: true}) }

// answer removes an event from the inbox, and queues its nack, or its ack if `nack` is nil. The
// caller must hold s.mu.
func (s *Subscription) answer(e *Event, nack *acks.Nack) {
	a := &acks.Answer{EventID: e.id(), Receipt: wire.Receipt{Attempt: e.Attempt}, Nack: nack}
	if d := s.inbox.ack(e); d != nil {
		a.Receipt = d.OrLater(a.Receipt)
		a.DueBy = d.ConfirmedUntil()
	}
	s.acks.Add(a)
}

// Flush waits until all acks so far are committed.
func (s *Subscription) Flush(ctx context.Context) error {
	s.mu.Lock()
	pending := s.acks.Unconfirmed()
	s.mu.Unlock()
	for _, a := range pending {
		if err := s.flushOne(ctx, a.EventID); err != nil {
			return err
		}
	}
	return nil
}

// flushOne waits until the cluster has confirmed the ack or nack of one event.
func (s *Subscription) flushOne(ctx context.Context, id wire.EventID) *Error {
	s.mu.Lock()
	confirmed, err := s.acks.Confirmation(id), s.session.Failure()
	s.mu.Unlock()
	if confirmed == nil {
		return nil
	}
	if err != nil {
		return err
	}
	select {
	case <-confirmed:
	case <-s.done:
		return s.unconfirmed()
	case <-ctx.Done():
		if e := s.unconfirmed(); e != nil {
			return rpcerr.UnknownOutcome(e, rpcerr.Interrupted(ctx.Err(), e))
		}
	}
	return nil
}

// unconfirmed returns an error if the server has not confirmed all acks.
func (s *Subscription) unconfirmed() *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.acks.Len() == 0 {
		return nil
	}
	e := &Error{
		Reason:  ReasonUnknownOutcome,
		Message: fmt.Sprintf("%d acks were not confirmed", s.acks.Len()),
		Remedy:  "expect the cluster to redeliver any event whose ack was not committed",
	}
	// Close itself cancels the stream, which explains nothing.
	if cause := s.session.Failure(); cause != nil && !errors.Is(cause, context.Canceled) {
		e.Reason = cause.Reason
		e.Message += ": " + cause.Message
		return rpcerr.Wrap(cause, e)
	}
	return e
}

// toAck adds an ack for each event to the request r, in the order of the events.
func (s *Subscription) toAck(r *almanacv1.TxnAck, events []*Event) *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.session.Closing() {
		return rpcerr.Closed("the subscription")
	}
	r.GroupId = s.session.GroupID()
	var last *almanacv1.Ack
	for i, e := range events {
		if e.Topic != s.options.Topic || e.group != s.options.Group ||
			(e.groupID != 0 && e.groupID != s.session.GroupID()) {
			return &Error{
				Reason: ReasonInvalid,
				Message: fmt.Sprintf("event %d does not belong to the subscription of group %s to topic %s",
					i, s.options.Group, s.options.Topic),
				Remedy: "ack events with the subscription that returned them",
			}
		}
		if last == nil || last.Partition != e.Partition || last.Generation != e.generation {
			last = &almanacv1.Ack{Partition: e.Partition, Generation: e.generation}
			r.Acks = append(r.Acks, last)
		}
		attempt := e.Attempt
		if d := s.inbox.held[e.id()]; d != nil {
			attempt = max(attempt, d.Attempt)
		}
		last.Positions, last.Attempts = append(last.Positions, e.Position.proto()), append(last.Attempts, attempt)
	}
	return nil
}

// release removes events from the subscription's inbox without sending an ack. Pass true for
// `settled` if a transaction has already acked the events. The inbox then also drops any duplicates
// of these events that arrive later.
func (s *Subscription) release(settled bool, events ...*Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	acked := map[wire.AckKey][]wire.EventID{}
	for _, e := range events {
		s.inbox.ack(e)
		if settled {
			acked[e.id().AckKey] = append(acked[e.id().AckKey], e.id())
		}
	}
	for _, batch := range acked {
		s.inbox.settled.add(batch)
	}
	s.prefetch.signal()
}
