package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Move implements almanacv1.ClusterServer.
func (s *clusterServer) Move(ctx context.Context, r *almanacv1.MoveRequest) (*almanacv1.MoveResponse, error) {
	if r.From == 0 {
		return nil, s.status(fault.New(fault.Invalid,
			"the request must specify the node from which to move the replica").
			WithRemedy("run `almanac cluster ranges` to see which nodes have the range's replicas"))
	}
	m := &catalogue.Move{Range: base.RangeID(r.RangeId), From: base.NodeID(r.From), To: base.NodeID(r.To)}
	_, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Move: m})
	return &almanacv1.MoveResponse{OperatorId: r.RangeId}, s.status(err)
}

// TransferLeader implements almanacv1.ClusterServer.
func (s *clusterServer) TransferLeader(
	ctx context.Context, r *almanacv1.TransferLeaderRequest,
) (*almanacv1.TransferLeaderResponse, error) {
	m := &catalogue.Move{Range: base.RangeID(r.RangeId), To: base.NodeID(r.NodeId)}
	_, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Move: m})
	return &almanacv1.TransferLeaderResponse{}, s.status(err)
}

// Operators implements almanacv1.ClusterServer.
func (s *clusterServer) Operators(
	ctx context.Context, r *almanacv1.OperatorsRequest,
) (*almanacv1.OperatorsResponse, error) {
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Operators: true})
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.OperatorsResponse{}
	for i := range reply.Operators {
		if o := &reply.Operators[i]; o.Runs || r.All {
			resp.Operators = append(resp.Operators, operator(o))
		}
	}
	resp.Total = uint32(len(resp.Operators))
	resp.Operators = apimsg.First(resp.Operators, r.Limit)
	return resp, nil
}

func operator(o *wire.Operator) *almanacv1.Operator {
	x := &almanacv1.Operator{
		Id:       uint64(o.Range),
		RangeId:  uint64(o.Range),
		Kind:     o.Kind,
		Origin:   "planner",
		State:    "waiting",
		Steps:    o.Steps(),
		Step:     uint32(o.Step),
		Reason:   o.Reason,
		Progress: uint32(o.Percent),
		AgeMs:    o.Age.Milliseconds(),
	}
	if o.Ordered {
		x.Origin = "user"
	}
	if o.Stuck {
		x.State = "stuck"
	} else if o.Runs {
		x.State = "running"
	}
	return x
}

// CancelOperator implements almanacv1.ClusterServer.
func (s *clusterServer) CancelOperator(
	ctx context.Context, r *almanacv1.CancelOperatorRequest,
) (*almanacv1.CancelOperatorResponse, error) {
	if r.Id == 0 {
		return nil, s.status(fault.New(fault.Invalid, "the request must specify the ID of the operator to cancel").
			WithRemedy("see `almanac cluster operators`"))
	}
	_, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{CancelMove: base.RangeID(r.Id)})
	return &almanacv1.CancelOperatorResponse{}, s.status(err)
}
