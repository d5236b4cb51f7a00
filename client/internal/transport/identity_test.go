package transport

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

// identifiedNode shows a cluster's ID after a delay.
type identifiedNode struct {
	healthpb.UnimplementedHealthServer
	id     string
	delay  time.Duration
	probes atomic.Int32
}

func (n *identifiedNode) Check(
	ctx context.Context, _ *healthpb.HealthCheckRequest,
) (*healthpb.HealthCheckResponse, error) {
	n.probes.Add(1)
	select {
	case <-time.After(n.delay):
	case <-ctx.Done():
	}
	return new(healthpb.HealthCheckResponse), grpc.SetHeader(ctx, metadata.Pairs(identityService, n.id))
}

type finalizedCluster struct{ clienttest.Cluster }

func (finalizedCluster) Level(context.Context, *almanacv1.LevelRequest) (*almanacv1.LevelResponse, error) {
	return &almanacv1.LevelResponse{Level: identityLevel}, nil
}

func (n *identifiedNode) listen(t *testing.T) *bufconn.Listener {
	l, s := bufconn.Listen(1<<16), grpc.NewServer()
	healthpb.RegisterHealthServer(s, n)
	almanacv1.RegisterClusterServer(s, finalizedCluster{})
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return l
}

// firstCall makes the first call of a client whose endpoints are a:1, b:1 and so on.
func firstCall(t *testing.T, nodes ...*identifiedNode) error {
	var endpoints []string
	listeners := map[string]*bufconn.Listener{}
	for i, n := range nodes {
		endpoints = append(endpoints, string(rune('a'+i))+":1")
		listeners[endpoints[i]] = n.listen(t)
	}
	dial := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		return listeners[address].DialContext(ctx)
	})
	p := openWith(t, Options{Endpoints: endpoints, DialOptions: []grpc.DialOption{dial}})
	return p.Unary(t.Context(), retry.Idempotent, almanacv1.Cluster_Level_FullMethodName,
		new(almanacv1.LevelRequest), new(almanacv1.LevelResponse))
}

func TestPoolRejectsEndpointsOfTwoClusters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		err := firstCall(t, &identifiedNode{id: "x"}, &identifiedNode{id: "y", delay: 300 * time.Millisecond})
		named := err != nil && strings.Contains(err.Error(), "a:1 has shown the ID x, and b:1 the ID y")
		if rpcerr.ReasonOf(err) != rpcerr.ReasonInvalid || !named {
			t.Errorf("got %v", err)
		}
	})
}

func TestPoolWaitsOnlyBrieflyForFrozenEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		err := firstCall(t, &identifiedNode{id: "x"}, &identifiedNode{}, &identifiedNode{delay: time.Hour})
		if took := time.Since(began); err != nil || took > surveyPatience {
			t.Errorf("got %v after %s", err, took)
		}
	})
}

func TestPoolDoesNotProbeItsOnlyEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &identifiedNode{id: "x"}
		if err := firstCall(t, n); err != nil || n.probes.Load() > 0 {
			t.Errorf("got %v after %d probes", err, n.probes.Load())
		}
	})
}

func TestPoolKeepsItsClusterBehindLoadBalancer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, y := (&identifiedNode{id: "x"}).listen(t), (&identifiedNode{id: "y"}).listen(t)
		var backends atomic.Pointer[[]*bufconn.Listener]
		var dials atomic.Int64
		dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			all := *backends.Load()
			return all[int(dials.Add(1))%len(all)].DialContext(ctx)
		})
		p := openWith(t, Options{Endpoints: []string{"a:1"}, DialOptions: []grpc.DialOption{dial}})
		m := p.Options.membership
		// admitted returns the clusters that get calls within some seconds of new connections.
		admitted := func(seconds int, to ...*bufconn.Listener) (ids string) {
			backends.Store(&to)
			for range seconds {
				<-time.After(time.Second)
				s := p.OwnConnection(t.Context(), p.endpoints[0])
				if id, _ := s.identify(t.Context()); m.admit(t.Context(), s) == nil && !strings.Contains(ids, id) {
					ids += id
				}
				p.endpoints[0].Redial()
			}
			return ids
		}
		backends.Store(&[]*bufconn.Listener{x})
		if e := m.survey(t.Context()); e != nil {
			t.Fatal(e)
		}
		got := []string{admitted(20, y, y, y, x), admitted(1, x), admitted(2, y), admitted(10, y), admitted(10, x)}
		if strings.Contains(got[0], "y") || strings.Join(got[1:], ",") != "x,,y,x" {
			t.Errorf("calls have gone to %q", got)
		}
	})
}

func TestPoolDistrustsAddressWithoutIDOnceItsClusterIsFinalized(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		listeners := map[string]*bufconn.Listener{
			"a:1": (&identifiedNode{id: "x"}).listen(t), "b:1": new(identifiedNode).listen(t),
		}
		dial := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return listeners[address].DialContext(ctx)
		})
		p := openWith(t, Options{Endpoints: []string{"a:1"}, DialOptions: []grpc.DialOption{dial}})
		if e := p.Options.membership.survey(t.Context()); e != nil {
			t.Fatal(e)
		}
		p.Options.level.Store(MinLevel)
		if p.Options.membership.admit(t.Context(), must[*Server](t)(p.server("b:1"))) == nil {
			t.Error("the address may receive calls")
		}
	})
}
