package grpcapi

import (
	"bytes"
	"cmp"
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// restoreAccess creates the users and roles of a backup in one atomic change. If r.Check is set, it
// only validates the change. An existing user or role is accepted only if it matches the backup, so
// a restore can safely be repeated.
func (s *backupsServer) restoreAccess(ctx context.Context, r *almanacv1.BackupsLoadRequest) error {
	var users []rbac.User
	var roles []rbac.Role
	for _, record := range r.Users {
		u, err := catalogue.UserTable.Decode(record)
		if err = cmp.Or(err, catalogue.CheckName("user", u.Name), u.Check()); err != nil {
			return err
		}
		users = append(users, u)
	}
	for _, record := range r.Roles {
		role, err := catalogue.RoleTable.Decode(record)
		if err = cmp.Or(err, catalogue.CheckName("role", role.Name), role.Check()); err != nil {
			return err
		}
		roles = append(roles, role)
	}
	add := func(b *rbac.Snapshot, to *wire.ChangeAccess) error {
		for i := range roles {
			if had := b.Roles[roles[i].Name]; had != nil &&
				bytes.Equal(catalogue.RoleTable.Encode(had), catalogue.RoleTable.Encode(&roles[i])) {
				continue
			}
			if err := to.AddRole(b, &roles[i]); err != nil {
				return err
			}
		}
		return restoreUsers(b, to, users)
	}
	if !r.Check {
		_, err := s.accounts.ChangeAccess(ctx, add)
		return err
	}
	snapshot, err := s.catalogue.Access(ctx)
	if err != nil {
		return err
	}
	to := &wire.ChangeAccess{Rules: snapshot.Rules}
	to.Rules.Changes++
	if err := add(snapshot, to); err != nil {
		return err
	}
	return s.accounts.checkChange(ctx, snapshot, to)
}

// restoreUsers adds the users of a backup to a ChangeAccess request. It never changes the user
// "root", which belongs to the target cluster. If both the backup and the cluster have revoked a
// user's certificates, the more recent revocation applies.
func restoreUsers(b *rbac.Snapshot, to *wire.ChangeAccess, users []rbac.User) error {
	var deleted []*rbac.User
	for _, u := range users {
		had := b.Users[u.Name]
		switch {
		case u.Name == rbac.Root:
		case had != nil && (u.Deleted || sameUser(*had, u)):
			if u.SinceMS > had.SinceMS {
				revoked := *had
				revoked.SinceMS = u.SinceMS
				to.PutUser(&revoked)
			}
		case u.Deleted:
			if was := b.DeletedUsers[u.Name]; was == nil || u.SinceMS > was.SinceMS {
				deleted = append(deleted, &u)
			}
		default:
			if err := to.RestoreUser(b, &u); err != nil {
				return err
			}
		}
	}
	to.PutDeleted(b, deleted...)
	return nil
}

// sameUser reports whether two user records are equal, ignoring their incarnations and which of
// their credentials were revoked.
func sameUser(a, b rbac.User) bool {
	b.Since, b.SinceMS = a.Since, a.SinceMS
	b.Incarnation = a.Incarnation
	b.LoggedOut = a.LoggedOut
	return bytes.Equal(catalogue.UserTable.Encode(&a), catalogue.UserTable.Encode(&b))
}
