package client

import (
	"context"
	"errors"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// ErrEventLost is the cause of a context from [Subscription.Hold] or [Events.Work] that has ended
// because the application should stop processing its event. Either the event was cancelled, or
// another member of the group may have received it.
var ErrEventLost = errors.New("the event was cancelled, or this member has lost it")

// maxHoldInterval limits the time between two extensions by Hold, and so the time until the
// application learns that it has lost an event.
const maxHoldInterval = 10 * time.Second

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
		if d := s.inbox.held[e.id()]; d != nil && !d.takenAt.IsZero() {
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
	takenAt := now.Add(by - s.inbox.timeout)
	if takenAt.Before(d.takenAt) {
		d.shorten(safeUntil(now, by))
	}
	d.takenAt, d.extendedBy = takenAt, by
	if !d.unreachable(now) { // The application may be waiting for that range.
		s.noteProgress(now)
		s.heartbeat.extended = true
	}
	s.sendExtension(d, now, by)
}

// renew is the extension that the client makes on its own. It never shortens a deadline, on which
// holdTimer relies, even if the group's has been lowered. The caller must hold s.mu.
func (s *Subscription) renew(d *delivery, now time.Time) {
	s.extend(d, now, max(s.inbox.timeout, s.timeLeft(d, now)))
}

// timeLeft returns the time until the deadline that was last requested. The caller must hold s.mu.
func (s *Subscription) timeLeft(d *delivery, now time.Time) time.Duration {
	return d.takenAt.Add(s.inbox.timeout).Sub(now)
}

// unreachable reports whether the range of a delivery has ignored its extensions for longer than a
// failover takes.
func (d *delivery) unreachable(now time.Time) bool {
	return !d.unansweredSince.IsZero() && now.Sub(d.unansweredSince) > membertime.Session
}

// shorten prepares for an extension that moves the deadline to an earlier time. That extension can
// take effect without a confirmation, so the earlier ones no longer promise anything.
func (d *delivery) shorten(until time.Time) {
	d.revoked = d.extensions
	if until.Before(d.confirmedUntil) {
		d.confirmedUntil = until
	}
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
			Id: d.deliveryID, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND, DurationMs: wholeMillis(by),
			Sequence: e.number,
		},
		wanted:  func() bool { return s.inbox.held[d.event.id()] == d && e.latest() },
		confirm: func(outcome almanacv1.AckOutcome) { s.confirmExtension(e, outcome) },
	})
}

// safeUntil returns when to signal a handler whose deadline is at+allowed. That leaves it a moment
// to stop before another member starts.
func safeUntil(at time.Time, allowed time.Duration) time.Time {
	return at.Add(allowed - min(allowed/10, time.Second))
}

// AckDeadline returns how long the application has to ack an event after receiving it from
// [Subscription.Next]. The group's policy sets this duration.
func (s *Subscription) AckDeadline() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inbox.timeout
}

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
// not start without that. The context `job` ends if the event is lost.
func (s *Subscription) confirmStart(job context.Context, e *Event) {
	s.mu.Lock()
	s.inbox.pruneSuspects()
	// The report of a start normally lags. A crash before it counts against the oldest event of the
	// stream, so an event that crashes at once would never become a suspect itself.
	besideSuspect := len(s.inbox.suspects) > 0 && s.keepsEvents
	mayBeLost := s.lagging()
	d := s.inbox.held[e.id()]
	if d == nil || (!besideSuspect && !mayBeLost) {
		s.mu.Unlock()
		return
	}
	waiting, confirm := context.WithCancel(job)
	defer confirm()
	if !mayBeLost {
		timeout := time.AfterFunc(confirmationTimeout, confirm)
		defer timeout.Stop()
	}
	d.onExtension = confirm
	s.renew(d, time.Now())
	s.mu.Unlock()
	<-waiting.Done()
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
		d := s.inbox.held[e.id()]
		if d == nil || &d.event != e || s.endedErr() != nil {
			h.notify()
			continue
		}
		if d.holders, held = append(d.holders, h), append(held, d); len(d.holders) == 1 {
			d.holdTimer = time.AfterFunc(s.firstHoldDelay(d, now), func() { s.keepHolding(d) })
		}
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, d := range held {
			if d.holders = slices.DeleteFunc(d.holders, func(o *holder) bool { return o == h }); len(d.holders) == 0 {
				d.holdTimer.Stop()
			}
		}
	}
}

func (d *delivery) notifyLost() {
	for _, h := range d.holders {
		h.notify()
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
	return min(d.takenAt.Add(s.inbox.timeout/3).Sub(now), maxHoldInterval)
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
	if len(d.holders) == 0 || d.settled {
		return
	}
	now := time.Now()
	gone := s.inbox.held[d.event.id()] != d || s.endedErr() != nil
	if gone || !now.Before(d.confirmedUntil) {
		d.notifyLost()
	}
	if gone {
		return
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

// repeatExtension resends the last extension of a delivery, if more than `least` is left of it. The
// caller must hold s.mu.
func (s *Subscription) repeatExtension(d *delivery, now time.Time, least time.Duration) {
	if d == nil || d.extendedBy == 0 && len(d.holders) == 0 {
		return
	}
	if left := s.timeLeft(d, now); left > least {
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
		k := kind{id.ackKey, wholeMillis(e.by)}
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
				if d := e.of; s.inbox.held[d.event.id()] == d && len(d.holders) == 0 { // Hold has its own timer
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
	if s.inbox.held[d.event.id()] != d || d.attempt != e.attempt {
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
		s.inbox.forget(d) // A redelivery is no longer a duplicate.
		d.notifyLost()
	}
}
