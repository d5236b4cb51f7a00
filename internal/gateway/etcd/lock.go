package etcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// lockServer implements etcd's Lock service.
type lockServer struct {
	*Server
	lockpb.UnimplementedLockServer
}

// Lock implements lockpb.LockServer. The response's revision is above that of every earlier holder,
// so clients can use it as a fencing token.
func (s *lockServer) Lock(ctx context.Context, r *lockpb.LockRequest) (*lockpb.LockResponse, error) {
	c, err := s.joinQueue(ctx, r.Name, r.Lease, nil)
	if err != nil {
		return nil, err
	}
	revision, err := c.acquire(ctx, lockpb.Lock_Lock_FullMethodName)
	if err != nil {
		return nil, err
	}
	return &lockpb.LockResponse{Header: s.header(revision), Key: c.key}, nil
}

// Unlock implements lockpb.LockServer.
func (s *lockServer) Unlock(ctx context.Context, r *lockpb.UnlockRequest) (*lockpb.UnlockResponse, error) {
	s.authorizer.MeterOf(ctx).ChargeRequest()
	deleted, err := (&kvServer{Server: s.Server}).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: r.Key})
	if err != nil {
		return nil, err
	}
	return &lockpb.UnlockResponse{Header: deleted.Header}, nil
}
