package client

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// closeTimeout is how long Close waits for the server to confirm that the unacked events have
// returned to the group.
const closeTimeout = 250 * time.Millisecond

// Close leaves the group. Unacked events return to the group without a failure. Close waits until
// every ack is committed, and fails if ctx ends first. If no node confirms the return of the
// unacked events within about 2 s, they wait for their ack deadlines.
func (s *Subscription) Close(ctx context.Context) error {
	s.mu.Lock()
	if !s.closing {
		s.closing = true
		s.closedAt = time.Now()
		close(s.closed)
		s.notifyAllLost()
	}
	s.wakeSender()
	s.mu.Unlock()
	// Ignore the result, because unconfirmed acks are reported below.
	_ = s.Flush(ctx)
	s.mu.Lock()
	connected := s.streamErr == nil
	s.mu.Unlock()
	if connected && ctx.Err() == nil {
		t := time.NewTimer(closeTimeout)
		select {
		case <-s.done:
		case <-t.C:
		case <-ctx.Done():
		}
		t.Stop()
	}
	s.releaseElsewhere(ctx)
	s.cancel()
	<-s.done
	if e := s.unconfirmed(); e != nil {
		if ctx.Err() != nil {
			return unknownOutcome(e, contextError(ctx.Err(), e))
		}
		return e
	}
	return nil
}

// releaseElsewhere gives the unacked events back through other nodes, unless the stream has ended.
// Its node may be frozen.
func (s *Subscription) releaseElsewhere(ctx context.Context) {
	if s.life.Err() != nil {
		return
	}
	ctx, finish := context.WithTimeout(ctx, membertime.NodeSilence)
	defer finish()
	s.mu.Lock()
	left := 0
	for id, d := range s.inbox.held {
		if d.deliveryID == "" {
			continue
		}
		left++
		s.queueUpdate(id.partition, &update{
			message: &almanacv1.DeliveryUpdate{
				Id: d.deliveryID, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_RELEASE,
			},
			wanted: func() bool { return true },
			confirm: func(almanacv1.AckOutcome) {
				if left--; left == 0 {
					finish()
				}
			},
		})
	}
	if left == 0 {
		finish()
	}
	s.mu.Unlock()
	select {
	case <-ctx.Done():
	case <-s.done:
	}
}

// releaseIfCloseWaits gives the unacked events back if Close is still waiting for an ack, whose
// range may be unavailable. Normally the end of the stream does that. The caller must hold s.mu.
func (s *Subscription) releaseIfCloseWaits() {
	if !s.closing || !s.keepsEvents || s.answers.empty() || time.Since(s.closedAt) < membertime.NodeSilence {
		return
	}
	s.returnQueued()
	for _, d := range s.inbox.held {
		s.nack(&d.event, &NackOptions{Snooze: true})
	}
}

// finished reports whether the caller has closed the subscription and the server has confirmed all
// acks.
func (s *Subscription) finished() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.closing && s.answers.empty()
}
