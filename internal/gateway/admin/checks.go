package admin

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

// Checks answers gRPC's health checks by the same rules as /readyz.
type Checks struct {
	*health.Server // keeps the last answer, and tells it to those who watch
	unready        func(context.Context) []string

	mu sync.Mutex
	at time.Time // of the last look
}

// lookAgain is how old an answer may be.
const lookAgain = 500 * time.Millisecond

// Checks returns a service that answers health checks.
func (s *Server) Checks() *Checks { return &Checks{Server: health.NewServer(), unready: s.unready} }

// look finds out whether the node is ready. Callers share the answer, so it does not depend on ctx.
func (c *Checks) look(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.at) < lookAgain {
		return
	}
	is := healthpb.HealthCheckResponse_SERVING
	if len(c.unready(context.WithoutCancel(ctx))) > 0 {
		is = healthpb.HealthCheckResponse_NOT_SERVING
	}
	c.SetServingStatus("", is)
	c.at = time.Now()
}

// Check implements healthpb.HealthServer.
func (c *Checks) Check(ctx context.Context, r *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	c.look(ctx)
	return c.Server.Check(ctx, r)
}

// List implements healthpb.HealthServer.
func (c *Checks) List(ctx context.Context, r *healthpb.HealthListRequest) (*healthpb.HealthListResponse, error) {
	c.look(ctx)
	return c.Server.List(ctx, r)
}

// Watch implements healthpb.HealthServer.
func (c *Checks) Watch(
	r *healthpb.HealthCheckRequest, stream grpc.ServerStreamingServer[healthpb.HealthCheckResponse],
) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	c.look(ctx)
	go func() {
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				c.look(ctx)
			case <-ctx.Done():
				return
			}
		}
	}()
	return c.Server.Watch(r, stream)
}
