package admin

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

// Checks implements the gRPC health service, using the same rules as /readyz.
type Checks struct {
	*health.Server  // stores the latest status and notifies watchers
	notReadyReasons func(context.Context) []string

	mu        sync.Mutex
	checkedAt time.Time // when readiness was last evaluated
}

// statusTTL is how long a readiness result is cached.
const statusTTL = 500 * time.Millisecond

// Checks returns the gRPC health service for this server.
func (s *Server) Checks() *Checks {
	return &Checks{Server: health.NewServer(), notReadyReasons: s.notReadyReasons}
}

// refresh checks again whether the node is ready, unless the cached result is still fresh. The
// check continues even if ctx is cancelled, because other callers share its result.
func (c *Checks) refresh(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.checkedAt) < statusTTL {
		return
	}
	servingStatus := healthpb.HealthCheckResponse_SERVING
	if len(c.notReadyReasons(context.WithoutCancel(ctx))) > 0 {
		servingStatus = healthpb.HealthCheckResponse_NOT_SERVING
	}
	c.SetServingStatus("", servingStatus)
	c.checkedAt = time.Now()
}

// Check implements healthpb.HealthServer.
func (c *Checks) Check(ctx context.Context, r *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	c.refresh(ctx)
	return c.Server.Check(ctx, r)
}

// List implements healthpb.HealthServer.
func (c *Checks) List(ctx context.Context, r *healthpb.HealthListRequest) (*healthpb.HealthListResponse, error) {
	c.refresh(ctx)
	return c.Server.List(ctx, r)
}

// Watch implements healthpb.HealthServer.
func (c *Checks) Watch(
	r *healthpb.HealthCheckRequest, stream grpc.ServerStreamingServer[healthpb.HealthCheckResponse],
) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	c.refresh(ctx)
	go func() {
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				c.refresh(ctx)
			case <-ctx.Done():
				return
			}
		}
	}()
	return c.Server.Watch(r, stream)
}
