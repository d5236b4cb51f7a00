package grpcapi

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"maps"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// accounts manages users, roles and tokens, and handles logins. The Access service, the Backups
// service, and the etcd and HTTP gateways share one accounts value.
type accounts struct {
	catalogue  Catalogue
	node       Node
	upgrades   Upgrades
	authorizer *auth.Authorizer
	passwords  *passwords
	now        func() time.Time
}

// accessServer implements the gRPC service Access, which manages users, roles and tokens.
type accessServer struct {
	almanacv1.UnsafeAccessServer
	*errorEncoder
	*accounts
}

// WhoAmI implements almanacv1.AccessServer.
func (s *accessServer) WhoAmI(ctx context.Context, r *almanacv1.WhoAmIRequest) (*almanacv1.WhoAmIResponse, error) {
	if len(r.Checks) > rbac.MaxGrants {
		return nil, s.status(fault.New(fault.TooLarge, "%d checks in one request exceed the limit of %d",
			len(r.Checks), rbac.MaxGrants).WithRemedy("use several requests"))
	}
	c, err := s.authorizer.Authenticate(ctx)
	// While access control is disabled, the calls to check would ignore invalid credentials too.
	if err != nil && len(r.Checks) > 0 && s.authorizer.Open() {
		c, err = &rbac.Caller{User: rbac.Anonymous, Permissions: rbac.NewPermissions()}, nil
	}
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.WhoAmIResponse{
		User: c.User, EndMs: c.ExpiresMS, On: !s.authorizer.Open(), Credential: c.Credential, NowMs: s.nowMS(),
	}
	if c.User != rbac.Root || c.Restriction != nil {
		resp.Grants = grantStrings(c.Grants())
	}
	if !resp.On {
		c = &rbac.Caller{Permissions: rbac.AllPermissions()}
	}
	for _, a := range c.Actions() {
		resp.Actions = append(resp.Actions, a.String())
	}
	for _, text := range r.Checks {
		need, err := rbac.Parse(text)
		if err != nil {
			return nil, s.status(err)
		}
		resp.Allowed = append(resp.Allowed, c.May(need) == nil)
	}
	return resp, nil
}

// nowMS returns the cluster's time, or this node's until it has learned that.
func (s *accounts) nowMS() int64 { return cmp.Or(s.node.OracleTime(), s.now().UnixMilli()) }

// Check implements almanacv1.AccessServer.
func (s *accessServer) Check(
	ctx context.Context, r *almanacv1.AccessCheckRequest,
) (*almanacv1.AccessCheckResponse, error) {
	need, err := rbac.Parse(r.Grant)
	if err != nil {
		return nil, s.status(err)
	}
	snapshot, err := s.catalogue.Access(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	allowed, because := snapshot.Explain(r.User, need)
	return &almanacv1.AccessCheckResponse{Allowed: allowed, Because: because}, nil
}

// Set implements almanacv1.AccessServer.
func (s *accessServer) Set(ctx context.Context, r *almanacv1.AccessSetRequest) (*almanacv1.AccessSetResponse, error) {
	pending, err := s.change(ctx, func(_ *rbac.Snapshot, to *wire.ChangeAccess) error {
		to.Rules.On = r.On
		return nil
	})
	return &almanacv1.AccessSetResponse{Pending: pending}, err
}

func (s *accessServer) change(
	ctx context.Context, f func(*rbac.Snapshot, *wire.ChangeAccess) error,
) (pending string, err error) {
	pending, err = s.ChangeAccess(ctx, f)
	return pending, s.status(err)
}

// Access returns the cluster's current users, roles, tokens and access control settings.
func (s *accounts) Access(ctx context.Context) (*rbac.Snapshot, error) {
	return s.catalogue.Access(ctx)
}

// ChangeAccess changes users, roles, tokens or access control settings, using an optimistic
// read-modify-write. It passes the current state and a request to the callback f, which adds its
// changes to that request. After a conflict with a concurrent change, ChangeAccess calls f again.
// The result `pending` describes the nodes that do not enforce the change yet.
func (s *accounts) ChangeAccess(
	ctx context.Context, f func(*rbac.Snapshot, *wire.ChangeAccess) error,
) (pending string, err error) {
	return s.commit(ctx, func(snapshot *rbac.Snapshot, to *wire.ChangeAccess) error {
		if err := f(snapshot, to); err != nil {
			return err
		}
		return s.checkChange(ctx, snapshot, to)
	})
}

// commit is ChangeAccess without checkChange.
func (s *accounts) commit(
	ctx context.Context, f func(*rbac.Snapshot, *wire.ChangeAccess) error,
) (pending string, err error) {
	for {
		snapshot, err := s.catalogue.Access(ctx)
		if err != nil {
			return "", err
		}
		snapshot.AsOfMS = s.nowMS()
		to := &wire.ChangeAccess{Rules: snapshot.Rules}
		to.Rules.Changes++
		// The first change to the access control records also creates the secret that signs login
		// tokens. Every node thus has the secret by the time it learns of any password.
		if len(to.Rules.Secrets) == 0 {
			to.Rules.Secrets = []rbac.Secret{newSecret(snapshot.AsOfMS)}
		}
		if err := f(snapshot, to); err != nil {
			return "", err
		}
		reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{ChangeAccess: to})
		if fault.KindOf(err) == fault.Conflict {
			continue
		}
		if err != nil {
			return "", err
		}
		return reply.Pending, nil
	}
}

// checkChange rejects an administrator's change that would lock the caller out, or that nodes of
// the last release could not decode.
func (s *accounts) checkChange(ctx context.Context, snapshot *rbac.Snapshot, to *wire.ChangeAccess) error {
	written, err := to.ApplyTo(rbac.NewSnapshot(to.Rules, nil, nil, nil))
	if err == nil && written.HasInspect() {
		err = s.requireLevel(ctx, rbac.InspectLevel, "the grant `inspect`")
	}
	if err != nil {
		return err
	}
	return s.checkLockout(ctx, snapshot, to)
}

func (s *accounts) requireLevel(ctx context.Context, needed uint32, feature string) error {
	level, err := s.upgrades.Level(ctx, needed)
	if err == nil && level < needed {
		return command.NotEnabled(feature)
	}
	return err
}

// checkLockout prevents administrators from permanently locking themselves out. It rejects a change
// that the caller would not be permitted to undo. As an exception, the caller may enable access
// control if root has a password, because root can undo that change.
func (s *accounts) checkLockout(ctx context.Context, snapshot *rbac.Snapshot, to *wire.ChangeAccess) error {
	if !to.Rules.On {
		return nil
	}
	after, err := to.ApplyTo(snapshot)
	if err != nil || s.authorizer.KeepsAdmin(ctx, after) {
		return err
	}
	if root := after.Users[rbac.Root]; !snapshot.Rules.On && root != nil && len(root.Password) > 0 {
		return nil
	}
	remedy := "authenticate as an administrator with a long-lived credential: create one with `almanac token add " +
		"roots root >FILE`, then pass --token-file FILE"
	was, _ := snapshot.User(rbac.Root)
	// The error normally suggests creating a token for root. Suggest something else if this change
	// revokes root's credentials, because the token would be revoked too.
	if root, _ := after.User(rbac.Root); root.Since != was.Since {
		remedy = "authenticate with a password (--user root), or as another user with the admin permission"
	}
	return fault.New(fault.PermissionDenied,
		"this change would lock you out: you would not have permission to undo it").
		WithRemedy("%s", remedy)
}

func errNotFound(what, name string) error {
	return fault.New(fault.NotFound, "%s %q does not exist", what, name).WithRemedy("see `almanac %s list`", what)
}

// checkRolesExist returns an error if one of the named roles does not exist.
func checkRolesExist(b *rbac.Snapshot, names []string) error {
	for _, name := range names {
		if b.Roles[name] == nil {
			return errNotFound("role", name)
		}
	}
	return nil
}

// CreateUser implements almanacv1.AccessServer.
func (s *accessServer) CreateUser(
	ctx context.Context, r *almanacv1.CreateUserRequest,
) (*almanacv1.CreateUserResponse, error) {
	u := &rbac.User{Name: r.GetUser().GetName(), Roles: sorted(r.GetUser().GetRoles())}
	u.Rates = rbac.Rates{Requests: r.GetUser().GetRateRequests(), Bytes: r.GetUser().GetRateBytes()}
	err := catalogue.CheckName("user", u.Name)
	if err == nil {
		u.Grants, err = rbac.ParseAll(r.GetUser().GetGrants())
	}
	if err = cmp.Or(err, u.Check()); err == nil && r.Password != "" {
		u.Password, err = s.HashPassword(ctx, r.Password)
	}
	if err != nil {
		return nil, s.status(err)
	}
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if err := checkRolesExist(b, u.Roles); err != nil {
			return err
		}
		return to.AddUser(b, u)
	})
	return &almanacv1.CreateUserResponse{User: userInfo(u), Pending: pending}, err
}

// AlterUser implements almanacv1.AccessServer.
func (s *accessServer) AlterUser(
	ctx context.Context, r *almanacv1.AlterUserRequest,
) (*almanacv1.AlterUserResponse, error) {
	var u rbac.User
	var password []byte
	if r.GetPassword() != "" {
		var err error
		if password, err = s.HashPassword(ctx, r.GetPassword()); err != nil {
			return nil, s.status(err)
		}
	}
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) (err error) {
		var exists bool
		if u, exists = b.User(r.Name); !exists {
			return errNotFound("user", r.Name)
		}
		if u.Grants, err = editGrants(u.Grants, r.Grants, r.RemoveGrants); err != nil {
			return err
		}
		if err := checkRolesExist(b, r.Roles); err != nil {
			return err
		}
		u.Roles = sorted(slices.DeleteFunc(slices.Concat(u.Roles, r.Roles), func(name string) bool {
			return slices.Contains(r.RemoveRoles, name)
		}))
		if r.Password != nil {
			u.Password = password
		}
		wire.Change(&u.Rates.Requests, r.RateRequests)
		wire.Change(&u.Rates.Bytes, r.RateBytes)
		if r.Revoke {
			u.Since, u.SinceMS = to.Rules.Changes, b.AsOfMS
		}
		to.PutUser(&u)
		return u.Check()
	})
	return &almanacv1.AlterUserResponse{User: userInfo(&u), Pending: pending}, err
}

// editGrants applies removals and additions to a list of grants, and returns the new list. Each
// entry in `remove` must exactly match an existing grant, or editGrants fails.
func editGrants(have []rbac.Grant, add, remove []string) ([]rbac.Grant, error) {
	gone, err := rbac.ParseAll(remove)
	if err != nil {
		return nil, err
	}
	var texts []string
	for _, g := range have {
		texts = append(texts, g.String())
	}
	for _, g := range gone {
		i := slices.Index(texts, g.String())
		if i < 0 {
			return nil, fault.New(fault.NotFound, "cannot remove grant %v: no existing grant matches it exactly",
				g).WithRemedy(
				"specify the grant exactly as it is listed; to keep part of it, remove the whole grant and add " +
					"narrower ones")
		}
		texts = slices.Delete(texts, i, i+1)
	}
	return rbac.ParseAll(append(texts, add...))
}

// sorted returns a sorted copy of names without duplicates.
func sorted(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }

// DeleteUser implements almanacv1.AccessServer.
func (s *accessServer) DeleteUser(
	ctx context.Context, r *almanacv1.DeleteUserRequest,
) (*almanacv1.DeleteUserResponse, error) {
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if _, exists := b.User(r.Name); !exists {
			return errNotFound("user", r.Name)
		}
		to.DeleteUser(b, r.Name)
		return nil
	})
	return &almanacv1.DeleteUserResponse{Pending: pending}, err
}

// ListUsers implements almanacv1.AccessServer.
func (s *accessServer) ListUsers(
	ctx context.Context, _ *almanacv1.ListUsersRequest,
) (*almanacv1.ListUsersResponse, error) {
	b, err := s.catalogue.Access(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.ListUsersResponse{Users: byName(b.Users, userInfo)}, nil
}

// byName passes each record to the callback `info` for conversion. It returns the converted
// records, sorted by name.
func byName[T, M any](all map[string]*T, info func(*T) *M) (list []*M) {
	for _, name := range slices.Sorted(maps.Keys(all)) {
		list = append(list, info(all[name]))
	}
	return list
}

func userInfo(u *rbac.User) *almanacv1.User {
	return &almanacv1.User{
		Name: u.Name, Grants: grantStrings(u.Grants), Roles: u.Roles, RateRequests: u.Rates.Requests,
		RateBytes: u.Rates.Bytes,
	}
}

func grantStrings(grants []rbac.Grant) (list []string) {
	for _, g := range grants {
		list = append(list, g.String())
	}
	return list
}

// CreateRole implements almanacv1.AccessServer.
func (s *accessServer) CreateRole(
	ctx context.Context, r *almanacv1.CreateRoleRequest,
) (*almanacv1.CreateRoleResponse, error) {
	role := &rbac.Role{Name: r.GetRole().GetName()}
	err := catalogue.CheckName("role", role.Name)
	if err == nil {
		role.Grants, err = rbac.ParseAll(r.GetRole().GetGrants())
	}
	if err = cmp.Or(err, role.Check()); err != nil {
		return nil, s.status(err)
	}
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		return to.AddRole(b, role)
	})
	return &almanacv1.CreateRoleResponse{Role: roleInfo(role), Pending: pending}, err
}

// AlterRole implements almanacv1.AccessServer.
func (s *accessServer) AlterRole(
	ctx context.Context, r *almanacv1.AlterRoleRequest,
) (*almanacv1.AlterRoleResponse, error) {
	var role rbac.Role
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) (err error) {
		if b.Roles[r.Name] == nil {
			return errNotFound("role", r.Name)
		}
		role = *b.Roles[r.Name]
		if role.Grants, err = editGrants(role.Grants, r.Grants, r.RemoveGrants); err != nil {
			return err
		}
		to.PutRole(&role)
		return role.Check()
	})
	return &almanacv1.AlterRoleResponse{Role: roleInfo(&role), Pending: pending}, err
}

// DeleteRole implements almanacv1.AccessServer.
func (s *accessServer) DeleteRole(
	ctx context.Context, r *almanacv1.DeleteRoleRequest,
) (*almanacv1.DeleteRoleResponse, error) {
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if b.Roles[r.Name] == nil {
			return errNotFound("role", r.Name)
		}
		to.DeleteRole(b, r.Name)
		return nil
	})
	return &almanacv1.DeleteRoleResponse{Pending: pending}, err
}

// ListRoles implements almanacv1.AccessServer.
func (s *accessServer) ListRoles(
	ctx context.Context, _ *almanacv1.ListRolesRequest,
) (*almanacv1.ListRolesResponse, error) {
	b, err := s.catalogue.Access(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.ListRolesResponse{Roles: byName(b.Roles, roleInfo)}, nil
}

func roleInfo(r *rbac.Role) *almanacv1.Role {
	return &almanacv1.Role{Name: r.Name, Grants: grantStrings(r.Grants)}
}

// CreateToken implements almanacv1.AccessServer.
func (s *accessServer) CreateToken(
	ctx context.Context, r *almanacv1.CreateTokenRequest,
) (*almanacv1.CreateTokenResponse, error) {
	secret := "almanac-" + rand.Text()
	t := &rbac.Token{
		Name:      r.GetToken().GetName(),
		User:      r.GetToken().GetUser(),
		ExpiresMS: r.GetToken().GetEndMs(),
		Hash:      sha256.Sum256([]byte(secret)),
	}
	err := catalogue.CheckName("token", t.Name)
	if err == nil {
		t.Grants, err = rbac.ParseAll(r.GetToken().GetGrants())
	}
	if err == nil && (t.ExpiresMS < 0 || t.ExpiresMS > 0 && t.ExpiresMS <= s.now().UnixMilli()) {
		err = fault.New(fault.Invalid, "the token's expiry time must be in the future").
			WithRemedy("use a later time, or 0 for no expiry")
	}
	if err = cmp.Or(err, t.Check()); err != nil {
		return nil, s.status(err)
	}
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if _, exists := b.User(t.User); !exists {
			return errNotFound("user", t.User)
		}
		return to.AddToken(b, t)
	})
	if err != nil {
		return nil, err
	}
	return &almanacv1.CreateTokenResponse{Token: tokenInfo(t), Secret: secret, Pending: pending}, nil
}

// DeleteToken implements almanacv1.AccessServer.
func (s *accessServer) DeleteToken(
	ctx context.Context, r *almanacv1.DeleteTokenRequest,
) (*almanacv1.DeleteTokenResponse, error) {
	pending, err := s.change(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if b.Tokens[r.Name] == nil {
			return errNotFound("token", r.Name)
		}
		to.Delete = [][]byte{catalogue.TokenKey(r.Name)}
		return nil
	})
	return &almanacv1.DeleteTokenResponse{Pending: pending}, err
}

// ListTokens implements almanacv1.AccessServer.
func (s *accessServer) ListTokens(
	ctx context.Context, _ *almanacv1.ListTokensRequest,
) (*almanacv1.ListTokensResponse, error) {
	b, err := s.catalogue.Access(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.ListTokensResponse{Tokens: byName(b.Tokens, tokenInfo)}, nil
}

func tokenInfo(t *rbac.Token) *almanacv1.Token {
	return &almanacv1.Token{Name: t.Name, User: t.User, EndMs: t.ExpiresMS, Grants: grantStrings(t.Grants)}
}
