package client

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/almanacdb/almanac/client/internal/holds"
)

// ErrEventLost is the cause of a context from [Subscription.Hold] or [Events.Work] that has ended
// because the application should stop processing its event. Either the event was cancelled, or
// another member of the group may have received it.
var ErrEventLost = errors.New("the event was cancelled, or this member has lost it")

// Hold keeps extending the ack deadline of an event until you call `stop`. It returns a copy of ctx
// that ends with the cause [ErrEventLost] if the cluster refuses an extension, or confirms none
// until shortly before the deadline. It also ends in that way when the subscription does.
func (s *Subscription) Hold(ctx context.Context, e *Event) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	release := s.hold([]*Event{e}, &holds.Holder{Lost: func() { cancel(ErrEventLost) }})
	return ctx, func() {
		release()
		cancel(nil)
	}
}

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
	if err := s.session.Err(); err != nil {
		return err
	}
	now := time.Now()
	for _, e := range events {
		// An ack deadline can be extended only once it is running. It starts when the application
		// receives the event.
		if d := s.inbox.held[e.id()]; d != nil && d.state == deliveryTaken && !d.supersedes(e) {
			s.holds.Extend(&d.Lease, now, by)
		}
	}
	return nil
}

// AckDeadline returns how long the application has to ack an event after receiving it from
// [Subscription.Next]. The group's policy sets this duration.
func (s *Subscription) AckDeadline() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inbox.timeout
}

// hold keeps extending the ack deadlines of the events until the returned function is called.
func (s *Subscription) hold(events []*Event, h *holds.Holder) (stop func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now, held := time.Now(), make([]*delivery, 0, len(events))
	for _, e := range events {
		d := s.inbox.deliveryOf(e)
		if d == nil || s.session.Err() != nil {
			h.NotifyLost()
			continue
		}
		held = append(held, d)
		s.holds.Hold(&d.Lease, h, now)
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, d := range held {
			d.Release(h)
		}
	}
}

// confirmStart waits for an extension of a held event, if the event must not start without one.
func (s *Subscription) confirmStart(job context.Context, e *Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inbox.pruneSuspects()
	// The report of a start normally lags. A crash before it counts against the oldest event of the
	// stream, so an event that crashes at once would never become a suspect itself.
	besideSuspect := len(s.inbox.suspects) > 0
	if d := s.inbox.deliveryOf(e); d != nil {
		s.holds.ConfirmStart(job, &d.Lease, besideSuspect, confirmationTimeout)
	}
}

// stillHeld filters a list of events, and keeps those that the application must still ack or nack.
// It drops events that were already acked or nacked, and events that were redelivered after a
// missed ack deadline. It returns an error if the subscription has ended.
func (s *Subscription) stillHeld(events []*Event) ([]*Event, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(events), func(e *Event) bool {
		return s.inbox.deliveryOf(e) == nil
	}), s.session.Err()
}

// mayHaveLost reports whether another member may have received one of the events.
func (s *Subscription) mayHaveLost(events []*Event) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	return slices.ContainsFunc(events, func(e *Event) bool {
		d := s.inbox.deliveryOf(e)
		return d == nil || !now.Before(d.ConfirmedUntil())
	})
}
