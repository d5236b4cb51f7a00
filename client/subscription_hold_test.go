package client

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/holds"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

func TestHoldSignalsBeforeAShortenedDeadline(t *testing.T) {
	const short = 3 * time.Second
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		f.frozen.Store(true)
		var sent []*updates.Update
		s.mu.Lock()
		s.holds.Update = func(partition uint32, u *updates.Update) {
			sent = append(sent, u)
			s.updates.Queue(partition, u)
		}
		s.mu.Unlock()
		ctx, stop := s.Hold(within(t, short), e)
		defer stop()
		for _, by := range []time.Duration{time.Hour, short} {
			if err := s.Extend(by, e); err != nil {
				t.Fatal(err)
			}
		}
		s.mu.Lock()
		sent[0].Confirm(almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED) // The second has overtaken it.
		s.mu.Unlock()
		if <-ctx.Done(); context.Cause(ctx) != ErrEventLost {
			t.Error("the handler has outlived a deadline that the cluster may have set")
		}
	})
}

func TestExtensionDoesNotHideAStall(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, first *Event) {
		<-time.After(defaultAckTimeout + membertime.Relay/2)
		_ = s.Extend(time.Hour, first)
		if e := must[*Event](t)(s.Next(t.Context())); e.Position.Sequence == 2 {
			t.Error("the application got an event that another member may have")
		}
	})
}

func TestLateAnswerDoesNotSilentlyEndALaterDelivery(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, first *Event) {
		must[*Event](t)(s.Next(t.Context()))
		<-time.After(defaultAckTimeout - time.Second)
		s.mu.Lock()
		streamHandler{s}.deliver([]*almanacv1.Delivery{{Position: first.Position.proto(), Attempt: 2}})
		s.mu.Unlock()
		ctx, stop := s.Hold(t.Context(), must[*Event](t)(s.Next(t.Context())))
		defer stop()

		_ = s.Nack(NackOptions{}, first)
		synctest.Wait()
		if f.nacked.Load() > 0 || ctx.Err() != nil {
			t.Error("the late nack has ended the later delivery")
		}
		_ = s.Ack(first)
		if context.Cause(ctx) != ErrEventLost {
			t.Error("the holder of the later delivery has not learnt of the ack")
		}
	})
}

func TestConsumeGivesBackABatchWhoseRangeDoesNotRespond(t *testing.T) {
	hang := grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		<-stream.Context().Done()
		return stream.Context().Err()
	})
	f := &slowEvents{failsUpdates: true, options: []grpc.ServerOption{hang}} // It confirms no commit and no extension.
	f.run(t, func(t *testing.T, s *Subscription, _ *Event) {
		var started []uint64
		var failures []ConsumeFailure
		o := ConsumeOptions{Limit: 1, OnError: func(f ConsumeFailure) { failures = append(failures, f) }}
		ctx, cancel := context.WithCancel(within(t, time.Hour))
		time.AfterFunc(25*time.Second, cancel)
		_ = s.c.Events.ConsumeWith(ctx, s, o, func(_ *Tx, events []*Event) error {
			started = append(started, events[0].Position.Sequence)
			return nil
		})
		if !slices.Equal(started, []uint64{2, 3}) {
			t.Errorf("Consume has started the events %v", started)
		}
		if len(failures) != 1 || failures[0].Nacked || ReasonOf(failures[0].Err) != ReasonUnavailable {
			t.Errorf("Consume has reported %+v", failures)
		}
	})
}

type laggingStream struct {
	holds.Stream
	until time.Time
}

func (s laggingStream) Lagging() bool { return time.Now().Before(s.until) }

func TestUnconfirmedStartFreesItsSlot(t *testing.T) {
	f := &slowEvents{failsUpdates: true}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		const lag = 8 * time.Second
		s.mu.Lock()
		s.holds.Stream = laggingStream{s.session, time.Now().Add(lag)}
		s.mu.Unlock()
		began := time.Now()
		w := &worker{plan: func(*Event) jobPlan {
			return jobPlan{run: func(*job) ([]byte, error) {
				t.Error("the job has started")
				return nil, nil
			}}
		}}
		w.run(t.Context(), s, e)
		synctest.Wait()
		if took := time.Since(began); took < lag || took > lag+confirmationTimeout || f.nacked.Load() != 1 {
			t.Errorf("the worker has returned %d jobs after %v", f.nacked.Load(), took)
		}
	})
}

func TestHoldEndsWithItsSubscription(t *testing.T) {
	for name, end := range map[string]func(*Subscription) error{
		"subscription": func(s *Subscription) error { return s.Close(context.Background()) },
		"client":       func(s *Subscription) error { return s.c.Close() },
	} {
		f := &slowEvents{}
		f.run(t, func(t *testing.T, s *Subscription, e *Event) {
			before, stop := s.Hold(t.Context(), e)
			defer stop()
			if err := end(s); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			after, stop := s.Hold(t.Context(), e)
			defer stop()
			if context.Cause(before) != ErrEventLost || context.Cause(after) != ErrEventLost {
				t.Errorf("the %s is closed, but the holds have the errors %v and %v", name, before.Err(), after.Err())
			}
		})
	}
}

func TestExtendWorksAfterAReconnectShortlyBeforeTheDeadline(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		<-time.After(defaultAckTimeout - time.Second)
		s.mu.Lock()
		s.inbox.restart(time.Now())
		s.mu.Unlock()
		err := s.Extend(time.Hour, e)
		<-time.After(time.Second / 2)
		if err != nil || f.updated.Load() == 0 {
			t.Errorf("Extend has made %d calls, and returned %v", f.updated.Load(), err)
		}
	})
}

func TestConsumeStartsNothingAfterItsDeadline(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, _ *Event) {
		began := time.Now()
		f.frozen.Store(true)
		calls := 0
		_ = s.c.Events.Consume(within(t, 2*defaultAckTimeout), s, 1, func(*Tx, []*Event) error {
			calls++
			if late := time.Since(began); late >= defaultAckTimeout {
				t.Errorf("the function has started after %v", late)
			}
			<-time.After(defaultAckTimeout / 4)
			return rpcerr.SilentNode()
		})
		if calls < 2 {
			t.Errorf("the function has run %d times", calls)
		}
	})
}

func TestLostDeliveryDoesNotAffectItsSuccessor(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, lost *Event) {
		must[*Event](t)(s.Next(t.Context()))
		<-time.After(defaultAckTimeout - time.Second)
		s.mu.Lock()
		streamHandler{s}.deliver([]*almanacv1.Delivery{{Position: lost.Position.proto(), Attempt: 2, Id: "id"}})
		s.mu.Unlock()
		_ = s.Nack(NackOptions{}, lost)
		next := must[*Event](t)(s.Next(t.Context()))
		_ = s.Extend(time.Second, lost)
		<-time.After(time.Second)
		if next.Attempt != 2 || f.updated.Load() != 0 {
			t.Errorf("the application has attempt %d, after %d updates", next.Attempt, f.updated.Load())
		}
	})
}

func TestManyJobsOutlastSlowCommits(t *testing.T) {
	const jobs = 5000
	slow := grpc.UnaryInterceptor(
		func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if _, isLevel := request.(*almanacv1.LevelRequest); isLevel {
				return next(ctx, request)
			}
			select {
			case <-ctx.Done():
			case <-time.After(slowCommit):
			}
			extended := []*almanacv1.Settled{{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED}}
			n := len(request.(*almanacv1.UpdateDeliveriesRequest).Updates)
			return &almanacv1.UpdateDeliveriesResponse{Results: slices.Repeat(extended, n)}, nil
		})
	f := &slowEvents{options: []grpc.ServerOption{slow}}
	f.run(t, func(t *testing.T, first *Subscription, _ *Event) {
		o := SubscribeOptions{Topic: "t", Group: "g", Prefetch: jobs}
		s := must[*Subscription](t)(first.c.Events.Subscribe(t.Context(), o))
		defer s.cancel()
		var holds []context.Context
		for range jobs {
			ctx, stop := s.Hold(t.Context(), must[*Event](t)(s.Next(t.Context())))
			defer stop()
			holds = append(holds, ctx)
		}
		<-time.After(2 * defaultAckTimeout)
		if slices.ContainsFunc(holds, func(ctx context.Context) bool { return ctx.Err() != nil }) {
			t.Error("a job is lost")
		}
	})
}
