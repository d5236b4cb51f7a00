package client

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
)

// Access manages users, roles and tokens for role-based access control. Its methods use the
// protobuf messages of the API.
type Access struct{ c *Client }

// call makes a unary call of the Access service and returns its response.
func call[R any, P interface {
	*R
	proto.Message
}](ctx context.Context, a *Access, k retry.Class, method string, request proto.Message) (P, error) {
	response := P(new(R))
	if err := a.c.pool.Unary(ctx, k, method, request, response); err != nil {
		return nil, err
	}
	return response, nil
}

// WhoAmI returns the user that the client is authenticated as, and that user's permissions.
func (a *Access) WhoAmI(ctx context.Context) (*almanacv1.WhoAmIResponse, error) {
	return call[almanacv1.WhoAmIResponse](ctx, a, retry.Idempotent, almanacv1.Access_WhoAmI_FullMethodName,
		&almanacv1.WhoAmIRequest{})
}

// Login checks a user's password, and returns a temporary token and the token's lifetime. The
// parameter `lasts` is the requested lifetime; 0 means one hour. A client that has Options.User set
// logs in automatically.
func (a *Access) Login(
	ctx context.Context, user, password string, lasts time.Duration,
) (token string, counts time.Duration, err error) {
	r, err := call[almanacv1.LoginResponse](ctx, a, retry.Unhedged, almanacv1.Access_Login_FullMethodName,
		&almanacv1.LoginRequest{User: user, Password: password, LastsMs: lasts.Milliseconds()})
	return r.GetToken(), time.Duration(r.GetLastsMs()) * time.Millisecond, err
}

// Check reports whether a user has a permission, and explains the decision.
func (a *Access) Check(ctx context.Context, user, grant string) (*almanacv1.AccessCheckResponse, error) {
	return call[almanacv1.AccessCheckResponse](ctx, a, retry.Idempotent, almanacv1.Access_Check_FullMethodName,
		&almanacv1.AccessCheckRequest{User: user, Grant: grant})
}

// Set enables or disables access control.
func (a *Access) Set(ctx context.Context, on bool) (*almanacv1.AccessSetResponse, error) {
	return call[almanacv1.AccessSetResponse](ctx, a, retry.NonIdempotent, almanacv1.Access_Set_FullMethodName,
		&almanacv1.AccessSetRequest{On: on})
}

// CreateUser creates a user.
func (a *Access) CreateUser(
	ctx context.Context, r *almanacv1.CreateUserRequest,
) (*almanacv1.CreateUserResponse, error) {
	return call[almanacv1.CreateUserResponse](ctx, a, retry.NonIdempotent,
		almanacv1.Access_CreateUser_FullMethodName, r)
}

// AlterUser changes the grants, roles or password of a user, or revokes its credentials.
func (a *Access) AlterUser(ctx context.Context, r *almanacv1.AlterUserRequest) (*almanacv1.AlterUserResponse, error) {
	return call[almanacv1.AlterUserResponse](ctx, a, retry.NonIdempotent, almanacv1.Access_AlterUser_FullMethodName, r)
}

// DeleteUser deletes a user and all of its tokens.
func (a *Access) DeleteUser(ctx context.Context, name string) (*almanacv1.DeleteUserResponse, error) {
	return call[almanacv1.DeleteUserResponse](ctx, a, retry.NonIdempotent, almanacv1.Access_DeleteUser_FullMethodName,
		&almanacv1.DeleteUserRequest{Name: name})
}

// ListUsers returns all users, sorted by name.
func (a *Access) ListUsers(ctx context.Context) ([]*almanacv1.User, error) {
	r, err := call[almanacv1.ListUsersResponse](ctx, a, retry.Idempotent, almanacv1.Access_ListUsers_FullMethodName,
		&almanacv1.ListUsersRequest{})
	return r.GetUsers(), err
}

// CreateRole creates a role.
func (a *Access) CreateRole(
	ctx context.Context, r *almanacv1.CreateRoleRequest,
) (*almanacv1.CreateRoleResponse, error) {
	return call[almanacv1.CreateRoleResponse](ctx, a, retry.NonIdempotent,
		almanacv1.Access_CreateRole_FullMethodName, r)
}

// AlterRole changes the grants of a role.
func (a *Access) AlterRole(ctx context.Context, r *almanacv1.AlterRoleRequest) (*almanacv1.AlterRoleResponse, error) {
	return call[almanacv1.AlterRoleResponse](ctx, a, retry.NonIdempotent, almanacv1.Access_AlterRole_FullMethodName, r)
}

// DeleteRole deletes a role and removes it from all users.
func (a *Access) DeleteRole(ctx context.Context, name string) (*almanacv1.DeleteRoleResponse, error) {
	return call[almanacv1.DeleteRoleResponse](ctx, a, retry.NonIdempotent, almanacv1.Access_DeleteRole_FullMethodName,
		&almanacv1.DeleteRoleRequest{Name: name})
}

// ListRoles returns all roles, sorted by name.
func (a *Access) ListRoles(ctx context.Context) ([]*almanacv1.Role, error) {
	r, err := call[almanacv1.ListRolesResponse](ctx, a, retry.Idempotent, almanacv1.Access_ListRoles_FullMethodName,
		&almanacv1.ListRolesRequest{})
	return r.GetRoles(), err
}

// CreateToken creates an API token. Its secret is returned only in this response.
func (a *Access) CreateToken(
	ctx context.Context, r *almanacv1.CreateTokenRequest,
) (*almanacv1.CreateTokenResponse, error) {
	return call[almanacv1.CreateTokenResponse](ctx, a, retry.NonIdempotent,
		almanacv1.Access_CreateToken_FullMethodName, r)
}

// DeleteToken revokes a token.
func (a *Access) DeleteToken(ctx context.Context, name string) (*almanacv1.DeleteTokenResponse, error) {
	return call[almanacv1.DeleteTokenResponse](ctx, a, retry.NonIdempotent, almanacv1.Access_DeleteToken_FullMethodName,
		&almanacv1.DeleteTokenRequest{Name: name})
}

// ListTokens returns all tokens, sorted by name, without their secrets.
func (a *Access) ListTokens(ctx context.Context) ([]*almanacv1.Token, error) {
	r, err := call[almanacv1.ListTokensResponse](ctx, a, retry.Idempotent, almanacv1.Access_ListTokens_FullMethodName,
		&almanacv1.ListTokensRequest{})
	return r.GetTokens(), err
}
