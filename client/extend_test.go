package client

import (
	"context"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestHoldSignalsBeforeAShortenedDeadline(t *testing.T) {
	const short = 3 * time.Second
	f := &slowEvents{level6: true}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		f.frozen.Store(true)
		ctx, stop := s.Hold(within(t, short), e)
		defer stop()
		for _, by := range []time.Duration{time.Hour, short} {
			if err := s.Extend(by, e); err != nil {
				t.Fatal(err)
			}
		}
		s.mu.Lock()
		overtaken := extension{of: s.inbox.held[e.id()], by: time.Hour, attempt: 1, at: time.Now(), number: 1}
		s.confirmExtension(overtaken, almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED)
		s.mu.Unlock()
		if <-ctx.Done(); context.Cause(ctx) != ErrEventLost {
			t.Error("the handler has outlived a deadline that the cluster may have set")
		}
	})
}

func TestStreamSendsTheLatestExtensionOfAnEvent(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, by := range []time.Duration{time.Hour, time.Second, time.Hour} {
			s.extend(s.inbox.held[e.id()], time.Now(), by)
		}
		var sent []int64
		for _, request := range s.outgoingExtensions() {
			sent = append(sent, request.GetExtend().GetByMs())
		}
		if !slices.Equal(sent, []int64{time.Hour.Milliseconds()}) {
			t.Errorf("the stream extends the deadline by %v ms", sent)
		}
	})
}
