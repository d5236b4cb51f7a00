package etcd

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Methods describes each method of the API. Unimplemented methods require no permission, because
// they fail for every caller.
func (s *Server) Methods() auth.Methods {
	viewing, administering := auth.Always(rbac.OnCluster(rbac.View)), auth.Always(rbac.OnCluster(rbac.Admin))
	methods := auth.Methods{
		pb.KV_Range_FullMethodName:       auth.Metered(s.keyAccessRule),
		pb.KV_Put_FullMethodName:         auth.Metered(s.keyAccessRule),
		pb.KV_DeleteRange_FullMethodName: auth.Metered(s.keyAccessRule),
		pb.KV_Txn_FullMethodName:         auth.Metered(s.keyAccessRule),
		pb.KV_Compact_FullMethodName:     auth.Recorded(s.compactRule, "revision", "physical"),
		// The handlers of the two streams authorize each request.
		pb.Watch_Watch_FullMethodName: {
			Rule: auth.Always(), Metering: auth.Paced, Stream: admission.WatchStream,
		},
		pb.Lease_LeaseKeepAlive_FullMethodName: {
			Rule: auth.Always(), Metering: auth.Free, Stream: admission.RenewalStream,
		},
		pb.Lease_LeaseGrant_FullMethodName: auth.Metered(s.leaseRule),
		// Rejecting a renewal or a revocation would end locks early or keep them longer.
		pb.Lease_LeaseRevoke_FullMethodName:     auth.Unmetered(s.leaseRule),
		pb.Lease_LeaseTimeToLive_FullMethodName: auth.Metered(s.leaseRule),
		pb.Lease_LeaseLeases_FullMethodName:     auth.Metered(s.leaseRule),
		// etcd clients call MemberList to sync their endpoints, so any authenticated user may call
		// it.
		pb.Cluster_MemberList_FullMethodName:     auth.Unmetered(auth.Authenticated),
		pb.Maintenance_Status_FullMethodName:     auth.Unmetered(viewing),
		pb.Maintenance_Alarm_FullMethodName:      auth.Unmetered(viewing),
		pb.Maintenance_Defragment_FullMethodName: auth.Unmetered(viewing),

		lockpb.Lock_Lock_FullMethodName:             auth.Metered(s.keyAccessRule),
		electionpb.Election_Campaign_FullMethodName: auth.Metered(s.keyAccessRule),
		electionpb.Election_Proclaim_FullMethodName: auth.Metered(s.keyAccessRule),
		electionpb.Election_Leader_FullMethodName:   auth.Metered(s.keyAccessRule),
		electionpb.Election_Observe_FullMethodName: {
			Rule: s.keyAccessRule, Metering: auth.Paced, Stream: admission.WatchStream,
		},
		// Waiters could use up the holder's rate limit, so the handlers only charge these two.
		lockpb.Lock_Unlock_FullMethodName:         auth.Unmetered(s.keyAccessRule),
		electionpb.Election_Resign_FullMethodName: auth.Unmetered(s.keyAccessRule),

		pb.Auth_Authenticate_FullMethodName:       auth.Unmetered(auth.Public),
		pb.Auth_UserGet_FullMethodName:            auth.Recorded(s.adminUnlessOwn, "name"),
		pb.Auth_RoleGet_FullMethodName:            auth.Recorded(s.adminUnlessOwn, "role"),
		pb.Auth_AuthEnable_FullMethodName:         auth.Recorded(administering),
		pb.Auth_AuthDisable_FullMethodName:        auth.Recorded(administering),
		pb.Auth_AuthStatus_FullMethodName:         auth.Recorded(administering),
		pb.Auth_UserAdd_FullMethodName:            auth.Recorded(administering, "name", "options.no_password"),
		pb.Auth_UserList_FullMethodName:           auth.Recorded(administering),
		pb.Auth_UserDelete_FullMethodName:         auth.Recorded(administering, "name"),
		pb.Auth_UserChangePassword_FullMethodName: auth.Recorded(administering, "name"),
		pb.Auth_UserGrantRole_FullMethodName:      auth.Recorded(administering, "user", "role"),
		pb.Auth_UserRevokeRole_FullMethodName:     auth.Recorded(administering, "name", "role"),
		pb.Auth_RoleAdd_FullMethodName:            auth.Recorded(administering, "name"),
		pb.Auth_RoleList_FullMethodName:           auth.Recorded(administering),
		pb.Auth_RoleDelete_FullMethodName:         auth.Recorded(administering, "role"),
		pb.Auth_RoleGrantPermission_FullMethodName: auth.Recorded(administering,
			"name", "perm.permType", "perm.key", "perm.range_end"),
		pb.Auth_RoleRevokePermission_FullMethodName: auth.Recorded(administering, "role", "key", "range_end"),
	}
	for _, d := range []grpc.ServiceDesc{pb.KV_ServiceDesc, pb.Cluster_ServiceDesc, pb.Maintenance_ServiceDesc} {
		for _, m := range d.Methods {
			if _, ok := unimplemented[m.MethodName]; ok {
				methods["/"+d.ServiceName+"/"+m.MethodName] = auth.Unmetered(auth.Always())
			}
		}
		for _, m := range d.Streams {
			if _, ok := unimplemented[m.StreamName]; ok {
				methods["/"+d.ServiceName+"/"+m.StreamName] = auth.Unmetered(auth.Always())
			}
		}
	}
	return methods
}

func (s *Server) compactRule(ctx context.Context, _ any) ([]rbac.Grant, error) {
	name, err := s.keyspaceToAuthorize(ctx)
	return []rbac.Grant{rbac.OnKeyspace(rbac.Manage, name)}, err
}

// adminUnlessOwn is the authorization rule for UserGet and RoleGet. Users are allowed to read their
// own user record and their own roles. Anything else requires the admin permission.
func (s *Server) adminUnlessOwn(ctx context.Context, request any) ([]rbac.Grant, error) {
	c, err := s.authorizer.Authenticate(ctx)
	if err != nil {
		return nil, err
	}
	if r, ok := request.(*pb.AuthUserGetRequest); ok && r.Name == c.User {
		return nil, nil
	}
	if r, ok := request.(*pb.AuthRoleGetRequest); ok {
		b, err := s.access.Access(ctx)
		if err != nil {
			return nil, err
		}
		if u := b.Users[c.User]; u != nil && slices.Contains(u.Roles, r.Role) {
			return nil, nil
		}
	}
	return []rbac.Grant{rbac.OnCluster(rbac.Admin)}, nil
}

// keyspaceToAuthorize returns the name of the keyspace that the caller selected. It returns a
// lookup error only if the caller has permission to see that keyspace. Other callers get the same
// "permission denied" error whether or not the keyspace exists.
func (s *Server) keyspaceToAuthorize(ctx context.Context) (string, error) {
	_, name, err := s.selectedKeyspace(ctx)
	if err != nil && !s.authorizer.May(ctx, rbac.OnKeyspace(rbac.See, name)) {
		return name, nil
	}
	return name, err
}

// leaseRule is the authorization rule for the leases of the selected keyspace. The handlers also
// check who owns a lease.
func (s *Server) leaseRule(ctx context.Context, request any) ([]rbac.Grant, error) {
	name, err := s.keyspaceToAuthorize(ctx)
	if err != nil {
		return nil, err
	}
	return s.authorizer.LeaseRule(name)(ctx, request)
}

// keyAccessRule is the authorization rule for the requests on keys, locks and elections. It returns
// the permissions that the request needs for its keys in the selected keyspace.
func (s *Server) keyAccessRule(ctx context.Context, request any) ([]rbac.Grant, error) {
	name, err := s.keyspaceToAuthorize(ctx)
	if err != nil {
		return nil, err
	}
	n := requiredGrants{keyspace: name}
	switch r := request.(type) {
	case *pb.RangeRequest:
		n.add(rbac.Read, r.GetKey(), r.GetRangeEnd())
	case *pb.PutRequest:
		n.put(r)
	case *pb.DeleteRangeRequest:
		n.delete(r)
	case *pb.TxnRequest:
		err = n.txn(r, 1)
	case *lockpb.LockRequest:
		n.contend(r.GetName(), r.GetLease())
	case *lockpb.UnlockRequest:
		n.add(rbac.Write, r.GetKey(), nil)
	case *electionpb.CampaignRequest:
		n.contend(r.GetName(), r.GetLease())
	case *electionpb.ProclaimRequest:
		n.lead(r.GetLeader())
	case *electionpb.ResignRequest:
		n.lead(r.GetLeader())
	case *electionpb.LeaderRequest:
		key, rangeEnd := queueKeys(r.GetName())
		n.add(rbac.Read, key, rangeEnd)
	}
	// A request that touches no key still reveals whether the keyspace exists, so require
	// permission to see the keyspace.
	if len(n.grants) == 0 && name != "default" {
		n.grants = []rbac.Grant{rbac.OnKeyspace(rbac.See, name)}
	}
	return n.grants, err
}

// requiredGrants collects the permissions that a request needs for the keys of one keyspace.
type requiredGrants struct {
	keyspace string
	grants   []rbac.Grant
}

// add records that the request needs permission for action `a` on a span of keys. The span is given
// in etcd's form, as key and range_end.
func (n *requiredGrants) add(a rbac.Action, key, rangeEnd []byte) {
	n.grants = append(n.grants, rbac.OnKeys(a, n.keyspace, userSpan(key, rangeEnd)))
}

// userSpan converts etcd's key and range_end to a span of user keys, without a keyspace prefix.
func userSpan(key, rangeEnd []byte) base.Span {
	switch {
	case len(rangeEnd) == 0:
		return base.PointSpan(key)
	case isFromKey(rangeEnd):
		return base.Span{Start: key}
	}
	return base.Span{Start: key, End: rangeEnd}
}

func (n *requiredGrants) put(r *pb.PutRequest) {
	if n.add(rbac.Write, r.GetKey(), nil); r.GetPrevKv() {
		n.add(rbac.Read, r.GetKey(), nil)
	}
}

func (n *requiredGrants) delete(r *pb.DeleteRangeRequest) {
	if n.add(rbac.Write, r.GetKey(), r.GetRangeEnd()); r.GetPrevKv() {
		n.add(rbac.Read, r.GetKey(), r.GetRangeEnd())
	}
}

// contend adds the permissions that a contender for a lock or an election needs.
func (n *requiredGrants) contend(name []byte, lease int64) {
	key, rangeEnd := queueKeys(name)
	n.add(rbac.Read, key, rangeEnd)
	if lease == 0 { // the key depends on a lease that has not been granted yet
		n.add(rbac.Write, key, rangeEnd)
		return
	}
	n.add(rbac.Write, contenderKey(name, lease), nil)
}

// lead adds the permissions for a write that depends on the key of an election's leader.
func (n *requiredGrants) lead(leader *electionpb.LeaderKey) {
	n.add(rbac.Read, leader.GetKey(), nil)
	n.add(rbac.Write, leader.GetKey(), nil)
}

// txn adds the permissions that a transaction needs for its compares and for both branches.
func (n *requiredGrants) txn(r *pb.TxnRequest, depth int) error {
	if depth > mvcc.MaxDepth {
		return rpctypes.ErrGRPCTooManyOps
	}
	for _, c := range r.GetCompare() {
		n.add(rbac.Read, c.GetKey(), c.GetRangeEnd())
	}
	for _, list := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range list {
			switch u := op.GetRequest().(type) {
			case *pb.RequestOp_RequestRange:
				n.add(rbac.Read, u.RequestRange.GetKey(), u.RequestRange.GetRangeEnd())
			case *pb.RequestOp_RequestPut:
				n.put(u.RequestPut)
			case *pb.RequestOp_RequestDeleteRange:
				n.delete(u.RequestDeleteRange)
			case *pb.RequestOp_RequestTxn:
				if err := n.txn(u.RequestTxn, depth+1); err != nil {
					return err
				}
			}
		}
	}
	return nil
}
