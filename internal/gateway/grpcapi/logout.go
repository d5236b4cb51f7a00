package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Logout implements almanacv1.AccessServer.
func (s *accessServer) Logout(ctx context.Context, _ *almanacv1.LogoutRequest) (*almanacv1.LogoutResponse, error) {
	// The entry names the user, so it must begin while the token is still valid.
	audited := s.authorizer.BeginAuditAlways(ctx, almanacv1.Access_Logout_FullMethodName)
	pending, err := s.logOut(ctx)
	audited.End(nil, nil, err)
	return &almanacv1.LogoutResponse{Pending: pending}, s.status(err)
}

func (s *accounts) logOut(ctx context.Context) (pending string, err error) {
	c, err := s.authorizer.Authenticate(ctx)
	if err != nil {
		return "", err
	}
	if c.Login == nil {
		return "", fault.New(fault.Invalid, "the call has no login token, so there is no login to end").
			WithRemedy("to revoke an API token, run `almanac token delete`")
	}
	if err := s.requireLevel(ctx, rbac.LogoutLevel, "ending a login on its nodes"); err != nil {
		return "", err
	}
	return s.commit(ctx, func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		if b.Users[c.User] == nil { // The user's deletion has just ended the login.
			return nil
		}
		u := *b.Users[c.User]
		u.LogOut(*c.Login)
		to.PutUser(&u)
		return nil
	})
}
