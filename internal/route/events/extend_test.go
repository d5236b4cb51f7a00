package events_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The network repeats a short extension after a long one has been confirmed.
func TestDelayedExtensionDoesNotShortenTheDeadline(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		ports, stopServing := w.serveClients()
		defer stopServing()
		updates := make(chan func() error, 100)
		holder := new(link).connect(t, ports, 1, captureUpdates(t, updates))
		defer holder.Close()
		options := client.SubscribeOptions{Topic: "t", Group: "g", Prefetch: 1}
		sub, err := holder.Events.Subscribe(t.Context(), options)
		must(err)
		defer sub.Close(t.Context())
		w.at(1).publishAll(t, timeline.NewEvent{})
		e, err := sub.Next(t.Context())
		must(err)
		rival, err := w.at(2).events.Subscribe(t.Context(), "t", "g", events.NewGroup{}, subscription.Identity{})
		must(err)
		rival.Grant(1)

		must(sub.Extend(5*time.Second, e))
		repeatShort := <-updates
		must(sub.Extend(time.Hour, e))
		<-updates
		must(repeatShort())
		wantNoDelivery(t, rival)
		rival.Close()

		must(sub.Extend(time.Second, e))
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		if _, err := sub.Next(ctx); err != nil {
			t.Errorf("the latest extension has not shortened the deadline: %v", err)
		}
	})
}

// A client of 0.1.0 extends through its stream, and so has no sequence numbers of its own.
func TestExtensionOfAnEarlierStreamDoesNotShortenTheDeadline(t *testing.T) {
	inWorld(t, 7, 1, func(t *testing.T, w *world) {
		h := newHolding(t, w)
		for _, other := range h.holders[1:] {
			other.sub.Close()
		}
		h.holders = h.holders[:1]
		m := h.holders[0]
		extend := func(sub *subscription.Subscription, by time.Duration) {
			claims := m.claims()
			for i := range claims {
				claims[i].ExtendMS = by.Milliseconds()
			}
			_, err := sub.Extend(t.Context(), claims)
			h.must(err)
		}
		h.take()
		earlier := m.sub
		defer earlier.Close()
		extend(earlier, time.Minute)
		h.reconnect(h.other)
		defer m.sub.Close()
		extend(m.sub, time.Hour)
		holdingChanges["transfer"](h) // The new leader must read the order from the log.
		defer m.rival.Close()
		extend(earlier, time.Second)
		wantNoDelivery(t, m.rival)
	})
}

func TestExtensionsKeepTheirSequenceNumbers(t *testing.T) {
	inWorld(t, 7, 1, func(t *testing.T, w *world) {
		h := newHolding(t, w)
		for _, m := range h.holders {
			defer m.sub.Close()
		}
		m := h.holders[0]
		var sent wire.Extend
		h.lose(func(_, _ base.NodeID, message *wire.Message) bool {
			if message.Call != nil && message.Call.Method == wire.MethodExtend {
				must(sent.Decode(message.Call.Body))
			}
			return false
		})
		x := &wire.Extend{Topic: h.topic, Group: m.sub.Group().ID, Member: m.who.Member, Claims: m.claims()}
		x.Claims = x.Claims[:1]
		x.Claims[0].ExtendMS, x.Claims[0].Sequence = 60_000, 7
		_, err := h.at(h.other).events.Extend(t.Context(), x)
		h.must(err)
		if got := sent.Claims[0].Sequence; got != 7 {
			t.Errorf("the leader has received the number %d", got)
		}
	})
}

func wantNoDelivery(t *testing.T, rival *subscription.Subscription) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if got, _ := rival.Next(ctx); len(got) > 0 {
		t.Errorf("another member has received %d events", len(got))
	}
}

// captureUpdates sends a function for each completed call of UpdateDeliveries, which repeats it.
func captureUpdates(t *testing.T, calls chan<- func() error) grpc.DialOption {
	return grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, request, response any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		err := invoke(ctx, method, request, response, conn, options...)
		if method == almanacv1.Events_UpdateDeliveries_FullMethodName {
			calls <- func() error {
				return invoke(t.Context(), method, request, &almanacv1.UpdateDeliveriesResponse{}, conn)
			}
		}
		return err
	})
}
