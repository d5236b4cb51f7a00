package wire

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// PermissionsValidity is how long a node can use its cached permissions after a heartbeat has
// confirmed that they are current. The period starts when the node sends that heartbeat.
//
// To allow for clock drift, the node stops using the permissions after 90% of the period. The
// placement service assumes that the node uses them for the full period.
var PermissionsValidity, _ = time.ParseDuration(permissionsValidity)

// permissionsValidity is a string so that tests can shorten it with a linker flag. Tests that run
// real processes would otherwise have to wait for a minute.
var permissionsValidity = "1m"

// ChangeAccess is a request to update the access control records, with optimistic concurrency
// control. It fails if any of those records has changed since the caller read them.
type ChangeAccess struct {
	Rules  rbac.Rules // the new rules; the caller must increment Rules.Changes by exactly one
	Put    []catalogue.Record
	Delete [][]byte // keys of the records to delete
}

// AddUser creates a user. If a deleted user had the same name, that user's credentials stay
// invalid, and the new user does not own that user's key leases.
func (x *ChangeAccess) AddUser(b *rbac.Snapshot, u *rbac.User) error {
	if was := b.DeletedUsers[u.Name]; was != nil && u.Name != rbac.Root {
		u.Incarnation = was.SinceMS
	}
	return x.RestoreUser(b, u)
}

// RestoreUser is like AddUser, but the user keeps its incarnation, and thus its key leases.
//
// The user "root" is special, because it exists even without a record. When a record is added for
// root, its valid credentials stay valid, and its revoked ones stay revoked.
func (x *ChangeAccess) RestoreUser(b *rbac.Snapshot, u *rbac.User) error {
	if u.Name == rbac.Root && !b.Taken(u.Name) {
		was, _ := b.User(u.Name)
		u.Since, u.SinceMS = was.Since, was.SinceMS
		x.PutUser(u)
		return nil
	}
	u.Since = x.Rules.Changes
	if was := b.DeletedUsers[u.Name]; was != nil {
		u.SinceMS = max(u.SinceMS, was.SinceMS)
	}
	x.PutUser(u)
	return checkCanAdd(b.Users, "user", u.Name)
}

// AddRole creates a role.
func (x *ChangeAccess) AddRole(b *rbac.Snapshot, r *rbac.Role) error {
	x.PutRole(r)
	return checkCanAdd(b.Roles, "role", r.Name)
}

// AddToken adds the creation of token t to the change. It fails if the name is in use or there are
// too many tokens.
func (x *ChangeAccess) AddToken(b *rbac.Snapshot, t *rbac.Token) error {
	t.CreatedAtChange = x.Rules.Changes
	x.Put = append(x.Put, catalogue.Record{Key: catalogue.TokenKey(t.Name), Value: catalogue.TokenTable.Encode(t)})
	return checkCanAdd(b.Tokens, "token", t.Name)
}

// checkCanAdd returns an error if a record with that name already exists, or if the table is full.
func checkCanAdd[T any](all map[string]*T, what, name string) error {
	if all[name] != nil {
		return fault.New(fault.AlreadyExists, "%s %q already exists",
			what, name).WithRemedy("use another name, or alter or delete the existing one")
	}
	if len(all) >= rbac.MaxUsers {
		return fault.New(fault.TooLarge, "the cluster already has the maximum of %d %ss",
			len(all), what).WithRemedy("delete unused ones first")
	}
	return nil
}

// PutUser creates or replaces a user.
func (x *ChangeAccess) PutUser(u *rbac.User) {
	x.Put = append(x.Put, catalogue.Record{Key: catalogue.UserKey(u.Name), Value: catalogue.UserTable.Encode(u)})
}

// PutRole creates or replaces a role.
func (x *ChangeAccess) PutRole(r *rbac.Role) {
	x.Put = append(x.Put, catalogue.Record{Key: catalogue.RoleKey(r.Name), Value: catalogue.RoleTable.Encode(r)})
}

// DeleteUser deletes a user and the user's tokens, and revokes the user's certificates.
//
// The user "root" is special, because it always exists. Deleting it removes only its password and
// roles. Its valid tokens and certificates stay valid, and its revoked ones stay revoked.
func (x *ChangeAccess) DeleteUser(b *rbac.Snapshot, name string) {
	u, _ := b.User(name)
	former := rbac.User{Name: name, SinceMS: b.AsOfMS, Deleted: true}
	if name == rbac.Root {
		former.Since, former.SinceMS = u.Since, u.SinceMS
	}
	if former.SinceMS != 0 {
		x.PutDeleted(b, &former)
	} else {
		x.Delete = append(x.Delete, catalogue.UserKey(name))
	}
	for _, t := range b.Tokens {
		if t.User == name && (name != rbac.Root || t.CreatedAtChange < u.Since) {
			x.Delete = append(x.Delete, catalogue.TokenKey(t.Name))
		}
	}
}

// PutDeleted stores tombstones for deleted users. If the number of tombstones then exceeds
// rbac.MaxUsers, it deletes the oldest ones. It never deletes the tombstone of the user "root", or
// one that this change already overwrites.
func (x *ChangeAccess) PutDeleted(b *rbac.Snapshot, users ...*rbac.User) {
	replaced := make(map[string]bool)
	for _, r := range x.Put {
		replaced[string(r.Key)] = true
	}
	all := maps.Clone(b.DeletedUsers)
	for _, u := range users {
		all[u.Name] = u
		x.PutUser(u)
	}
	maps.DeleteFunc(all, func(name string, _ *rbac.User) bool {
		return name == rbac.Root || replaced[string(catalogue.UserKey(name))]
	})
	oldestFirst := slices.SortedFunc(maps.Values(all), func(a, b *rbac.User) int {
		return cmp.Compare(a.SinceMS, b.SinceMS)
	})
	for _, u := range oldestFirst[:max(0, len(all)-rbac.MaxUsers)] {
		x.Delete = append(x.Delete, catalogue.UserKey(u.Name))
	}
}

// DeleteRole deletes a role and removes it from all users.
func (x *ChangeAccess) DeleteRole(b *rbac.Snapshot, name string) {
	x.Delete = append(x.Delete, catalogue.RoleKey(name))
	for _, u := range b.Users {
		if i := slices.Index(u.Roles, name); i >= 0 {
			without := *u
			without.Roles = slices.Delete(slices.Clone(u.Roles), i, i+1)
			x.PutUser(&without)
		}
	}
}

// ApplyTo applies the change x to a copy of the access control records in b, and returns the copy.
func (x *ChangeAccess) ApplyTo(b *rbac.Snapshot) (*rbac.Snapshot, error) {
	m := catalogue.NewMemory()
	all := []catalogue.Record{{Key: catalogue.RulesKey(), Value: catalogue.RulesTable.Encode(&x.Rules)}}
	for _, users := range [...]map[string]*rbac.User{b.Users, b.DeletedUsers} {
		for _, u := range users {
			all = append(all, catalogue.Record{Key: catalogue.UserKey(u.Name), Value: catalogue.UserTable.Encode(u)})
		}
	}
	for _, r := range b.Roles {
		all = append(all, catalogue.Record{Key: catalogue.RoleKey(r.Name), Value: catalogue.RoleTable.Encode(r)})
	}
	for _, t := range b.Tokens {
		all = append(all, catalogue.Record{Key: catalogue.TokenKey(t.Name), Value: catalogue.TokenTable.Encode(t)})
	}
	for _, r := range append(all, x.Put...) {
		if err := m.Put(r.Key, r.Value); err != nil {
			return nil, err
		}
	}
	for _, key := range x.Delete {
		m.Delete(base.PointSpan(key))
	}
	return m.AccessSnapshot(), nil
}
