package grpcapi

import (
	"context"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/internal/core/base"
)

// identityService is the name of both the health check and the header that report the cluster's ID.
const identityService = "almanac-cluster"

// Identity adds a check to the health service that only reports the cluster's ID. A client makes it
// before it trusts an address, so it must need no credentials.
type Identity struct {
	healthpb.HealthServer
	Cluster base.ClusterID
}

// Check implements healthpb.HealthServer.
func (i Identity) Check(ctx context.Context, r *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	if r.GetService() != identityService {
		return i.HealthServer.Check(ctx, r)
	}
	err := grpc.SetHeader(ctx, metadata.Pairs(identityService, i.Cluster.String()))
	return &healthpb.HealthCheckResponse{Status: healthpb.HealthCheckResponse_SERVING}, err
}
