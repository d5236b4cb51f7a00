package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

// Behind a load balancer, only a new connection reaches another node.
func TestFailedStreamsAndUpdatesUseNewConnections(t *testing.T) {
	f := &slowEvents{}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		f.frozen.Store(true)
		_ = s.Ack(e)
		<-time.After(defaultAckTimeout / 2)
		if n := f.dials.Load(); n < 3 {
			t.Errorf("%d streams and %d updates have used %d connections", f.streams.Load(), f.updated.Load(), n)
		}
	})
}

func TestSilentConnectionsToTheOnlyNodeAreReplaced(t *testing.T) {
	f := &slowEvents{nodes: []string{DefaultEndpoint}}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		if err := errors.Join(s.Ack(e), s.Flush(within(t, time.Minute))); err != nil {
			t.Fatal(err)
		}
		e = must[*Event](t)(s.Next(t.Context()))
		synctest.Wait()
		f.forgotten.Store(f.dials.Load())
		if err := errors.Join(s.Ack(e), s.Flush(within(t, defaultAckTimeout/2))); err != nil {
			t.Error(err)
		}
		if n := f.streams.Load(); n != 2 {
			t.Errorf("the node has seen %d streams", n)
		}
	})
}

// nodeList reports nodes without any routes.
type nodeList struct {
	clienttest.Cluster
	addresses []string
}

func (l nodeList) Routes(_ *almanacv1.RoutesRequest, stream almanacv1.Cluster_RoutesServer) error {
	if l.addresses == nil {
		return l.Cluster.Routes(nil, stream)
	}
	m := &almanacv1.RoutesResponse{Complete: true}
	for i, address := range l.addresses {
		m.Nodes = append(m.Nodes, &almanacv1.Node{NodeId: uint64(i + 1), Address: address})
	}
	err := stream.Send(m)
	<-stream.Context().Done()
	return err
}

func wantHeld(t *testing.T, s *Subscription, e *Event) {
	t.Helper()
	ctx, stop := s.Hold(t.Context(), e)
	defer stop()
	select {
	case <-ctx.Done():
		t.Error("the member has lost its event")
	case <-time.After(3 * defaultAckTimeout):
	}
}

func TestMemberNeedsNoNewConnection(t *testing.T) {
	f := &slowEvents{nodes: []string{DefaultEndpoint}}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		f.full.Store(true)
		f.frozen.Store(true)
		time.AfterFunc(8*time.Second, func() { f.frozen.Store(false) })
		wantHeld(t, s, e)
	})
}

func TestExtensionsSkipNodesBehindAFirewall(t *testing.T) {
	f := &slowEvents{}
	for i := range 9 {
		f.nodes = append(f.nodes, fmt.Sprintf("hidden%d:7400", i))
	}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		wantHeld(t, s, e)
	})
}

// overload makes slowEvents time out on large batches of answers, and on those with a locked event.
type overload struct {
	onStream bool     // only the stream confirms answers; otherwise, only UpdateDeliveries does
	locked   uint64   // an event's sequence number
	sizes    chan int // receives the size of each committed batch, unless it is nil or full
}

func (o overload) commit(sequences []uint64) *almanacv1.Error {
	if len(sequences) <= 5*updates.MinWindow && !slices.Contains(sequences, o.locked) {
		select {
		case o.sizes <- len(sequences):
		default:
		}
		return nil
	}
	return &almanacv1.Error{Detail: &almanacv1.ErrorDetail{Reason: string(ReasonDeadline)}}
}

func (o overload) unary(ctx context.Context, m any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	request, ok := m.(*almanacv1.UpdateDeliveriesRequest)
	if !ok {
		return next(ctx, m)
	}
	if o.onStream {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	var sequences []uint64
	for _, u := range request.Updates {
		n, _ := strconv.ParseUint(u.Id, 10, 64)
		sequences = append(sequences, n)
	}
	results := []*almanacv1.Settled{{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_DONE, Error: o.commit(sequences)}}
	return &almanacv1.UpdateDeliveriesResponse{Results: slices.Repeat(results, len(sequences))}, nil
}

func (o overload) stream(server any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return next(server, overloadedStream{s, o})
}

type overloadedStream struct {
	grpc.ServerStream
	overload
}

// RecvMsg handles acks and nacks itself, and passes them on as empty messages.
func (s overloadedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	var batch interface {
		GetAckId() uint64
		GetPositions() []*almanacv1.Position
	}
	request, _ := m.(*almanacv1.SubscribeRequest)
	switch r := request.GetRequest().(type) {
	case *almanacv1.SubscribeRequest_Acks:
		batch = r.Acks.Acks[0]
	case *almanacv1.SubscribeRequest_Nacks:
		batch = r.Nacks.Nacks[0]
	default:
		return nil
	}
	request.Reset()
	if !s.onStream {
		return nil
	}
	var sequences []uint64
	for _, p := range batch.GetPositions() {
		sequences = append(sequences, p.Sequence)
	}
	result := &almanacv1.AckResult{
		AckId:    batch.GetAckId(),
		Outcomes: []almanacv1.AckOutcome{almanacv1.AckOutcome_ACK_OUTCOME_DONE},
		Error:    s.commit(sequences),
	}
	return s.SendMsg(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_AckResults{
		AckResults: &almanacv1.AckResults{Results: []*almanacv1.AckResult{result}},
	}})
}

// answerBacklog answers many events at once, and returns how many stay unconfirmed for a minute.
func (o overload) answerBacklog(t *testing.T, nack bool) (unconfirmed int) {
	f := &slowEvents{
		prefetch: 15 * updates.MinWindow,
		options:  []grpc.ServerOption{grpc.UnaryInterceptor(o.unary), grpc.StreamInterceptor(o.stream)},
	}
	f.run(t, func(t *testing.T, s *Subscription, first *Event) {
		events := []*Event{first}
		for len(events) < f.prefetch {
			events = append(events, must[*Event](t)(s.Next(t.Context())))
		}
		var err error
		if nack {
			err = s.Nack(NackOptions{}, events...)
		} else {
			err = s.Ack(events...)
		}
		if err != nil {
			t.Fatal(err)
		}
		<-time.After(time.Minute)
		s.mu.Lock()
		defer s.mu.Unlock()
		unconfirmed = s.acks.Len()
	})
	return unconfirmed
}

func TestBatchThatTimesOutIsResentInParts(t *testing.T) {
	for _, onStream := range []bool{true, false} {
		for _, nack := range []bool{true, false} {
			t.Run(fmt.Sprintf("stream=%v,nack=%v", onStream, nack), func(t *testing.T) {
				if n := (overload{onStream: onStream}).answerBacklog(t, nack); n > 0 {
					t.Errorf("%d answers are unconfirmed", n)
				}
				if n := (overload{onStream: onStream, locked: 1}).answerBacklog(t, nack); n > updates.MinWindow {
					t.Errorf("a locked event blocks %d answers", n)
				}
			})
		}
	}
}

func TestWindowDoublesAfterEachSuccess(t *testing.T) {
	want := []int{updates.MinWindow, 2 * updates.MinWindow, 4 * updates.MinWindow}
	for _, onStream := range []bool{true, false} {
		o := overload{onStream: onStream, sizes: make(chan int, len(want))}
		o.answerBacklog(t, false)
		var got []int
		for len(o.sizes) > 0 {
			got = append(got, <-o.sizes)
		}
		if !slices.Equal(got, want) {
			t.Errorf("with stream=%v, the first committed batches have the sizes %v, want %v", onStream, got, want)
		}
	}
}
