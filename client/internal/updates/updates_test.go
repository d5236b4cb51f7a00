package updates

import (
	"context"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

// cluster confirms updates on all nodes but "hung:1".
type cluster struct {
	almanacv1.UnimplementedEventsServer
}

func (cluster) UpdateDeliveries(
	ctx context.Context, r *almanacv1.UpdateDeliveriesRequest,
) (*almanacv1.UpdateDeliveriesResponse, error) {
	if metadata.ValueFromIncomingContext(ctx, ":authority")[0] == "hung:1" {
		<-ctx.Done()
	}
	results := slices.Repeat([]*almanacv1.Settled{{}}, len(r.Updates))
	return &almanacv1.UpdateDeliveriesResponse{Results: results}, ctx.Err()
}

func TestSenderPassesAHungNodeAndRemembersTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		port, server := bufconn.Listen(1<<16), grpc.NewServer()
		almanacv1.RegisterEventsServer(server, cluster{})
		almanacv1.RegisterClusterServer(server, clienttest.Cluster{})
		go func() { _ = server.Serve(port) }()
		defer server.Stop()
		dial := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return port.Dial() })
		pool, err := transport.Open(transport.Options{
			Endpoints: []string{"hung:1", "well:1"}, DialOptions: []grpc.DialOption{dial},
		})
		if err != nil {
			t.Fatal(err)
		}
		defer pool.Close()
		hung, _ := (&transport.Call{Pool: pool}).Connect(t.Context())
		var mu sync.Mutex
		s := NewSender(Env{
			Mu: &mu, Life: t.Context(), Pool: pool, AfterCall: func() {},
			Stream:      func() (node, via *transport.Server) { return hung, hung },
			AckDeadline: func() time.Duration { return time.Minute },
		})
		for _, want := range []time.Duration{Delay(time.Minute), 0} {
			began, confirmed := time.Now(), make(chan struct{})
			mu.Lock()
			s.Queue(0, &Update{
				Message: &almanacv1.DeliveryUpdate{Action: almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND},
				Wanted:  func() bool { return true },
				Confirm: func(almanacv1.AckOutcome) { close(confirmed) },
			})
			mu.Unlock()
			<-confirmed
			synctest.Wait()
			if took := time.Since(began); took != want {
				t.Errorf("the update took %v, want %v", took, want)
			}
		}
	})
}
