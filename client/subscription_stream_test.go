package client

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// freezingEvents delivers one event, and then ends its stream. It never opens the second stream,
// and reports the claims of the third.
type freezingEvents struct {
	almanacv1.UnimplementedEventsServer
	taken   chan struct{} // closing it ends the first stream
	claimed chan int
}

func (f *freezingEvents) Subscribe(stream almanacv1.Events_SubscribeServer) error {
	m, err := stream.Recv()
	if err != nil {
		return err
	}
	switch open := m.GetOpen(); open.GetReconnects() {
	case 0:
		_ = stream.Send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Opened{
			Opened: &almanacv1.SubscribeOpened{KeepsEvents: true, KeepsUntilDeadline: true, AckTimeoutMs: 600_000},
		}})
		_ = stream.Send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Deliveries{
			Deliveries: &almanacv1.Deliveries{Events: []*almanacv1.Delivery{{Attempt: 1}}},
		}})
		<-f.taken
		return nil
	case 2:
		f.claimed <- len(open.GetHeld())
	}
	<-stream.Context().Done()
	return nil
}

func TestMemberLeavesANodeThatDoesNotOpenItsStream(t *testing.T) {
	t.Parallel()
	f := &freezingEvents{taken: make(chan struct{}), claimed: make(chan int, 1)}
	c := openService(t, func(s *grpc.Server) { almanacv1.RegisterEventsServer(s, f) })
	sub, err := c.Events.Subscribe(t.Context(), SubscribeOptions{Topic: "t", Group: "g"})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := sub.Next(t.Context()); err != nil {
		t.Fatal(err)
	}
	close(f.taken)
	select {
	case n := <-f.claimed:
		if n != 1 {
			t.Errorf("the third stream claims %d events", n)
		}
	case <-time.After(time.Minute):
		t.Error("the client still waits for its second stream")
	}
}

// echoingEvents responds to pings, and reports the first token that one of them carries.
type echoingEvents struct {
	almanacv1.UnimplementedEventsServer
	echoed chan uint64
}

func (f *echoingEvents) Subscribe(stream almanacv1.Events_SubscribeServer) error {
	for {
		m, err := stream.Recv()
		switch {
		case err != nil:
			return nil
		case m.GetOpen() != nil:
			_ = stream.Send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Opened{
				Opened: &almanacv1.SubscribeOpened{KeepsEvents: true, KeepsUntilDeadline: true},
			}})
		case m.GetPing().GetToken() != 0:
			select {
			case f.echoed <- m.GetPing().GetToken():
			default:
			}
		case m.GetPing() != nil:
			_ = stream.Send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Pong{
				Pong: &almanacv1.SubscribePing{Token: 7},
			}})
		}
	}
}

// Otherwise the node could not tell a crash during the member's first job from a move.
func TestIdleMemberEchoesPongs(t *testing.T) {
	t.Parallel()
	f := &echoingEvents{echoed: make(chan uint64, 1)}
	c := openService(t, func(s *grpc.Server) { almanacv1.RegisterEventsServer(s, f) })
	if _, err := c.Events.Subscribe(t.Context(), SubscribeOptions{Topic: "t", Group: "g"}); err != nil {
		t.Fatal(err)
	}
	select {
	case token := <-f.echoed:
		if token != 7 {
			t.Errorf("the client echoed %d", token)
		}
	case <-time.After(time.Minute):
		t.Error("the client has echoed no pong")
	}
}

func TestMemberLeavesANodeThatDoesNotKnowItsLevelYet(t *testing.T) {
	f := &slowEvents{startsLate: true}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		if n := f.streams.Load(); n != 2 {
			t.Errorf("the member has opened %d streams", n)
		}
		wantHeld(t, s, e)
	})
}

func TestMemberPingsAsSoonAsItsStreamOpens(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, _ *Subscription, _ *Event) {
		if f.pings.Load() == 0 {
			t.Error("the member has a job, but its node does not know that it pings")
		}
	})
}

func TestReconnectKeepsTheWithheldCreditsOfALimitedGroup(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, first *Event) {
		s.prefetch.withhold(1)
		f.forgotten.Store(f.dials.Load())
		_ = s.Ack(first, must[*Event](t)(s.Next(t.Context())))
		s.mu.Lock()
		s.prefetch.setLimited(true)
		s.mu.Unlock()
		must[*Event](t)(s.Next(within(t, 10*time.Second)))
	})
}

// Behind a load balancer, the two connections lead to different nodes.
func TestBytesOfAnotherConnectionDoNotKeepAStreamAlive(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, _ *Event) {
		<-time.After(time.Second) // A younger connection is not replaced.
		f.forgotten.Store(f.dials.Load())
		s.mu.Lock()
		node, _ := s.session.Route()
		s.mu.Unlock()
		s.c.pool.Reconnect(node)
		synctest.Wait()
		other := must[*Subscription](t)(s.c.Events.Subscribe(t.Context(), SubscribeOptions{Topic: "t", Group: "g"}))
		defer other.cancel()
		<-time.After(5 * time.Second)
		if n := f.streams.Load(); n != 3 {
			t.Errorf("the client has opened %d streams, but exactly one of two was silent", n)
		}
	})
}
