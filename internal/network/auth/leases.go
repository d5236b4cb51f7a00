package auth

import (
	"context"
	"strconv"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// LeaseRule returns the rule for the key leases of a keyspace: the caller must be allowed to write
// some of its keys.
func (g *Authorizer) LeaseRule(keyspace string) Rule {
	return func(ctx context.Context, _ any) ([]rbac.Grant, error) {
		all := rbac.OnKeyspace(rbac.Write, keyspace)
		if c, _ := g.Caller(ctx); c != nil && c.MaySome(all) {
			return []rbac.Grant{rbac.OnKeyspace(rbac.See, keyspace)}, nil
		}
		return []rbac.Grant{all}, nil
	}
}

// LeaseUser describes which key leases of a keyspace a caller may use.
type LeaseUser struct {
	Name string // the owner of the leases that the caller grants; empty if access control is disabled
	// Owner is the user whose leases the caller may use. It is empty if the caller may use all
	// leases, because it may write the whole keyspace.
	Owner string
}

// LeaseUser returns the caller's relation to the key leases of a keyspace.
func (g *Authorizer) LeaseUser(ctx context.Context, keyspace string) (LeaseUser, error) {
	c, err := g.Caller(ctx)
	switch {
	case c == nil || err != nil:
		return LeaseUser{}, err
	case c.May(rbac.OnKeyspace(rbac.Write, keyspace)) == nil:
		return LeaseUser{Name: leaseOwner(c)}, nil
	}
	owner := leaseOwner(c)
	return LeaseUser{Name: owner, Owner: owner}, nil
}

// leaseOwner returns the name under which a caller owns leases. User names contain no slash, so the
// result is never the name of another user.
func leaseOwner(c *rbac.Caller) string {
	if c.Incarnation == 0 {
		return c.User
	}
	return c.User + "/" + strconv.FormatInt(c.Incarnation, 10)
}

// AuditLeaseError records a denied call if err reports that the caller may not use a key lease. A
// range makes that decision, so no rule of the call has recorded it.
func (g *Authorizer) AuditLeaseError(ctx context.Context, keyspace string, err error) {
	if fault.KindOf(err) == fault.PermissionDenied {
		method, _ := grpc.Method(ctx)
		_ = g.Authorize(ctx, method, Always(rbac.OnKeyspace(rbac.Write, keyspace)), nil)
	}
}
