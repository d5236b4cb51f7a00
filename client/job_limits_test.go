package client

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

func TestEventIgnoresInvalidAttempts(t *testing.T) {
	for value, want := range map[string]uint32{
		"1": 1, "1000000": 1_000_000, "": 0, "0": 0, "-1": 0, "+1": 0, "1.5": 0, "1000001": 0, "4294967297": 0,
	} {
		e := Event{Headers: []Header{{headerAttempts, []byte(value)}}}
		if got := e.ownAttempts(); got != want {
			t.Errorf("%q yields %d attempts, want %d", value, got, want)
		}
	}
}

// expiringStream lets the first delivery of each event expire after a second.
type expiringStream struct{ grpc.ClientStream }

func (s expiringStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if r, ok := m.(*almanacv1.SubscribeResponse); ok {
		for _, d := range r.GetDeliveries().GetEvents() {
			if d.Attempt == 1 {
				d.ExpiresInMs = 1000
			}
		}
	}
	return err
}

func TestSubscriptionGivesBackEventsThatExpireInItsInbox(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, _ := start(t)
		expire := grpc.WithChainStreamInterceptor(func(
			ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
			o ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			stream, err := open(ctx, d, conn, method, o...)
			return expiringStream{stream}, err
		})
		network := clienttest.Network{"a:1": server}
		c := must[*Client](t)(Open(t.Context(), Options{
			Endpoints: []string{"a:1"}, DialOptions: []grpc.DialOption{network.DialOption(), expire},
		}))
		t.Cleanup(func() { _ = c.Close() })
		s := subscribed(t, c, 3)
		for _, wantAttempt := range []uint32{1, 1, 2} {
			e := must[*Event](t)(s.Next(t.Context()))
			if e.Attempt != wantAttempt || e.Failures != 0 {
				t.Errorf("got %+v, want the attempt %d", e, wantAttempt)
			}
			<-time.After(600 * time.Millisecond)
		}
	})
}
