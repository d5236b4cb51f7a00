package grpcapi

import (
	"bytes"
	"context"
	"math"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Chains implements almanacv1.ClusterServer.
func (s *clusterServer) Chains(ctx context.Context, r *almanacv1.ChainsRequest) (*almanacv1.ChainsResponse, error) {
	req, of := &wire.PlacementRequest{Chain: base.RangeID(r.RangeId)}, catalogue.RangesSpan()
	var keyspace base.KeyspaceID
	if r.Keyspace != "" {
		k, err := keyspaceNamed(ctx, s.catalogue, r.Keyspace)
		if err != nil {
			return nil, s.status(err)
		}
		keyspace, of = k.ID, catalogue.RangesOf(keys.KeyspaceSpan(k.ID))
	}
	var topic base.TopicID
	if r.Topic != "" {
		t, err := topicNamed(ctx, s.events, r.Topic)
		if err != nil {
			return nil, s.status(err)
		}
		topic, of = t.ID, catalogue.RangesOf(t.Span())
	}
	if r.RangeId == 0 {
		req.Chains, req.Of = true, of
		page, err := s.pageStart(ctx, r.Page)
		if err != nil {
			return nil, s.status(err)
		}
		if bytes.Compare(page, req.Of.Start) > 0 {
			req.Of.Start = page
		}
	}
	reply, err := s.catalogue.CallPlacement(ctx, req)
	if err != nil {
		return nil, s.status(err)
	}
	all, err := s.owners(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.ChainsResponse{Next: s.pageToken(ctx, reply.Next)}
	for i := range reply.Chains {
		c := &reply.Chains[i]
		if keyspace == 0 && topic == 0 || c.Keyspace == keyspace && c.Topic == topic {
			info := chainInfo(c)
			info.Keyspace, info.Topic = all.keyspaces[c.Keyspace].Name, all.topics[c.Topic].Name
			resp.Chains = append(resp.Chains, info)
		}
	}
	return resp, nil
}

// ChangeChain implements almanacv1.ClusterServer.
func (s *clusterServer) ChangeChain(
	ctx context.Context, r *almanacv1.ChangeChainRequest,
) (*almanacv1.ChangeChainResponse, error) {
	req := &allocator.ChainOrder{Range: base.RangeID(r.RangeId), AcceptDataLoss: r.AcceptDataLoss, DryRun: r.DryRun}
	nodes := make([]uint64, 1)
	switch change := r.Change.(type) {
	case *almanacv1.ChangeChainRequest_Reorder:
		req.Do, nodes = allocator.ReorderChain, change.Reorder.GetNodeIds()
	case *almanacv1.ChangeChainRequest_Add:
		req.Do, nodes[0], req.At = allocator.ExtendChain, change.Add, uint8(min(r.AddAt, math.MaxUint8))
	case *almanacv1.ChangeChainRequest_Remove:
		req.Do, nodes[0] = allocator.ShortenChain, change.Remove
	case *almanacv1.ChangeChainRequest_Recover:
		req.Do, nodes[0] = allocator.RecoverChain, change.Recover
	case *almanacv1.ChangeChainRequest_Discard:
		req.Do, nodes[0] = allocator.DiscardChain, change.Discard
	default:
		return nil, s.status(fault.New(fault.Invalid, "the request specifies no change to the chain").
			WithRemedy("set one of reorder, add, remove, recover or discard"))
	}
	for _, n := range nodes {
		req.Nodes = append(req.Nodes, base.NodeID(n))
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{ChainOrder: req})
	if err != nil {
		return nil, s.status(err)
	}
	now, err := s.Chains(ctx, &almanacv1.ChainsRequest{RangeId: r.RangeId})
	if err != nil && !r.DryRun {
		return nil, s.status(fault.Partial(err, "the chain may have been changed, but reading its new state failed",
			"see `almanac cluster chains`"))
	}
	if err != nil {
		return nil, err
	}
	return &almanacv1.ChangeChainResponse{Chain: now.Chains[0], Loses: reply.Loses}, nil
}

func chainInfo(c *allocator.ChainState) *almanacv1.Chain {
	x := &almanacv1.Chain{
		RangeId:        uint64(c.Range),
		Epoch:          c.Epoch,
		Term:           c.Term,
		Effective:      true,
		State:          c.State,
		WaitingFor:     c.Waits,
		TargetReplicas: uint32(c.Wanted),
	}
	for i := range c.Members {
		m := &c.Members[i]
		info := &almanacv1.ChainMember{
			NodeId:      uint64(m.Node),
			ReplicaId:   uint64(m.Replica),
			Role:        m.Role.String(),
			Epoch:       m.Report.ConfigEpoch,
			Active:      m.Report.Active,
			Last:        m.Report.Last,
			Saved:       m.Report.Saved,
			Commit:      m.Report.Commit,
			Applied:     m.Report.Applied,
			Dirty:       m.Report.Last - min(m.Report.Applied, m.Report.Last),
			LeaseMs:     m.Lease.Milliseconds(),
			Why:         m.Reason,
			WritesShare: uint32(m.Writes),
			LagBytes:    c.Lag(m),
		}
		if m.Role.Writes() {
			if x.Head == 0 {
				x.Head = info.NodeId
			}
			info.Position, x.Tail = uint32(i+1), info.NodeId
			x.Effective = x.Effective && m.Report.Effective && m.Report.ConfigEpoch == c.Epoch
		}
		x.Members = append(x.Members, info)
	}
	return x
}
