package grpcapi

import (
	"cmp"
	"context"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/upgrade"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Settings implements almanacv1.ClusterServer.
func (s *clusterServer) Settings(
	ctx context.Context, _ *almanacv1.SettingsRequest,
) (*almanacv1.SettingsResponse, error) {
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Settings: true})
	if err != nil {
		return nil, s.status(err)
	}
	delay, err := s.upgrades.Delay(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.SettingsResponse{}
	for _, x := range append(reply.Settings, delay) {
		resp.Settings = append(resp.Settings, settingMessage(x))
	}
	slices.SortFunc(resp.Settings, func(a, b *almanacv1.Setting) int { return cmp.Compare(a.Name, b.Name) })
	return resp, nil
}

// Set implements almanacv1.ClusterServer.
func (s *clusterServer) Set(ctx context.Context, r *almanacv1.SetRequest) (*almanacv1.SetResponse, error) {
	if r.Name == upgrade.DelaySetting {
		delay, err := s.upgrades.SetDelay(ctx, r.Value)
		if err != nil {
			return nil, s.status(err)
		}
		return &almanacv1.SetResponse{Setting: settingMessage(delay)}, nil
	}
	reply, err := s.catalogue.CallPlacement(ctx,
		&wire.PlacementRequest{Set: &catalogue.Setting{Name: r.Name, Value: r.Value}})
	if err != nil {
		if f := fault.As(err); f.Kind == fault.NotFound { // the remedy lists the settings of the placement service
			err = fault.New(f.Kind, "%s", f.Text).WithRemedy("%s, %s", f.Remedy, upgrade.DelaySetting)
		}
		return nil, s.status(err)
	}
	resp := &almanacv1.SetResponse{}
	for _, x := range reply.Settings {
		if x.Name == r.Name {
			resp.Setting = settingMessage(x)
		}
	}
	return resp, nil
}

func settingMessage(x allocator.Setting) *almanacv1.Setting {
	return &almanacv1.Setting{Name: x.Name, Value: x.Value, Default: x.Default, Meaning: x.Meaning}
}
