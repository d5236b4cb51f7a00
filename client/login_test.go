package client

import (
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestHungLoginBlocksOnlyItsOwnCall(t *testing.T) {
	var logins atomic.Int64
	var joined atomic.Bool
	firstLoginHangs := grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method != almanacv1.Access_Login_FullMethodName {
			return status.Error(codes.Unimplemented, method)
		}
		if !joined.Load() {
			return stream.SendMsg(&almanacv1.LoginResponse{Token: "expires at once"})
		}
		if logins.Add(1) == 1 {
			<-stream.Context().Done()
		}
		return stream.SendMsg(&almanacv1.LoginResponse{Token: "token", LastsMs: time.Hour.Milliseconds()})
	})
	f := &slowEvents{user: "ann", options: []grpc.ServerOption{firstLoginHangs}}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		joined.Store(true)
		time.AfterFunc(time.Millisecond, func() { _ = s.Extend(time.Hour, e) })
		_, err := s.c.KV.Get(within(t, time.Second), []byte("k"))
		if ReasonOf(err) != ReasonDeadline || f.updated.Load() == 0 {
			t.Errorf("Get has returned %v, after %d extensions", err, f.updated.Load())
		}
	})
}
