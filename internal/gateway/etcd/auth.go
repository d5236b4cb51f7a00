package etcd

import (
	"bytes"
	"context"
	"encoding/base64"
	"maps"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// authServer implements etcd's Auth service on top of Almanac's own users and roles. It shows and
// changes only the permissions that etcd can express: those that give a role access to keys in one
// keyspace. It ignores all other permissions, such as those granted directly to a user.
type authServer struct {
	*Server
	pb.UnimplementedAuthServer
}

// rootRole is the name of the etcd role that has all permissions. An etcd client grants this role
// to the user "root" before it enables authentication.
const rootRole = "root"

// newRole returns a new role with the permissions that etcd clients expect. The root role has all
// permissions, and any other role has none.
func newRole(name, keyspace string) *rbac.Role {
	r := &rbac.Role{Name: name}
	if name == rootRole {
		for _, a := range []rbac.Action{rbac.Read, rbac.Write, rbac.Manage} {
			r.Grants = append(r.Grants, rbac.OnKeyspace(a, keyspace))
		}
		for _, a := range []rbac.Action{rbac.Publish, rbac.Subscribe, rbac.Manage, rbac.View, rbac.Admin} {
			r.Grants = append(r.Grants, rbac.OnCluster(a))
		}
		r.Grants = rbac.Sorted(r.Grants)
	}
	return r
}

// change runs the callback f, which edits users and roles, and applies those edits. It converts any
// error to the form that etcd clients expect.
func (s *authServer) change(
	ctx context.Context, f func(*rbac.Snapshot, *wire.ChangeAccess) error,
) (*pb.ResponseHeader, error) {
	pending, err := s.access.ChangeAccess(ctx, f)
	switch kind := fault.KindOf(err); {
	case kind == fault.PermissionDenied || kind == fault.TooLarge:
		// These errors mean that the resulting users and roles would not be acceptable. StatusOf
		// would convert them to etcd's "permission denied" or "request is too large". That would be
		// misleading, because the request itself is permitted and small enough. Return the original
		// message instead.
		return nil, status.Error(codes.FailedPrecondition, messageWithRemedy(fault.As(err)))
	case err != nil:
		return nil, StatusOf(ctx, err)
	case pending != "":
		return nil, status.Error(codes.DeadlineExceeded, "the change was committed, but "+pending)
	}
	return s.header(0), nil
}

// changeUser applies f to an existing user.
func (s *authServer) changeUser(
	ctx context.Context, name string, f func(*rbac.Snapshot, *wire.ChangeAccess, *rbac.User) error,
) (*pb.ResponseHeader, error) {
	return s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if b.Users[name] == nil {
			return rpctypes.ErrGRPCUserNotFound
		}
		u := *b.Users[name]
		if err := f(b, to, &u); err != nil {
			return err
		}
		to.PutUser(&u)
		return u.Check()
	})
}

// changeRole changes a role's permissions on one key span. It affects only permissions whose span
// is exactly the one given by key and rangeEnd. The callback f receives the actions that are
// currently permitted on that span, and returns the actions to permit instead.
func (s *authServer) changeRole(
	ctx context.Context, name string, key, rangeEnd []byte, f func(had []rbac.Action) ([]rbac.Action, error),
) (*pb.ResponseHeader, error) {
	_, keyspace, err := s.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	span := userSpan(key, rangeEnd)
	if bytes.Equal(key, firstKey) && len(rangeEnd) > 0 {
		// To say "from the first key", etcd uses the start key "\x00", while Almanac uses an empty
		// start key. Both select the same keys, because a key cannot be empty.
		span.Start = nil
	}
	return s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if b.Roles[name] == nil {
			return rpctypes.ErrGRPCRoleNotFound
		}
		r := rbac.Role{Name: name}
		var had []rbac.Action
		for _, g := range b.Roles[name].Grants {
			if isEtcdPermission(g, keyspace) && bytes.Equal(g.Span.Start, span.Start) &&
				bytes.Equal(g.Span.End, span.End) {
				had = append(had, g.Action)
			} else {
				r.Grants = append(r.Grants, g)
			}
		}
		have, err := f(had)
		if err != nil {
			return err
		}
		for _, a := range have {
			r.Grants = append(r.Grants, rbac.OnKeys(a, keyspace, span))
		}
		r.Grants = rbac.Sorted(r.Grants)
		to.PutRole(&r)
		return r.Check()
	})
}

// firstKey is the smallest possible key.
var firstKey = []byte{0}

// isEtcdPermission reports whether a grant can be expressed as an etcd permission, that is, as read
// or write access to keys of the keyspace.
func isEtcdPermission(g rbac.Grant, keyspace string) bool {
	return g.Keyspace == keyspace && (g.Action == rbac.Read || g.Action == rbac.Write)
}

// permissions converts a role's grants to etcd permissions. It omits the grants that etcd cannot
// express.
func permissions(r *rbac.Role, keyspace string) (list []*authpb.Permission) {
	for _, g := range r.Grants {
		if !isEtcdPermission(g, keyspace) {
			continue
		}
		p := &authpb.Permission{PermType: authpb.READ, Key: g.Span.Start, RangeEnd: g.Span.End}
		if g.Action == rbac.Write {
			p.PermType = authpb.WRITE
		}
		if len(p.Key) == 0 && r.Name != rootRole {
			p.Key = firstKey
		}
		switch {
		case len(p.RangeEnd) == 0:
			p.RangeEnd = []byte{0}
		case g.Span.IsPoint():
			p.RangeEnd = nil
		}
		same := func(q *authpb.Permission) bool {
			return bytes.Equal(p.Key, q.Key) && bytes.Equal(p.RangeEnd, q.RangeEnd)
		}
		if i := slices.IndexFunc(list, same); i >= 0 {
			list[i].PermType = authpb.READWRITE
		} else {
			list = append(list, p)
		}
	}
	slices.SortStableFunc(list, func(a, b *authpb.Permission) int { return bytes.Compare(a.Key, b.Key) })
	return list
}

// AuthEnable implements pb.AuthServer.
func (s *authServer) AuthEnable(ctx context.Context, _ *pb.AuthEnableRequest) (*pb.AuthEnableResponse, error) {
	header, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		root := b.Users[rbac.Root]
		if root == nil {
			return rpctypes.ErrGRPCRootUserNotExist
		}
		if !slices.Contains(root.Roles, rootRole) {
			return rpctypes.ErrGRPCRootRoleNotExist
		}
		to.Rules.On = true
		return nil
	})
	return &pb.AuthEnableResponse{Header: header}, err
}

// AuthDisable implements pb.AuthServer.
func (s *authServer) AuthDisable(ctx context.Context, _ *pb.AuthDisableRequest) (*pb.AuthDisableResponse, error) {
	header, err := s.change(ctx, func(_ *rbac.Snapshot, to *wire.ChangeAccess) error {
		to.Rules.On = false
		return nil
	})
	return &pb.AuthDisableResponse{Header: header}, err
}

// AuthStatus implements pb.AuthServer.
func (s *authServer) AuthStatus(context.Context, *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	changes, _ := s.authorizer.Known()
	return &pb.AuthStatusResponse{Header: s.header(0), Enabled: !s.authorizer.Open(), AuthRevision: 1 + changes}, nil
}

// Authenticate implements pb.AuthServer. While access control is disabled, it returns etcd's
// "authentication is not enabled" error. An etcd client that gets this error continues without a
// token.
func (s *authServer) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if s.authorizer.Open() {
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	}
	token, err := s.access.LogInForAnHour(ctx, r.Name, r.Password)
	if fault.KindOf(err) == fault.Unauthenticated {
		return nil, rpctypes.ErrGRPCAuthFailed
	}
	// clientv3 logs in whenever it reopens a stream, and ends its watches after any error other
	// than a plain Unavailable.
	kind := fault.KindOf(err)
	if kind == fault.Busy || kind == fault.RateLimited || temporary(err) && !requiresLeader(ctx) {
		return nil, unavailable(err)
	}
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	return &pb.AuthenticateResponse{Header: s.header(0), Token: token}, nil
}

// passwordHash returns the hash to store in a user's record. The request carries either a plaintext
// password or a base64-encoded bcrypt hash made by etcd. If both are empty, the user gets no
// password.
func (s *authServer) passwordHash(ctx context.Context, password, hashed string) ([]byte, error) {
	if password != "" {
		hash, err := s.access.HashPassword(ctx, password)
		if err != nil {
			return nil, status.Error(codes.InvalidArgument, messageWithRemedy(fault.As(err)))
		}
		return hash, nil
	}
	hash, err := base64.StdEncoding.DecodeString(hashed)
	if err == nil && len(hash) > 0 {
		_, err = bcrypt.Cost(hash)
	}
	if err != nil {
		return nil, status.Error(codes.InvalidArgument,
			"the hashed password is not a base64-encoded bcrypt hash: "+err.Error())
	}
	return hash, nil
}

// UserAdd implements pb.AuthServer.
func (s *authServer) UserAdd(ctx context.Context, r *pb.AuthUserAddRequest) (*pb.AuthUserAddResponse, error) {
	if r.Name == "" {
		return nil, rpctypes.ErrGRPCUserEmpty
	}
	u := &rbac.User{Name: r.Name}
	err := catalogue.CheckName("user", r.Name)
	if err == nil {
		err = u.Check()
	}
	if err == nil && !r.Options.GetNoPassword() {
		u.Password, err = s.passwordHash(ctx, r.Password, r.HashedPassword)
	}
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	header, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if b.Taken(u.Name) {
			return rpctypes.ErrGRPCUserAlreadyExist
		}
		return to.AddUser(b, u)
	})
	return &pb.AuthUserAddResponse{Header: header}, err
}

// UserGet implements pb.AuthServer.
func (s *authServer) UserGet(ctx context.Context, r *pb.AuthUserGetRequest) (*pb.AuthUserGetResponse, error) {
	b, err := s.access.Access(ctx)
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	if b.Users[r.Name] == nil {
		return nil, rpctypes.ErrGRPCUserNotFound
	}
	return &pb.AuthUserGetResponse{Header: s.header(0), Roles: b.Users[r.Name].Roles}, nil
}

// UserList implements pb.AuthServer.
func (s *authServer) UserList(ctx context.Context, _ *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	b, err := s.access.Access(ctx)
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	return &pb.AuthUserListResponse{Header: s.header(0), Users: slices.Sorted(maps.Keys(b.Users))}, nil
}

// UserDelete implements pb.AuthServer.
func (s *authServer) UserDelete(ctx context.Context, r *pb.AuthUserDeleteRequest) (*pb.AuthUserDeleteResponse, error) {
	header, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		switch {
		case b.Rules.On && r.Name == rbac.Root:
			return rpctypes.ErrGRPCInvalidAuthMgmt
		case b.Users[r.Name] == nil:
			return rpctypes.ErrGRPCUserNotFound
		}
		to.DeleteUser(b, r.Name)
		return nil
	})
	return &pb.AuthUserDeleteResponse{Header: header}, err
}

// UserChangePassword implements pb.AuthServer.
func (s *authServer) UserChangePassword(
	ctx context.Context, r *pb.AuthUserChangePasswordRequest,
) (*pb.AuthUserChangePasswordResponse, error) {
	hash, err := s.passwordHash(ctx, r.Password, r.HashedPassword)
	if err != nil {
		return nil, err
	}
	header, err := s.changeUser(ctx, r.Name, func(_ *rbac.Snapshot, _ *wire.ChangeAccess, u *rbac.User) error {
		u.Password = hash
		return nil
	})
	return &pb.AuthUserChangePasswordResponse{Header: header}, err
}

// UserGrantRole implements pb.AuthServer. As in etcd, the role named root can be granted before it
// exists; UserGrantRole then creates it.
func (s *authServer) UserGrantRole(
	ctx context.Context, r *pb.AuthUserGrantRoleRequest,
) (*pb.AuthUserGrantRoleResponse, error) {
	_, keyspace, err := s.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	header, err := s.changeUser(ctx, r.User, func(b *rbac.Snapshot, to *wire.ChangeAccess, u *rbac.User) error {
		if b.Roles[r.Role] == nil {
			if r.Role != rootRole {
				return rpctypes.ErrGRPCRoleNotFound
			}
			to.PutRole(newRole(rootRole, keyspace))
		}
		u.Roles = slices.Compact(slices.Sorted(slices.Values(append(slices.Clone(u.Roles), r.Role))))
		return nil
	})
	return &pb.AuthUserGrantRoleResponse{Header: header}, err
}

// UserRevokeRole implements pb.AuthServer.
func (s *authServer) UserRevokeRole(
	ctx context.Context, r *pb.AuthUserRevokeRoleRequest,
) (*pb.AuthUserRevokeRoleResponse, error) {
	header, err := s.changeUser(ctx, r.Name, func(b *rbac.Snapshot, _ *wire.ChangeAccess, u *rbac.User) error {
		i := slices.Index(u.Roles, r.Role)
		switch {
		case b.Rules.On && r.Name == rbac.Root && r.Role == rootRole:
			return rpctypes.ErrGRPCInvalidAuthMgmt
		case i < 0:
			return rpctypes.ErrGRPCRoleNotGranted
		}
		u.Roles = slices.Delete(slices.Clone(u.Roles), i, i+1)
		return nil
	})
	return &pb.AuthUserRevokeRoleResponse{Header: header}, err
}

// RoleAdd implements pb.AuthServer.
func (s *authServer) RoleAdd(ctx context.Context, r *pb.AuthRoleAddRequest) (*pb.AuthRoleAddResponse, error) {
	if r.Name == "" {
		return nil, rpctypes.ErrGRPCRoleEmpty
	}
	_, keyspace, err := s.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if err := catalogue.CheckName("role", r.Name); err != nil {
		return nil, StatusOf(ctx, err)
	}
	header, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if b.Roles[r.Name] != nil {
			return rpctypes.ErrGRPCRoleAlreadyExist
		}
		return to.AddRole(b, newRole(r.Name, keyspace))
	})
	return &pb.AuthRoleAddResponse{Header: header}, err
}

// RoleGet implements pb.AuthServer.
func (s *authServer) RoleGet(ctx context.Context, r *pb.AuthRoleGetRequest) (*pb.AuthRoleGetResponse, error) {
	_, keyspace, err := s.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	b, err := s.access.Access(ctx)
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	if b.Roles[r.Role] == nil {
		return nil, rpctypes.ErrGRPCRoleNotFound
	}
	return &pb.AuthRoleGetResponse{Header: s.header(0), Perm: permissions(b.Roles[r.Role], keyspace)}, nil
}

// RoleList implements pb.AuthServer.
func (s *authServer) RoleList(ctx context.Context, _ *pb.AuthRoleListRequest) (*pb.AuthRoleListResponse, error) {
	b, err := s.access.Access(ctx)
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	return &pb.AuthRoleListResponse{Header: s.header(0), Roles: slices.Sorted(maps.Keys(b.Roles))}, nil
}

// RoleDelete implements pb.AuthServer.
func (s *authServer) RoleDelete(ctx context.Context, r *pb.AuthRoleDeleteRequest) (*pb.AuthRoleDeleteResponse, error) {
	header, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		switch {
		case b.Rules.On && r.Role == rootRole:
			return rpctypes.ErrGRPCInvalidAuthMgmt
		case b.Roles[r.Role] == nil:
			return rpctypes.ErrGRPCRoleNotFound
		}
		to.DeleteRole(b, r.Role)
		return nil
	})
	return &pb.AuthRoleDeleteResponse{Header: header}, err
}

// RoleGrantPermission implements pb.AuthServer. A role has at most one permission for each key
// span, so a new permission replaces the existing one.
func (s *authServer) RoleGrantPermission(
	ctx context.Context, r *pb.AuthRoleGrantPermissionRequest,
) (*pb.AuthRoleGrantPermissionResponse, error) {
	if r.Perm == nil {
		return nil, rpctypes.ErrGRPCPermissionNotGiven
	}
	key, end := r.Perm.Key, r.Perm.RangeEnd
	actions := map[authpb.Permission_Type][]rbac.Action{
		authpb.READ: {rbac.Read}, authpb.WRITE: {rbac.Write}, authpb.READWRITE: {rbac.Read, rbac.Write},
	}[r.Perm.PermType]
	if len(key) == 0 || len(end) > 0 && !isFromKey(end) && bytes.Compare(key, end) >= 0 || actions == nil {
		return nil, rpctypes.ErrGRPCInvalidAuthMgmt
	}
	header, err := s.changeRole(ctx, r.Name, key, end, func([]rbac.Action) ([]rbac.Action, error) {
		return actions, nil
	})
	return &pb.AuthRoleGrantPermissionResponse{Header: header}, err
}

// RoleRevokePermission implements pb.AuthServer.
func (s *authServer) RoleRevokePermission(
	ctx context.Context, r *pb.AuthRoleRevokePermissionRequest,
) (*pb.AuthRoleRevokePermissionResponse, error) {
	header, err := s.changeRole(ctx, r.Role, r.Key, r.RangeEnd, func(had []rbac.Action) ([]rbac.Action, error) {
		if len(had) == 0 {
			return nil, rpctypes.ErrGRPCPermissionNotGranted
		}
		return nil, nil
	})
	return &pb.AuthRoleRevokePermissionResponse{Header: header}, err
}
