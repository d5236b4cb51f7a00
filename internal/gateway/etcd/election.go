package etcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/watch"
)

// These are etcd's errors, whose texts its clients compare.
var (
	errNoLeaderKey = status.Error(codes.Unknown, `"leader" field must be provided`)
	errNotLeader   = status.Error(codes.Unknown, "election: not leader")
	errNoLeader    = status.Error(codes.Unknown, "election: no leader")
)

// electionServer implements etcd's Election service. The leader is the holder of a lockQueue.
type electionServer struct {
	*Server
	electionpb.UnimplementedElectionServer
}

// Campaign implements electionpb.ElectionServer.
func (s *electionServer) Campaign(
	ctx context.Context, r *electionpb.CampaignRequest,
) (*electionpb.CampaignResponse, error) {
	c, err := s.joinQueue(ctx, r.Name, r.Lease, r.Value)
	if err != nil {
		return nil, err
	}
	r.Value = nil // the memory budget does not count it during the wait
	if _, err := c.acquire(ctx, electionpb.Election_Campaign_FullMethodName); err != nil {
		return nil, err
	}
	return &electionpb.CampaignResponse{
		Header: s.header(base.Timestamp(c.written)),
		Leader: &electionpb.LeaderKey{Name: r.Name, Key: c.key, Rev: c.created, Lease: c.lease},
	}, nil
}

// Proclaim implements electionpb.ElectionServer.
func (s *electionServer) Proclaim(
	ctx context.Context, r *electionpb.ProclaimRequest,
) (*electionpb.ProclaimResponse, error) {
	lease := r.Leader.GetLease()
	// A key without a lease would lead forever.
	put := &pb.PutRequest{Key: r.Leader.GetKey(), Value: r.Value, Lease: lease, IgnoreLease: lease == 0}
	result, err := s.writeAsLeader(ctx, r.Leader, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	if err != nil {
		return nil, err
	}
	if !result.Succeeded {
		return nil, errNotLeader
	}
	return &electionpb.ProclaimResponse{Header: result.Header}, nil
}

// Resign implements electionpb.ElectionServer. It also succeeds if the leadership has ended.
func (s *electionServer) Resign(ctx context.Context, r *electionpb.ResignRequest) (*electionpb.ResignResponse, error) {
	s.authorizer.MeterOf(ctx).ChargeRequest()
	removal := &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: r.Leader.GetKey()}}
	result, err := s.writeAsLeader(ctx, r.Leader, &pb.RequestOp{Request: removal})
	if err != nil {
		return nil, err
	}
	return &electionpb.ResignResponse{Header: result.Header}, nil
}

// writeAsLeader performs an operation if the leader's key still exists.
func (s *electionServer) writeAsLeader(
	ctx context.Context, leader *electionpb.LeaderKey, op *pb.RequestOp,
) (*pb.TxnResponse, error) {
	if leader == nil {
		return nil, errNoLeaderKey
	}
	exists := &pb.Compare{
		Key: leader.Key, Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: leader.Rev},
	}
	txn := &pb.TxnRequest{Compare: []*pb.Compare{exists}, Success: []*pb.RequestOp{op}}
	return (&kvServer{Server: s.Server}).Txn(ctx, txn)
}

// Leader implements electionpb.ElectionServer.
func (s *electionServer) Leader(ctx context.Context, r *electionpb.LeaderRequest) (*electionpb.LeaderResponse, error) {
	found, err := (&kvServer{Server: s.Server}).Range(ctx, holderRequest(r.Name))
	if err != nil {
		return nil, err
	}
	if len(found.Kvs) == 0 {
		return nil, errNoLeader
	}
	return &electionpb.LeaderResponse{Header: found.Header, Kv: found.Kvs[0]}, nil
}

// Observe implements electionpb.ElectionServer. It reads the leader at the revision of each change,
// so the client receives every leader and every value, in order.
func (s *electionServer) Observe(r *electionpb.LeaderRequest, client electionpb.Election_ObserveServer) error {
	ctx, cancel := s.streamContext(client.Context())
	defer cancel(nil)
	q, err := s.openQueue(ctx, r.Name)
	if err != nil {
		return err
	}
	var changed base.Timestamp // 0 means the latest revision
	for {
		watched, revision, err := q.sendLeader(ctx, client, changed)
		if err == nil {
			changed, err = q.awaitChange(ctx, revision, watch.Request{Span: watched})
		}
		switch {
		case ctx.Err() != nil:
			return streamStatus(ctx)
		case fault.KindOf(err) == fault.Compacted:
			changed = 0
		case err != nil:
			return keyspaceStatus(ctx, err)
		}
	}
}

// sendLeader sends the leader at a revision, if there is one. It returns the keys whose next change
// alters the result, and the revision of the read.
func (q *lockQueue) sendLeader(
	ctx context.Context, client electionpb.Election_ObserveServer, at base.Timestamp,
) (watched base.Span, revision base.Timestamp, err error) {
	memory := q.memoryLimiter.Begin()
	defer memory.Leave()
	found, revision, err := q.readKeys(admission.With(ctx, memory), at, holderRequest(q.name))
	if err != nil {
		return base.Span{}, 0, err
	}
	leader := found[0]
	if leader == nil {
		return q.span(queueKeys(q.name)), revision, nil
	}
	err = client.Send(&electionpb.LeaderResponse{Header: q.header(revision), Kv: leader})
	return q.span(leader.Key, nil), revision, err
}
