package client

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/almanacdb/almanac/client/internal/retry"
)

// ErrEventLost is the cause of a context from [Subscription.Hold] or [Events.Work] that has ended
// because the application should stop processing its event. Either the event was cancelled, or
// another member of the group may have received it.
var ErrEventLost = errors.New("the event was cancelled, or this member has lost it")

// maxHoldInterval limits the time between two extensions by Hold, and so the time until the
// application learns that it has lost an event.
const maxHoldInterval = 10 * time.Second

// Hold keeps extending the ack deadline of an event until you call `stop`. It returns a copy of ctx
// that ends with the cause [ErrEventLost] if the cluster refuses an extension, or confirms none
// until shortly before the deadline. It also ends in that way when the subscription does.
func (s *Subscription) Hold(ctx context.Context, e *Event) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	release := s.hold([]*Event{e}, &holder{lost: func() { cancel(ErrEventLost) }})
	return ctx, func() {
		release()
		cancel(nil)
	}
}

// confirmStart extends the deadline of a held event, and waits for the outcome, if the event must
// not start without that. The context `job` ends if the event is lost, or must return.
func (s *Subscription) confirmStart(job context.Context, e *Event) {
	s.mu.Lock()
	s.inbox.pruneSuspects()
	// The report of a start normally lags. A crash before it counts against the oldest event of the
	// stream, so an event that crashes at once would never become a suspect itself.
	besideSuspect := len(s.inbox.suspects) > 0 && s.keepsEvents
	mayBeLost := s.lagging()
	d := s.inbox.deliveryOf(e)
	if d == nil || (!besideSuspect && !mayBeLost) {
		s.mu.Unlock()
		return
	}
	waiting, confirm := context.WithCancel(job)
	defer confirm()
	d.onExtension = confirm
	s.renew(d, time.Now())
	s.mu.Unlock()
	for retry.Sleep(waiting, confirmationTimeout, nil) == nil && mayBeLost {
		s.giveUpStart(d)
	}
}

// giveUpStart signals the holders of a delivery whose range does not respond, so that the events of
// other ranges get its slot. While the stream lags, the link may be the cause, and a redelivery
// would be no faster.
func (s *Subscription) giveUpStart(d *delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.lagging() {
		d.notifyLost()
	}
}

// holder is one reason to keep extending the deadlines of events.
type holder struct {
	lost        func() // called for each event that is lost, with Subscription.mu held; may be nil
	unreachable func() // called in the same way, and repeatedly, while an event's range does not respond
}

func (h *holder) notify() {
	if h.lost != nil {
		h.lost()
	}
}

// hold keeps extending the ack deadlines of the events until the returned function is called.
func (s *Subscription) hold(events []*Event, h *holder) (stop func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now, held := time.Now(), make([]*delivery, 0, len(events))
	for _, e := range events {
		d := s.inbox.deliveryOf(e)
		if d == nil || s.endedErr() != nil {
			h.notify()
			continue
		}
		held = append(held, d)
		d.holders = append(d.holders, h)
		if len(d.holders) == 1 {
			d.holdTimer = time.AfterFunc(s.firstHoldDelay(d, now), func() { s.keepHolding(d) })
		}
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, d := range held {
			d.holders = slices.DeleteFunc(d.holders, func(o *holder) bool { return o == h })
			if len(d.holders) == 0 {
				d.holdTimer.Stop()
			}
		}
	}
}

// notifyAllLost signals every holder, because the subscription ends. The caller must hold s.mu.
func (s *Subscription) notifyAllLost() {
	for _, d := range s.inbox.held {
		d.notifyLost()
	}
}

// holdDelay returns how long Hold waits before it extends a deadline, which it does when two thirds
// of the group's ack deadline are left. The caller must hold s.mu.
func (s *Subscription) holdDelay(d *delivery, now time.Time) time.Duration {
	return min(d.deadline.Sub(now)-s.inbox.timeout*2/3, maxHoldInterval)
}

// firstHoldDelay is like holdDelay, but it also ends when the holders must be signalled.
func (s *Subscription) firstHoldDelay(d *delivery, now time.Time) time.Duration {
	return min(s.holdDelay(d, now), d.confirmedUntil.Sub(now))
}

// keepHolding extends a deadline for Hold. It continues after a cancel, because the event blocks
// its ordering key only until its deadline.
func (s *Subscription) keepHolding(d *delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(d.holders) == 0 || d.state != deliveryTaken || s.endedErr() != nil {
		return
	}
	now := time.Now()
	if !now.Before(d.confirmedUntil) {
		d.notifyLost()
	}
	for _, h := range d.holders {
		if h.unreachable != nil && d.unreachable(now) {
			h.unreachable()
		}
	}
	s.renew(d, now)
	delay := s.holdDelay(d, now)
	if left := d.confirmedUntil.Sub(now); left > 0 {
		delay = min(delay, left)
	}
	d.holdTimer.Reset(delay)
}
