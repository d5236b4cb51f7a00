package client

import (
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// An ordered group receives the next event of an ordering key only after it has settled the earlier
// ones.
func TestOrderedGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		must[Topic](t)(c.Events.CreateTopic(t.Context(), "t", TopicOptions{Partitions: 1}))
		var events []NewEvent
		for _, name := range []string{"a1", "a2", "b1", "b2"} {
			events = append(events, NewEvent{OrderingKey: []byte(name[:1]), Payload: []byte(name)})
		}
		must[[]Published](t)(c.Events.Publish(t.Context(), "t", events...))
		s := must[*Subscription](t)(c.Events.Subscribe(t.Context(), SubscribeOptions{
			Topic: "t", Group: "g", Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED,
		}))
		defer func() { _ = s.Close(t.Context()) }()
		next := func(want string) *Event {
			t.Helper()
			e := must[*Event](t)(s.Next(t.Context()))
			if string(e.Payload) != want {
				t.Fatalf("got %s, not %s", e.Payload, want)
			}
			return e
		}
		a1, b1 := next("a1"), next("b1")
		ack := func(e *Event) {
			t.Helper()
			if err := s.Ack(e); err != nil {
				t.Fatal(err)
			}
		}
		ack(b1)
		b2 := next("b2")
		if err := s.Nack(NackOptions{}, a1); err != nil {
			t.Fatal(err)
		}
		ack(next("a1"))
		ack(next("a2"))
		ack(b2)
		if err := s.Flush(t.Context()); err != nil {
			t.Fatal(err)
		}
	})
}

// If the cluster redelivers an event that the application holds, the ack must refer to the latest
// delivery. Otherwise an ordered group would not accept it.
func TestAckRefersToLatestDelivery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := start(t)
		acks := make(chan []uint32, 10)
		server.Faults.Ack = func(a *almanacv1.Ack) *almanacv1.AckResult { acks <- a.GetAttempts(); return nil }
		must[Topic](t)(c.Events.CreateTopic(t.Context(), "t", TopicOptions{Partitions: 1}))
		must[[]Published](t)(c.Events.Publish(t.Context(), "t", NewEvent{OrderingKey: []byte("a")}, NewEvent{}))
		s := must[*Subscription](t)(c.Events.Subscribe(t.Context(), SubscribeOptions{
			Topic: "t", Group: "g", Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED,
		}))
		defer func() { _ = s.Close(t.Context()) }()
		e := must[*Event](t)(s.Next(t.Context()))
		server.Redeliver("t", "g")
		for again := uint32(0); again != 2; <-time.After(time.Millisecond) {
			s.mu.Lock()
			again = s.inbox.held[e.id()].Attempt
			s.mu.Unlock()
		}
		if err := s.Ack(e); err != nil {
			t.Fatal(err)
		}
		if err := s.Flush(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := <-acks; len(got) != 1 || got[0] != 2 || server.Acked("t", "g") != 1 {
			t.Fatalf("the ack named attempts %v", got)
		}
	})
}
