package grpcapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// keyspacesServer is the Keyspaces service.
type keyspacesServer struct {
	almanacv1.UnsafeKeyspacesServer
	*errorEncoder
	keys       Keys
	catalogue  Catalogue
	authorizer *auth.Authorizer
	limits     *Limits
}

// Create implements almanacv1.KeyspacesServer.
func (s *keyspacesServer) Create(
	ctx context.Context, r *almanacv1.KeyspacesCreateRequest,
) (*almanacv1.KeyspacesCreateResponse, error) {
	protocol, err := protocolOf(r.Protocol)
	if err != nil {
		return nil, s.status(err)
	}
	req := &wire.CreateKeyspace{Name: r.Name, Protocol: protocol, Replicas: int(r.Replicas), SplitBytes: r.SplitBytes,
		IfNotExists: r.IfNotExists,
		Domains:     catalogue.Domains{In: r.In, LeadersIn: r.LeadersIn}, History: (*catalogue.History)(r.HistoryMs)}
	if r.QuotaBytes != 0 {
		req.Quota = &r.QuotaBytes
	}
	if req.Cuts, err = s.splitKeys(r.Ranges, r.SplitAt); err == nil {
		err = req.Check()
	}
	if err != nil {
		return nil, s.status(err)
	}
	made, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{CreateKeyspace: req})
	if err != nil {
		return nil, s.status(err)
	}
	k, err := s.describe(ctx, r.Name)
	if made.Created {
		err = fault.Partial(err, "the keyspace was created, but reading its new state failed",
			"see `almanac keyspace list`")
	}
	return &almanacv1.KeyspacesCreateResponse{Keyspace: k, Created: made.Created, Pending: made.Pending}, s.status(err)
}

// protocolOf parses the name of a replication protocol. An empty name means Raft.
func protocolOf(name string) (base.Protocol, error) {
	for _, p := range [...]base.Protocol{base.ProtocolRaft, base.ProtocolChain} {
		if name == p.String() || name == "" {
			return p, nil
		}
	}
	return 0, fault.New(fault.Invalid, "unknown replication protocol %q", name).WithRemedy("use raft or chain")
}

// optionalProtocol parses the name of a replication protocol, taken from a request that alters a
// keyspace or topic. If the name is nil, it returns 0, which means "keep the current protocol".
func optionalProtocol(name *string) (base.Protocol, error) {
	if name == nil {
		return 0, nil
	}
	return protocolOf(*name)
}

// Alter implements almanacv1.KeyspacesServer.
func (s *keyspacesServer) Alter(
	ctx context.Context, r *almanacv1.KeyspacesAlterRequest,
) (*almanacv1.KeyspacesAlterResponse, error) {
	req := &wire.AlterKeyspace{Name: r.Name, Protected: r.Protected, SplitBytes: r.SplitBytes, Quota: r.QuotaBytes,
		DomainChange: wire.DomainChange{In: r.In, LeadersIn: r.LeadersIn},
		History:      (*catalogue.History)(r.HistoryMs)}
	if r.Replicas != nil {
		n := int(*r.Replicas)
		req.Replicas = &n
	}
	var err error
	if req.Protocol, err = optionalProtocol(r.Protocol); err != nil {
		return nil, s.status(err)
	}
	cuts, err := s.splitKeys(r.Ranges, r.SplitAt)
	if err == nil {
		err = req.Check()
	}
	if err != nil {
		return nil, s.status(err)
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{AlterKeyspace: req})
	if err != nil {
		return nil, s.status(err)
	}
	for i, cut := range cuts {
		cuts[i] = keys.User(reply.Keyspace.ID, cut)
	}
	if err := s.catalogue.SplitAt(ctx, slices.CompactFunc(cuts, bytes.Equal)); err != nil {
		return nil, s.status(fault.Partial(err, "the keyspace was changed, but not all its ranges were split",
			"retry the request"))
	}
	k, err := s.describe(ctx, r.Name)
	err = fault.Partial(err, "the keyspace was changed, but reading its new state failed",
		"see `almanac keyspace list`")
	return &almanacv1.KeyspacesAlterResponse{Keyspace: k}, s.status(err)
}

// Describe implements almanacv1.KeyspacesServer.
func (s *keyspacesServer) Describe(
	ctx context.Context, r *almanacv1.KeyspacesDescribeRequest,
) (*almanacv1.KeyspacesDescribeResponse, error) {
	k, err := s.describe(ctx, r.Name)
	return &almanacv1.KeyspacesDescribeResponse{Keyspace: k}, s.status(err)
}

// List implements almanacv1.KeyspacesServer.
func (s *keyspacesServer) List(
	ctx context.Context, r *almanacv1.KeyspacesListRequest,
) (*almanacv1.KeyspacesListResponse, error) {
	all, err := s.catalogue.Keyspaces(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	v, err := diagnosis.SurveyRanges(ctx, s.catalogue, catalogue.RangesSpan())
	if err != nil {
		return nil, s.status(err)
	}
	all = filterAuthorized(ctx, s.authorizer, all, func(k *catalogue.Keyspace) rbac.Grant {
		return rbac.OnKeyspace(rbac.See, k.Name)
	})
	list, total := paginate(r, all, func(k *catalogue.Keyspace) string { return k.Name })
	resp := &almanacv1.KeyspacesListResponse{Total: total}
	for i := range list {
		resp.Keyspaces = append(resp.Keyspaces, keyspaceInfo(v, &list[i]))
	}
	return resp, s.status(s.addLiveBytes(ctx, resp.Keyspaces...))
}

// addLiveBytes sets the field LiveBytes of keyspaces.
func (s *keyspacesServer) addLiveBytes(ctx context.Context, list ...*almanacv1.Keyspace) error {
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Usage: true})
	if err != nil {
		return err
	}
	live := make(map[uint64]uint64, len(reply.Usage))
	for _, u := range reply.Usage {
		live[uint64(u.Keyspace)] = u.Live
	}
	for _, k := range list {
		k.LiveBytes = live[k.KeyspaceId]
	}
	return nil
}

// Delete implements almanacv1.KeyspacesServer.
func (s *keyspacesServer) Delete(
	ctx context.Context, r *almanacv1.KeyspacesDeleteRequest,
) (*almanacv1.KeyspacesDeleteResponse, error) {
	if err := catalogue.CheckName("keyspace", r.Name); err != nil {
		return nil, s.status(err)
	}
	err := s.authorizeDeletion(ctx, r.Name)
	if err == nil {
		_, err = s.catalogue.CallPlacement(ctx,
			&wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: r.Name}})
	}
	return &almanacv1.KeyspacesDeleteResponse{}, s.status(err)
}

// authorizeDeletion requires the permission admin if a keyspace has a quota, because its tenant
// could otherwise recreate it without one.
func (s *keyspacesServer) authorizeDeletion(ctx context.Context, name string) error {
	if s.authorizer.May(ctx, rbac.OnCluster(rbac.Admin)) {
		return nil
	}
	k, err := keyspaceNamed(ctx, s.catalogue, name)
	if err != nil || k.QuotaBytes == 0 {
		return err
	}
	return s.authorizer.Authorize(ctx, almanacv1.Keyspaces_Delete_FullMethodName, needsAdmin, nil)
}

// Compact implements almanacv1.KeyspacesServer.
func (s *keyspacesServer) Compact(
	ctx context.Context, r *almanacv1.KeyspacesCompactRequest,
) (*almanacv1.KeyspacesCompactResponse, error) {
	id, err := s.keys.Keyspace(ctx, r.Name)
	if err != nil {
		return nil, s.status(err)
	}
	now, err := s.keys.Compact(ctx, id, base.Timestamp(r.Revision))
	at, _ := base.Timestamp(r.Revision).PrintedFrom()
	return &almanacv1.KeyspacesCompactResponse{Revision: uint64(cmp.Or(at, now).Ceil())}, s.status(err)
}

func (s *keyspacesServer) describe(ctx context.Context, name string) (*almanacv1.Keyspace, error) {
	if err := catalogue.CheckName("keyspace", name); err != nil {
		return nil, err
	}
	k, err := keyspaceNamed(ctx, s.catalogue, name)
	if err != nil {
		return nil, err
	}
	v, err := diagnosis.SurveyRanges(ctx, s.catalogue, catalogue.RangesOf(keys.KeyspaceSpan(k.ID)))
	if err != nil {
		return nil, err
	}
	info := keyspaceInfo(v, k)
	return info, s.addLiveBytes(ctx, info)
}

func keyspaceInfo(v *diagnosis.Survey, k *catalogue.Keyspace) *almanacv1.Keyspace {
	sum := v.Of(k.ID, 0)
	return &almanacv1.Keyspace{
		Name:           k.Name,
		KeyspaceId:     uint64(k.ID),
		Protocol:       k.Protocol.String(),
		Replicas:       targetReplicas(k.Replicas, len(v.Nodes)),
		SplitBytes:     k.SplitBytes,
		In:             k.In,
		LeadersIn:      k.LeadersIn,
		Ranges:         sum.Ranges,
		RangesLeft:     sum.Left,
		Bytes:          sum.Bytes,
		HistoryMs:      int64(k.History),
		HistorySinceMs: k.SinceMS,
		Protected:      k.Protected,
		OldBytes:       sum.Old,
		QuotaBytes:     k.QuotaBytes,
	}
}

// splitKeys returns the sorted keys at which to pre-split a keyspace. A request gives either
// explicit split keys or a number of ranges, n. In the second case, the returned keys divide all
// possible keys evenly into n ranges.
func (s *keyspacesServer) splitKeys(n uint32, at [][]byte) ([][]byte, error) {
	switch {
	case n > 0 && len(at) > 0:
		return nil, fault.New(fault.Invalid, "the fields ranges and split_at are both set").
			WithRemedy("set only one of them")
	case n > catalogue.MaxCuts+1:
		return nil, fault.New(fault.Invalid, "cannot pre-split a keyspace into %d ranges",
			n).WithRemedy("request at most %d ranges; ranges split automatically as they grow", catalogue.MaxCuts+1)
	}
	cuts := slices.SortedFunc(slices.Values(at), bytes.Compare)
	for _, key := range cuts {
		if err := s.limits.checkKey(key); err != nil {
			return nil, err
		}
	}
	for i := uint32(1); i < n; i++ {
		cuts = append(cuts, bytes.TrimRight(binary.BigEndian.AppendUint16(nil, uint16(i<<16/n)), "\x00"))
	}
	return cuts, nil
}
