package etcd

import (
	"context"
	"errors"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/route/leases"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// leaseServer implements etcd's Lease service.
type leaseServer struct {
	*Server
	pb.UnimplementedLeaseServer
}

// leaseCall is a call on the leases of the keyspace that the client has selected.
type leaseCall struct {
	ctx      context.Context // with the server's timeout
	cancel   context.CancelFunc
	keyspace base.KeyspaceID
	name     string
	user     auth.LeaseUser
}

func (s *leaseServer) begin(ctx context.Context) (*leaseCall, error) {
	in, name, err := s.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	c := &leaseCall{keyspace: in.keyspace, name: name}
	if c.user, err = s.authorizer.LeaseUser(ctx, name); err != nil {
		return nil, StatusOf(ctx, err)
	}
	c.ctx, c.cancel = s.withTimeout(ctx)
	return c, nil
}

// onKeys returns the rule that requires an action on each key of a lease.
func (c *leaseCall) onKeys(action rbac.Action, info leases.Info) auth.Rule {
	needs := make([]rbac.Grant, len(info.Keys))
	for i, key := range info.Keys {
		needs[i] = rbac.OnKeys(action, c.name, base.PointSpan(keys.UserKey(key)))
	}
	return auth.Always(needs...)
}

// LeaseGrant implements pb.LeaseServer.
func (s *leaseServer) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	if r.TTL > lease.MaxTTL {
		return nil, rpctypes.ErrGRPCLeaseTTLTooLarge
	}
	c, err := s.begin(ctx)
	if err != nil {
		return nil, err
	}
	defer c.cancel()
	granted, err := s.leases.Grant(c.ctx, c.keyspace, r.ID, r.TTL, c.user.Name)
	if fault.KindOf(err) == fault.AlreadyExists {
		return nil, rpctypes.ErrGRPCLeaseExist
	}
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	return &pb.LeaseGrantResponse{Header: s.header(granted.At), ID: granted.ID, TTL: granted.TTL}, nil
}

// LeaseRevoke implements pb.LeaseServer.
func (s *leaseServer) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	c, err := s.begin(ctx)
	if err != nil {
		return nil, err
	}
	defer c.cancel()
	if c.user.Owner != "" { // as in etcd, the caller must be allowed to delete the lease's keys
		info, err := s.leases.Inspect(c.ctx, c.keyspace, r.ID, c.user.Owner, true)
		if s.authorizer.AuditLeaseError(ctx, c.name, err); err != nil {
			return nil, readStatus(ctx, err)
		}
		err = s.authorizer.Authorize(ctx, pb.Lease_LeaseRevoke_FullMethodName, c.onKeys(rbac.Write, info), r)
		if err != nil {
			return nil, StatusOf(ctx, err)
		}
	}
	at, err := s.leases.Revoke(c.ctx, c.keyspace, r.ID, c.user.Owner)
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	return &pb.LeaseRevokeResponse{Header: s.header(at)}, nil
}

// LeaseTimeToLive implements pb.LeaseServer.
func (s *leaseServer) LeaseTimeToLive(
	ctx context.Context, r *pb.LeaseTimeToLiveRequest,
) (*pb.LeaseTimeToLiveResponse, error) {
	c, err := s.begin(ctx)
	if err != nil {
		return nil, err
	}
	defer c.cancel()
	info, err := s.leases.Inspect(c.ctx, c.keyspace, r.ID, c.user.Owner, r.Keys)
	s.authorizer.AuditLeaseError(ctx, c.name, err)
	resp := &pb.LeaseTimeToLiveResponse{Header: s.header(info.At), ID: r.ID, TTL: -1}
	if lease.IsNotFound(err) {
		return resp, nil
	}
	if err != nil {
		return nil, readStatus(ctx, err)
	}
	resp.TTL, resp.GrantedTTL = int64(info.Remaining/time.Second), info.TTL
	for _, key := range info.Keys {
		resp.Keys = append(resp.Keys, keys.UserKey(key))
	}
	err = s.authorizer.Authorize(ctx, pb.Lease_LeaseTimeToLive_FullMethodName, c.onKeys(rbac.Read, info), r)
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	return resp, nil
}

// LeaseLeases implements pb.LeaseServer.
func (s *leaseServer) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	c, err := s.begin(ctx)
	if err != nil {
		return nil, err
	}
	defer c.cancel()
	ids, at, err := s.leases.List(c.ctx, c.keyspace, c.user.Owner)
	if err != nil {
		return nil, readStatus(ctx, err)
	}
	resp := &pb.LeaseLeasesResponse{Header: s.header(at), Leases: make([]*pb.LeaseStatus, len(ids))}
	for i, id := range ids {
		resp.Leases[i] = &pb.LeaseStatus{ID: id}
	}
	return resp, nil
}

// maxRenewals limits the leases that one stream renews at a time. The stream then stops receiving.
const maxRenewals = 2048

// keepAliveStream is one call of LeaseKeepAlive. It renews leases concurrently, so that a range
// without a leader does not delay the leases in other ranges.
type keepAliveStream struct {
	*leaseServer
	ctx     context.Context
	client  pb.Lease_LeaseKeepAliveServer
	pending map[int64]*renewal
	results chan *renewal // has capacity for all pending renewals
}

// renewal is the renewal of one lease. Clients repeat a request while it has no response.
type renewal struct {
	id           int64
	keyspace     base.KeyspaceID
	keyspaceName string
	owner        string
	began        time.Time
	covered      int // requests that arrived before the current attempt began
	waiting      int // requests that arrived later
	result       leases.Renewed
	err          error
}

// LeaseKeepAlive implements pb.LeaseServer.
func (s *leaseServer) LeaseKeepAlive(client pb.Lease_LeaseKeepAliveServer) error {
	ctx, cancel := s.streamContext(client.Context())
	defer cancel(nil)
	k := &keepAliveStream{
		leaseServer: s, ctx: ctx, client: client,
		pending: make(map[int64]*renewal), results: make(chan *renewal, maxRenewals),
	}
	requests := make(chan *renewal)
	go func() {
		if err := k.receive(requests); errors.Is(err, io.EOF) {
			close(requests)
		} else {
			cancel(err)
		}
	}()
	for open := true; open || len(k.pending) > 0; {
		accepted := requests
		if !open || len(k.pending) == maxRenewals {
			accepted = nil
		}
		select {
		case <-ctx.Done():
			return streamStatus(ctx)
		case r := <-k.results:
			if err := k.finish(r); err != nil {
				return err
			}
		case r := <-accepted:
			switch open = r != nil; {
			case !open:
			case k.pending[r.id] != nil:
				k.pending[r.id].waiting++
			default:
				k.pending[r.id], r.waiting, r.began = r, 1, time.Now()
				k.renew(r)
			}
		}
	}
	return nil
}

// receive authorizes the client's requests, and passes them to the handler's goroutine.
func (k *keepAliveStream) receive(requests chan<- *renewal) error {
	for {
		r, err := k.client.Recv()
		if err != nil {
			return err
		}
		in, name, unknown := k.streamKeyspace(k.ctx)
		if unknown != nil && !isKeyspaceError(unknown) {
			return unknown
		}
		var user auth.LeaseUser
		err = k.authorizer.Authorize(k.ctx, pb.Lease_LeaseKeepAlive_FullMethodName, k.authorizer.LeaseRule(name), r)
		if err == nil {
			user, err = k.authorizer.LeaseUser(k.ctx, name)
		}
		switch {
		case fault.KindOf(err) == fault.Unavailable:
			return err
		case err != nil:
			return StatusOf(k.ctx, err)
		case unknown != nil:
			return unknown
		}
		select {
		case requests <- &renewal{id: r.ID, keyspace: in.keyspace, keyspaceName: name, owner: user.Owner}:
		case <-k.ctx.Done():
			return nil
		}
	}
}

func (k *keepAliveStream) renew(r *renewal) {
	r.covered, r.waiting = r.covered+r.waiting, 0
	start := func() {
		k.leases.Renew(r.keyspace, r.id, r.owner, func(result leases.Renewed, err error) {
			r.result, r.err = result, err
			k.results <- r
		})
	}
	if r.err == nil {
		start()
		return
	}
	time.AfterFunc(streamRetryDelay, start)
}

// finish responds to the requests that an attempt has covered. It retries a temporary failure,
// because the only failure that a response can report is that the lease has expired.
func (k *keepAliveStream) finish(r *renewal) error {
	switch {
	case r.err == nil:
	case fault.KindOf(r.err) == fault.PermissionDenied:
		// An error would end the renewals of the client's other leases too, so the response is that
		// for an unknown lease.
		k.authorizer.AuditLeaseError(k.ctx, r.keyspaceName, r.err)
	case !temporary(r.err):
		return StatusOf(k.ctx, r.err)
	case stopsRetrying(k.ctx, r.began):
		return rpctypes.ErrGRPCNoLeader
	default:
		k.renew(r)
		return nil
	}
	for ; r.covered > 0; r.covered-- {
		err := k.client.Send(&pb.LeaseKeepAliveResponse{Header: k.header(r.result.At), ID: r.id, TTL: r.result.TTL})
		if err != nil {
			return err
		}
	}
	if r.began = time.Now(); r.waiting > 0 {
		k.renew(r)
	} else {
		delete(k.pending, r.id)
	}
	return nil
}
