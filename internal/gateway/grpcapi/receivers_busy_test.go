package grpcapi

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
)

// heldJobs is a timeline whose events are in flight to a subscription's group until `ended` is set.
type heldJobs struct {
	Timeline
	sub   *fakeSubscription
	ended atomic.Bool
}

func (h *heldJobs) Find(context.Context, string, *events.Ref) (*events.Found, error) {
	if h.ended.Load() {
		return &events.Found{}, nil
	}
	return &events.Found{Flights: []wire.Flight{{Group: h.sub.Group().ID}}}, nil
}

func TestReceiverOutlastsTheLastJobOfItsPolls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sub := newSubscription(4)
		s, _ := member(t, sub)
		jobs := &heldJobs{sub: sub}
		s.events.timeline = jobs
		sub.feed <- due(1, 0)
		if _, err := s.events.Receive(t.Context(), &almanacv1.ReceiveRequest{Topic: "orders", Group: "g"}); err != nil {
			t.Fatal(err)
		}
		select {
		case <-sub.closed:
			t.Fatal("the subscription has ended while its worker was busy")
		case <-time.After(time.Hour):
		}
		jobs.ended.Store(true)
		<-sub.closed
	})
}

func TestReceiverEndsSoonAfterItsClientHasLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sub := newSubscription(4)
		s, _ := member(t, sub)
		d := due(1, 0)
		d.DeadlineMS = time.Hour.Milliseconds()
		sub.feed <- d
		ctx, leave := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, leave)
		for ctx.Err() == nil {
			_, _ = s.events.Receive(ctx, &almanacv1.ReceiveRequest{Topic: "orders", Group: "g"})
		}
		left := time.Now()
		<-sub.closed
		if stayed := time.Since(left); stayed != receiverGrace {
			t.Errorf("the subscription has stayed for %v", stayed)
		}
	})
}
