package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// Upgrades finalizes rolling upgrades; see upgrade.Upgrades.
type Upgrades interface {
	diagnosis.Upgrades
	Level(ctx context.Context, atLeast uint32) (uint32, error)
	Finalize(context.Context) (changed bool, err error)
	Delay(context.Context) (allocator.Setting, error)
	SetDelay(ctx context.Context, value string) (allocator.Setting, error)
}

// Finalize implements almanacv1.ClusterServer.
func (s *clusterServer) Finalize(
	ctx context.Context, _ *almanacv1.FinalizeRequest,
) (*almanacv1.FinalizeResponse, error) {
	changed, err := s.upgrades.Finalize(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.FinalizeResponse{Changed: changed}, nil
}

// Level implements almanacv1.ClusterServer.
func (s *clusterServer) Level(ctx context.Context, r *almanacv1.LevelRequest) (*almanacv1.LevelResponse, error) {
	level, err := s.upgrades.Level(ctx, r.AtLeast)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.LevelResponse{Level: level}, nil
}
