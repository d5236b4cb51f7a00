package grpcapi

import (
	"cmp"
	"context"
	"fmt"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Locks implements almanacv1.ClusterServer.
func (s *clusterServer) Locks(ctx context.Context, r *almanacv1.LocksRequest) (*almanacv1.LocksResponse, error) {
	req := &wire.LocksRequest{
		Range:  base.RangeID(r.RangeId),
		Before: base.MaxTimestamp,
		Limit:  min(cmp.Or(r.Limit, diagnosis.MaxLocks), diagnosis.MaxLocks),
	}
	if r.Keyspace != "" {
		k, err := keyspaceNamed(ctx, s.catalogue, r.Keyspace)
		if err != nil {
			return nil, s.status(err)
		}
		req.Spans = append(req.Spans, keys.KeyspaceSpan(k.ID))
	}
	if r.Topic != "" {
		t, err := topicNamed(ctx, s.events, r.Topic)
		if err != nil {
			return nil, s.status(err)
		}
		req.Spans = append(req.Spans, t.Span())
	}
	if len(req.Spans) == 0 {
		req.Spans = []base.Span{{}}
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return nil, s.status(err)
	}
	found, err := s.inspector.Locks(ctx, reply.Reports, req)
	if err != nil {
		return nil, s.status(err)
	}
	names, err := s.owners(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.LocksResponse{Total: found.Total}
	for _, n := range found.Unresponsive {
		resp.MissingNodeIds = append(resp.MissingNodeIds, uint64(n))
	}
	for i := range found.List {
		l := &found.List[i]
		x := &almanacv1.Lock{
			RangeId:        uint64(l.Range),
			Kind:           lockKinds[l.Kind],
			Id:             fmt.Sprintf("%016x", l.Attempt.Random),
			HeldMs:         l.Held.Milliseconds(),
			PrimaryRangeId: uint64(l.PrimaryRange),
			State:          l.State,
		}
		if in, key, err := keys.DecodeUser(l.Key); err == nil {
			x.Keyspace = names.keyspaces[in].Name
			x.Key = s.visibleKey(ctx, x.Keyspace, key)
		}
		for _, id := range l.WaitsFor {
			x.WaitsFor = append(x.WaitsFor, uint64(id))
		}
		resp.Locks = append(resp.Locks, x)
	}
	return resp, nil
}

// lockKinds maps each kind of lock to its name in the API.
var lockKinds = map[wire.LockKind]string{wire.KeyLock: "key", wire.EventLock: "event"}
