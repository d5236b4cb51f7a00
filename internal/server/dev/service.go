package dev

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// service implements almanacv1.DevServer.
type service struct {
	almanacv1.UnsafeDevServer
	clock  *Clock
	status func(context.Context, error) error
}

// register adds the service to one of the node's servers, before any of them serves.
func (c *Clock) register(r auth.Registrar, t node.Time) {
	c.time = t
	r.Methods = auth.Methods{
		almanacv1.Dev_Now_FullMethodName:     auth.Unmetered(auth.Always(rbac.OnCluster(rbac.View))),
		almanacv1.Dev_Advance_FullMethodName: auth.Recorded(auth.Always(rbac.OnCluster(rbac.Admin))),
	}
	almanacv1.RegisterDevServer(&r, &service{clock: c, status: r.Status})
}

// Now implements almanacv1.DevServer.
func (s *service) Now(ctx context.Context, _ *almanacv1.DevNowRequest) (*almanacv1.DevNowResponse, error) {
	ms, err := s.clock.Now(ctx)
	if err != nil {
		return nil, s.status(ctx, err)
	}
	return &almanacv1.DevNowResponse{NowMs: ms}, nil
}

// Advance implements almanacv1.DevServer.
func (s *service) Advance(
	ctx context.Context, r *almanacv1.DevAdvanceRequest,
) (_ *almanacv1.DevAdvanceResponse, err error) {
	var ms int64
	switch target := r.GetTarget().(type) {
	case *almanacv1.DevAdvanceRequest_ByMs:
		ms, err = s.clock.AdvanceBy(ctx, target.ByMs)
	case *almanacv1.DevAdvanceRequest_ToMs:
		ms, err = s.clock.AdvanceTo(ctx, target.ToMs)
	default:
		if err = errNoTarget; r.GetNext() {
			ms, err = s.clock.Next(ctx)
		}
	}
	if err != nil {
		return nil, s.status(ctx, err)
	}
	return &almanacv1.DevAdvanceResponse{NowMs: ms}, nil
}

var errNoTarget = fault.New(fault.Invalid, "the advance has no target").WithRemedy("set by_ms, to_ms or next")
