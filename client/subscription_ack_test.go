package client

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/acks"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// slowEvents delivers an event for each credit, and confirms nacks late and acks never.
type slowEvents struct {
	almanacv1.UnimplementedEventsServer
	options                  []grpc.ServerOption
	prefetch                 int // 2 by default
	user                     string
	nodes                    []string // the addresses that the client discovers
	startsLate               bool     // the first stream is that of a node of 0.5.0 before its first heartbeat
	frozen                   atomic.Bool
	left                     atomic.Bool // the client has ended a stream normally
	failsUpdates             bool
	full                     atomic.Bool // new connections time out
	streams, nacked, updated atomic.Int64
	dials, pings             atomic.Int64
	forgotten                atomic.Int64 // the connections up to this number drop what the client writes
}

type forgettableConn struct {
	net.Conn
	number    int64
	forgotten *atomic.Int64
}

func (c forgettableConn) Write(b []byte) (int, error) {
	if c.number <= c.forgotten.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

const slowCommit = 3 * time.Second

func (f *slowEvents) Subscribe(stream almanacv1.Events_SubscribeServer) error {
	knowsLevel := f.streams.Add(1) > 1 || !f.startsLate
	opened := time.Now()
	var commits sync.WaitGroup
	defer commits.Wait()
	var sending sync.Mutex
	send := func(r *almanacv1.SubscribeResponse) {
		sending.Lock()
		defer sending.Unlock()
		if !f.frozen.Load() {
			_ = stream.Send(r)
		}
	}
	confirm := func(id uint64, outcome almanacv1.AckOutcome) {
		result := &almanacv1.AckResult{AckId: id, Outcomes: []almanacv1.AckOutcome{outcome}}
		send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_AckResults{
			AckResults: &almanacv1.AckResults{Results: []*almanacv1.AckResult{result}},
		}})
	}
	for next := uint64(1); ; {
		m, err := stream.Recv()
		switch {
		case err != nil:
			f.left.CompareAndSwap(false, errors.Is(err, io.EOF))
			return nil
		case m.GetOpen() != nil:
			send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Opened{
				Opened: &almanacv1.SubscribeOpened{KeepsEvents: knowsLevel, KeepsUntilDeadline: knowsLevel},
			}})
		case m.GetPing() != nil:
			f.pings.Add(1)
			pong := &almanacv1.SubscribePing{Token: uint64(time.Since(opened).Milliseconds())}
			send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Pong{Pong: pong}})
		case m.GetNacks() != nil:
			nack := m.GetNacks().GetNacks()[0]
			f.nacked.Add(int64(len(nack.Positions)))
			commits.Go(func() {
				<-time.After(slowCommit)
				confirm(nack.AckId, almanacv1.AckOutcome_ACK_OUTCOME_RETRYING)
			})
		}
		for range m.GetCredit().GetCredits() {
			d := &almanacv1.Delivery{Attempt: 1, Position: &almanacv1.Position{Sequence: next}}
			if knowsLevel {
				d.Id = strconv.FormatUint(next, 10)
			}
			next++
			send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Deliveries{
				Deliveries: &almanacv1.Deliveries{Events: []*almanacv1.Delivery{d}},
			}})
		}
	}
}

// UpdateDeliveries fails the item of the first call.
func (f *slowEvents) UpdateDeliveries(
	_ context.Context, r *almanacv1.UpdateDeliveriesRequest,
) (*almanacv1.UpdateDeliveriesResponse, error) {
	result := &almanacv1.Settled{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_DONE}
	if r.Updates[0].Action == almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND {
		result.Outcome = almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED
	}
	if f.updated.Add(1) == 1 || f.frozen.Load() || f.failsUpdates {
		result = &almanacv1.Settled{Error: &almanacv1.Error{Message: "no quorum"}}
	}
	return &almanacv1.UpdateDeliveriesResponse{Results: []*almanacv1.Settled{result}}, nil
}

// run runs a test in simulated time, once the application has taken the first event.
func (f *slowEvents) run(t *testing.T, test func(*testing.T, *Subscription, *Event)) {
	synctest.Test(t, func(t *testing.T) {
		port, server := bufconn.Listen(1<<20), grpc.NewServer(append(f.options, grpc.WaitForHandlers(true))...)
		almanacv1.RegisterEventsServer(server, f)
		almanacv1.RegisterClusterServer(server, nodeList{addresses: f.nodes})
		go func() { _ = server.Serve(port) }()
		defer server.Stop()
		c := must[*Client](t)(Open(t.Context(), Options{User: f.user, DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				if f.full.Load() || strings.HasPrefix(address, "hidden") {
					<-ctx.Done()
					return nil, ctx.Err()
				}
				conn, err := port.DialContext(ctx)
				return forgettableConn{conn, f.dials.Add(1), &f.forgotten}, err
			}),
		}}))
		defer c.Close()
		o := SubscribeOptions{Topic: "t", Group: "g", Prefetch: cmp.Or(f.prefetch, 2)}
		s := must[*Subscription](t)(c.Events.Subscribe(t.Context(), o))
		defer s.cancel()
		first := must[*Event](t)(s.Next(t.Context()))
		synctest.Wait()
		if f.nodes != nil {
			<-time.After(time.Second / 4) // The client now fetches the routes.
		}
		test(t, s, first)
	})
}

func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestCloseWaitsForASlowCommit(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		if err := errors.Join(s.Nack(NackOptions{}, e), s.Close(within(t, time.Minute))); err != nil {
			t.Error(err)
		}
		if n := f.streams.Load(); n != 1 {
			t.Errorf("the client has opened %d streams", n)
		}
	})
}

func TestUnconfirmedNacksAreBounded(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		for ctx := within(t, slowCommit/2); e != nil && f.nacked.Load() < 2*acks.MaxUnconfirmedNacks; e, _ = s.Next(ctx) {
			_ = s.Nack(NackOptions{}, e)
		}
		if n := f.nacked.Load(); n < acks.MaxUnconfirmedNacks || n > acks.MaxUnconfirmedNacks+2 {
			t.Errorf("%d nacks are unconfirmed", n)
		}
		must[*Event](t)(s.Next(within(t, slowCommit)))
	})
}

func TestLateAckIsRepeatedBesideItsStream(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		if err := errors.Join(s.Ack(e), s.Flush(within(t, defaultAckTimeout/3))); err != nil {
			t.Error(err)
		}
		if streams, calls := f.streams.Load(), f.updated.Load(); streams != 1 || calls != 2 {
			t.Errorf("the client has needed %d streams and %d calls", streams, calls)
		}
	})
}

func TestAckIsRepeatedBeforeItsDeadline(t *testing.T) {
	const left = 2 * time.Second
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		<-time.After(defaultAckTimeout - left)
		if err := errors.Join(s.Ack(e), s.Flush(within(t, left))); err != nil {
			t.Error(err)
		}
	})
}

func TestHoldSignalsBeforeAnotherMemberCanStart(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		f.frozen.Store(true)
		began := time.Now()
		ctx, stop := s.Hold(within(t, time.Minute), e)
		defer stop()
		<-ctx.Done()
		if took := time.Since(began); took >= defaultAckTimeout || took < defaultAckTimeout*2/3 {
			t.Errorf("the member keeps its event for %v, but the signal came after %v", defaultAckTimeout, took)
		}
	})
}

func TestNextSkipsEventsThatMayHaveMoved(t *testing.T) {
	for frozen, pause := range map[bool]time.Duration{true: membertime.Session / 2, false: 2 * defaultAckTimeout} {
		f := &slowEvents{}
		f.run(t, func(t *testing.T, s *Subscription, _ *Event) {
			if frozen {
				f.forgotten.Store(f.dials.Load())
				f.full.Store(true)
			}
			<-time.After(pause)
			if e, _ := s.Next(within(t, time.Second)); e != nil && e.Position.Sequence == 2 {
				t.Errorf("after %v, the application got its prefetched event", pause)
			}
		})
	}
}

func TestCloseReleasesEventsWhileAnAckWaits(t *testing.T) {
	f := &slowEvents{failsUpdates: true}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		_ = s.Ack(e)
		err := s.Close(within(t, 5*time.Second))
		if err == nil || strings.Contains(err.Error(), "the call was cancelled") || f.nacked.Load() == 0 {
			t.Errorf("Close has released %d events, and returned %v", f.nacked.Load(), err)
		}
	})
}

func TestCloseLeavesThroughANewStreamIfItsOwnIsSilent(t *testing.T) {
	for pause := time.Duration(0); pause < membertime.Session; pause += 200 * time.Millisecond {
		f := &slowEvents{}
		f.run(t, func(t *testing.T, s *Subscription, _ *Event) {
			f.forgotten.Store(f.dials.Load())
			<-time.After(pause)
			if err := s.Close(t.Context()); err != nil || !f.left.Load() {
				t.Errorf("after %v of silence, Close has returned %v, and left is %v", pause, err, f.left.Load())
			}
		})
	}
}

func TestPrefetchedEventKeepsItsOwnDeadline(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, _ *Event) {
		s.mu.Lock()
		streamHandler{s}.deliver([]*almanacv1.Delivery{{Partition: 1, Attempt: 1, DeadlineMs: time.Hour.Milliseconds()}})
		s.mu.Unlock()
		f.frozen.Store(true)
		ctx, stop := s.Hold(within(t, defaultAckTimeout), must[*Event](t)(s.Next(t.Context())))
		defer stop()
		if <-ctx.Done(); context.Cause(ctx) != ErrEventLost {
			t.Error("the handler has outlived the deadline with which its event was sent")
		}
	})
}

func TestFlushDoesNotWaitForTheNackOfALaterDelivery(t *testing.T) {
	new(slowEvents).run(t, func(t *testing.T, s *Subscription, first *Event) {
		again := *first
		again.Attempt++
		time.AfterFunc(slowCommit/2, func() { _ = s.Nack(NackOptions{}, &again) })
		if err := errors.Join(s.Nack(NackOptions{}, first), s.Flush(within(t, slowCommit*5/4))); err != nil {
			t.Error(err)
		}
	})
}

func TestFlushWaitsForAnAckWhoseEventIsRedelivered(t *testing.T) {
	new(slowEvents).run(t, func(t *testing.T, s *Subscription, e *Event) {
		time.AfterFunc(time.Second, func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			streamHandler{s}.deliver([]*almanacv1.Delivery{{Attempt: e.Attempt + 1, Position: e.Position.proto()}})
		})
		if err := s.Ack(e); err != nil {
			t.Fatal(err)
		}
		if err := s.Flush(within(t, slowCommit)); ReasonOf(err) != ReasonUnknownOutcome {
			t.Errorf("no ack is committed, but Flush has returned %v", err)
		}
	})
}

func TestFlushDoesNotWaitForLaterAnswers(t *testing.T) {
	new(slowEvents).run(t, func(t *testing.T, s *Subscription, first *Event) {
		second := must[*Event](t)(s.Next(t.Context()))
		time.AfterFunc(slowCommit/2, func() { _ = s.Ack(second) })
		if err := errors.Join(s.Nack(NackOptions{}, first), s.Flush(within(t, 2*slowCommit))); err != nil {
			t.Error(err)
		}
	})
}
