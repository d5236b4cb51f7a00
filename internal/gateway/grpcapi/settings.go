package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Settings implements almanacv1.ClusterServer.
func (s *clusterServer) Settings(
	ctx context.Context, _ *almanacv1.SettingsRequest,
) (*almanacv1.SettingsResponse, error) {
	list, err := s.settings(ctx, &wire.PlacementRequest{Settings: true})
	return &almanacv1.SettingsResponse{Settings: list}, err
}

// Set implements almanacv1.ClusterServer.
func (s *clusterServer) Set(ctx context.Context, r *almanacv1.SetRequest) (*almanacv1.SetResponse, error) {
	list, err := s.settings(ctx, &wire.PlacementRequest{Set: &catalogue.Setting{Name: r.Name, Value: r.Value}})
	resp := &almanacv1.SetResponse{}
	for _, x := range list {
		if x.Name == r.Name {
			resp.Setting = x
		}
	}
	return resp, err
}

func (s *clusterServer) settings(
	ctx context.Context, req *wire.PlacementRequest,
) (list []*almanacv1.Setting, err error) {
	reply, err := s.catalogue.CallPlacement(ctx, req)
	if err != nil {
		return nil, s.status(err)
	}
	for _, x := range reply.Settings {
		list = append(list, &almanacv1.Setting{Name: x.Name, Value: x.Value, Default: x.Default, Meaning: x.Meaning})
	}
	return list, nil
}
