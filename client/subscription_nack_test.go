package client

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
)

// subscribed returns a member that gets n events of one partition.
func subscribed(t *testing.T, c *Client, n int) *Subscription {
	t.Helper()
	must[Topic](t)(c.Events.CreateTopic(t.Context(), "t", TopicOptions{Partitions: 1}))
	must[[]Published](t)(c.Events.Publish(t.Context(), "t", make([]NewEvent, n)...))
	s := must[*Subscription](t)(c.Events.Subscribe(t.Context(), SubscribeOptions{Topic: "t", Group: "g"}))
	t.Cleanup(func() { _ = s.Close(t.Context()) })
	return s
}

// A nacked event is redelivered with its failure count. An event that is nacked with GiveUp is not.
func TestNack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		s := subscribed(t, c, 2)
		first, second := must[*Event](t)(s.Next(t.Context())), must[*Event](t)(s.Next(t.Context()))
		wantReason(t, s.Nack(NackOptions{Delay: -1}, first), ReasonInvalid)
		wantReason(t, s.Nack(NackOptions{Error: "\xff"}, first), ReasonInvalid)
		if err := s.Nack(NackOptions{GiveUp: true, Error: "bad"}, second); err != nil {
			t.Fatal(err)
		}
		for n := uint32(1); n < 4; n++ {
			if err := s.Nack(NackOptions{Delay: 20 * time.Millisecond}, first); err != nil {
				t.Fatal(err)
			}
			again := must[*Event](t)(s.Next(t.Context()))
			if again.Position != first.Position || again.Attempt != n+1 || again.Failures != n {
				t.Fatalf("after %d nacks of %v came %+v", n, first.Position, again)
			}
			first = again
		}
		if err := s.Ack(first); err != nil {
			t.Fatal(err)
		}
		if err := s.Flush(t.Context()); err != nil {
			t.Fatal(err)
		}
	})
}

// AckUpTo acks the events that the application took before the given one, and no later ones. A
// redelivered event counts as later than the events that arrived before its redelivery.
func TestAckUpTo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := start(t)
		s := subscribed(t, c, 5)
		ackUpTo := func(e *Event, want int) {
			t.Helper()
			if err := s.AckUpTo(e); err != nil {
				t.Fatal(err)
			}
			if err := s.Flush(t.Context()); err != nil || server.Acked("t", "g") != want {
				t.Fatalf("%d are acked, %v", server.Acked("t", "g"), err)
			}
		}
		first := must[*Event](t)(s.Next(t.Context()))
		if err := s.Nack(NackOptions{}, first); err != nil {
			t.Fatal(err)
		}
		must[*Event](t)(s.Next(t.Context()))
		third := must[*Event](t)(s.Next(t.Context()))
		must[*Event](t)(s.Next(t.Context()))
		ackUpTo(third, 2)
		must[*Event](t)(s.Next(t.Context()))
		again := must[*Event](t)(s.Next(t.Context()))
		if again.Position != first.Position {
			t.Fatalf("%v came, and not %v again", again.Position, first.Position)
		}
		ackUpTo(again, 5)
	})
}

// An event with an extended ack deadline is not redelivered before that deadline.
func TestExtend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := start(t)
		server.AckTimeout = 300 * time.Millisecond
		s := subscribed(t, c, 1)
		e := must[*Event](t)(s.Next(t.Context()))
		wantReason(t, s.Extend(0, e), ReasonInvalid)
		if err := s.Extend(time.Minute, e); err != nil {
			t.Fatal(err)
		}
		<-time.After(2 * server.AckTimeout)
		if server.HandedOut("t", "g") != 1 {
			t.Fatal("the event went back to its group")
		}
		if err := s.Ack(e); err != nil {
			t.Fatal(err)
		}
	})
}

// The extension is longer than the group's deadline, or much shorter.
func TestExtensionSurvivesReconnect(t *testing.T) {
	for _, deadline := range []time.Duration{time.Second, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			server, c := start(t)
			server.AckTimeout = deadline
			s := subscribed(t, c, 1)
			e := must[*Event](t)(s.Next(t.Context()))
			if err := s.Extend(time.Minute, e); err != nil || s.AckDeadline() != deadline {
				t.Fatal(err, s.AckDeadline())
			}
			synctest.Wait()
			server.BreakStreams()
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			if again, err := s.Next(ctx); err == nil {
				t.Errorf("deadline %v: the event came again while it was being handled: %+v", deadline, again)
			}
			s.mu.Lock()
			defer s.mu.Unlock()
			if d := s.inbox.held[e.id()]; d == nil || d.Attempt != 1 {
				t.Errorf("deadline %v: the delivery is %+v; want the first attempt", deadline, d)
			}
		})
	}
}

func TestNackWithAHugeErrorKeepsItsSubscription(t *testing.T) {
	f := &slowEvents{options: []grpc.ServerOption{grpc.MaxRecvMsgSize(2 * maxErrorBytes)}}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		o := NackOptions{Error: strings.Repeat("€", maxErrorBytes)} // The limit falls within a character.
		if err := errors.Join(s.Nack(o, e), s.Flush(within(t, time.Minute))); err != nil {
			t.Error(err)
		}
	})
}

func TestNackRejectsADelayThatWouldEndItsSubscription(t *testing.T) {
	new(slowEvents).run(t, func(t *testing.T, s *Subscription, e *Event) {
		if err := s.Nack(NackOptions{Delay: maxNackDelay + 1}, e); ReasonOf(err) != ReasonInvalid {
			t.Errorf("got %v", err)
		}
	})
}
