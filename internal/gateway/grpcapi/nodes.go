package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// Drain implements almanacv1.ClusterServer.
func (s *clusterServer) Drain(ctx context.Context, r *almanacv1.DrainRequest) (*almanacv1.DrainResponse, error) {
	do := wire.DrainNode
	if r.OnlyLeaders {
		do = wire.DrainLeaders
	}
	n, err := s.changeNode(ctx, r.NodeId, do)
	return &almanacv1.DrainResponse{Node: n}, err
}

// Undrain implements almanacv1.ClusterServer.
func (s *clusterServer) Undrain(ctx context.Context, r *almanacv1.UndrainRequest) (*almanacv1.UndrainResponse, error) {
	n, err := s.changeNode(ctx, r.NodeId, wire.Undrain)
	return &almanacv1.UndrainResponse{Node: n}, err
}

// Remove implements almanacv1.ClusterServer.
func (s *clusterServer) Remove(ctx context.Context, r *almanacv1.RemoveRequest) (*almanacv1.RemoveResponse, error) {
	n, err := s.changeNode(ctx, r.NodeId, wire.RemoveNode)
	return &almanacv1.RemoveResponse{Node: n}, err
}

// Leave implements almanacv1.ClusterServer.
func (s *clusterServer) Leave(ctx context.Context, r *almanacv1.LeaveRequest) (*almanacv1.LeaveResponse, error) {
	own := uint64(s.node.Status().ID)
	if r.NodeId != 0 && r.NodeId != own {
		return nil, s.status(fault.New(fault.Invalid,
			"a request to leave must be sent to the node that is leaving (node %d), but this is node %d",
			r.NodeId, own).
			WithRemedy("send the request to node %d itself", r.NodeId))
	}
	n, err := s.changeNode(ctx, own, wire.DrainNode)
	if err == nil && n.State == string(allocator.Drained) {
		n, err = s.changeNode(ctx, own, wire.RemoveNode)
	}
	return &almanacv1.LeaveResponse{Node: n}, err
}

// changeNode asks the placement service to drain, undrain or remove a node, and returns the node's
// new state.
func (s *clusterServer) changeNode(ctx context.Context, id uint64, do wire.NodeVerb) (*almanacv1.Node, error) {
	reply, err := s.catalogue.CallPlacement(ctx,
		&wire.PlacementRequest{NodeOrder: &wire.NodeOrder{Node: base.NodeID(id), Do: do}})
	if err != nil {
		return nil, s.status(err)
	}
	for i := range reply.Reports {
		if r := &reply.Reports[i]; uint64(r.Node.Node) == id {
			return apimsg.Node(r), nil
		}
	}
	return &almanacv1.Node{NodeId: id, State: string(allocator.Removed)}, nil
}
