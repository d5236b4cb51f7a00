package rbac

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Limits on users, roles and tokens.
const (
	MaxUsers     = 10_000 // also the maximum number of roles, and of tokens
	MaxGrants    = 1000   // per user, role or token
	MaxRoles     = 64     // per user
	MaxNameBytes = 255
)

const (
	// Root is the superuser, who has all permissions.
	Root = "root"
	// Anonymous is the user name that is given to callers without credentials. Those callers have
	// no permissions, unless a user with this name is created and given grants.
	Anonymous = "anonymous"
	// nodeName is the name with which nodes authenticate to each other.
	nodeName = "node"
)

// Rules is the record that holds the global state of access control. Rules.On is true while access
// control is enabled. Rules.Changes is a version number for all access control records. It
// increases with every change to a user, a role, a token or this record.
type Rules struct {
	On      bool
	Changes uint64
	Secrets []Secret // the newest first; at most MaxSecrets
}

// Secret is a key for signing login tokens.
type Secret struct {
	MadeMS int64 // creation time, in ms since 1970
	Key    [32]byte
}

// MaxSecrets is how many token-signing secrets can be valid at once. Adding one more drops the
// oldest secret. That must not happen until all tokens signed with the oldest secret have expired.
const MaxSecrets = 2

// User is the record of a user and its permissions.
type User struct {
	Name   string
	Grants []Grant
	Roles  []string
	// Since revokes the user's older tokens. It is a version number of the access control records
	// (see Rules.Changes). Every token that was created at an earlier version is invalid.
	Since uint64
	// Password is a bcrypt hash. It is empty if the user has no password.
	Password []byte
	// SinceMS is the time at which the user's certificates were revoked, in ms since 1970. Only
	// certificates that were issued later are valid. 0 means that none were revoked.
	SinceMS int64
	// Deleted marks the record as the tombstone of a deleted user. The tombstone keeps the
	// revocation time SinceMS. The user's old certificates therefore stay invalid, even if a new
	// user gets the same name.
	Deleted bool
	Rates   Rates
	// Incarnation distinguishes the user from deleted users of the same name. It is the time of the
	// last such deletion, in ms since 1970, or 0. Unlike SinceMS it never changes, also not in a
	// restore.
	Incarnation int64
	// LoggedOut lists the user's ended logins, in the order in which they were issued.
	LoggedOut []Login
}

// Rates are the limits that each node applies to a user, per second. 0 means no limit.
type Rates struct{ Requests, Bytes uint64 }

// Role is a named list of grants.
type Role struct {
	Name   string
	Grants []Grant
}

// Token is the record of a bearer token that authenticates a user.
type Token struct {
	Name            string
	User            string
	Hash            [32]byte // SHA-256 of the secret token string
	CreatedAtChange uint64   // version of the access control records (Rules.Changes) when the token was created
	ExpiresMS       int64    // expiry time in ms since 1970; 0 means never
	// if not empty, the token is limited to these grants; otherwise it has all of the user's
	// permissions
	Grants []Grant
}

// Check returns an error if the user record is invalid.
func (u *User) Check() error {
	if u.Name == nodeName {
		return fault.New(fault.Invalid,
			"the user name %q is reserved, because nodes authenticate to each other with it",
			u.Name).
			WithRemedy("use another name")
	}
	if len(u.Roles) > MaxRoles {
		return fault.New(fault.TooLarge, "the user has too many roles (%d)",
			len(u.Roles)).WithRemedy("assign at most %d roles", MaxRoles)
	}
	if u.Name == Root && len(u.Grants) > 0 { // roles are allowed, because etcd clients assign roles to root
		return fault.New(fault.Invalid, "root must not have grants, because it already has all permissions").
			WithRemedy("omit the grants, or give them to another user")
	}
	if u.Name == Root && u.Rates != (Rates{}) {
		return fault.New(fault.Invalid, "root must not have rate limits").
			WithRemedy("limit another user, and let the program authenticate as that user")
	}
	if max(u.Rates.Requests, u.Rates.Bytes) > math.MaxInt64 { // such as a negative number that was converted
		return fault.New(fault.Invalid, "a rate limit is out of range").WithRemedy("use 0 for no limit")
	}
	return checkGrants(u.Grants)
}

// Check returns an error if the role record is invalid.
func (r *Role) Check() error { return checkGrants(r.Grants) }

// Check returns an error if the token record is invalid.
func (t *Token) Check() error {
	if t.User == Anonymous {
		return fault.New(fault.Invalid,
			"cannot create a token for the user %s, which represents callers without credentials",
			Anonymous).WithRemedy("create the token for another user")
	}
	return checkGrants(t.Grants)
}

func checkGrants(list []Grant) error {
	if len(list) > MaxGrants {
		return fault.New(fault.TooLarge, "the request has too many grants (%d)",
			len(list)).
			WithRemedy("use at most %d grants: combine them into prefixes or spans, or divide them among several roles",
				MaxGrants)
	}
	return nil
}

// Snapshot holds all access control records as of one point in time. It is immutable.
type Snapshot struct {
	Rules        Rules
	Users        map[string]*User
	Roles        map[string]*Role
	Tokens       map[string]*Token
	DeletedUsers map[string]*User // tombstones of deleted users; at most MaxUsers
	byHash       map[[32]byte]*Token

	// AsOfMS is the time at which the records were read, in ms since 1970. It is set when a caller
	// reads the records as the first step of changing them.
	AsOfMS int64
}

// NewSnapshot returns a Snapshot that indexes the given records.
func NewSnapshot(rules Rules, users []*User, roles []*Role, tokens []*Token) *Snapshot {
	b := &Snapshot{
		Rules:        rules,
		Users:        make(map[string]*User),
		Roles:        make(map[string]*Role),
		Tokens:       make(map[string]*Token),
		DeletedUsers: make(map[string]*User),
		byHash:       make(map[[32]byte]*Token),
	}
	for _, u := range users {
		if u.Deleted {
			b.DeletedUsers[u.Name] = u
		} else {
			b.Users[u.Name] = u
		}
	}
	for _, r := range roles {
		b.Roles[r.Name] = r
	}
	for _, t := range tokens {
		b.Tokens[t.Name], b.byHash[t.Hash] = t, t
	}
	return b
}

// User returns a copy of a user's record, or false if there is no such user. The user root always
// exists. If root has no stored record, User returns one without a password or roles. That record
// still reflects any earlier revocation of root's credentials.
func (b *Snapshot) User(name string) (User, bool) {
	if u := b.Users[name]; u != nil {
		return *u, true
	}
	if name != Root {
		return User{}, false
	}
	root := User{Name: Root}
	if was := b.DeletedUsers[Root]; was != nil {
		root.Since, root.SinceMS = was.Since, was.SinceMS
	}
	return root, true
}

// Caller returns a caller who has the permissions of a user.
func (b *Snapshot) Caller(user string) *Caller {
	u, _ := b.User(user)
	return &Caller{User: user, Incarnation: u.Incarnation, Permissions: b.Permissions(user)}
}

// Taken reports whether a user with this name already exists. The built-in user root counts as
// existing only once it has a password or roles.
func (b *Snapshot) Taken(name string) bool {
	u := b.Users[name]
	return u != nil && (name != Root || len(u.Password) > 0 || len(u.Roles) > 0)
}

// HasInspect reports whether a user, role or token has a grant with the action Inspect.
func (b *Snapshot) HasInspect() bool {
	for _, u := range b.Users {
		if HasInspect(u.Grants) {
			return true
		}
	}
	for _, r := range b.Roles {
		if HasInspect(r.Grants) {
			return true
		}
	}
	for _, t := range b.Tokens {
		if HasInspect(t.Grants) {
			return true
		}
	}
	return false
}

// RootOnly returns a reduced snapshot that is just enough to authenticate the user root. It
// contains no other users and no roles.
func (b *Snapshot) RootOnly() *Snapshot {
	root, _ := b.User(Root)
	var tokens []*Token
	for _, t := range b.Tokens {
		if t.User == Root {
			tokens = append(tokens, t)
		}
	}
	return NewSnapshot(b.Rules, []*User{&root}, nil, tokens)
}

// Permissions returns the permissions of a user, including those of its roles. Root has all
// permissions, and any other user without a record has none.
func (b *Snapshot) Permissions(user string) *Permissions {
	if user == Root {
		return AllPermissions()
	}
	u := b.Users[user]
	if u == nil {
		return NewPermissions()
	}
	grants := slices.Clone(u.Grants)
	for _, name := range u.Roles {
		if r := b.Roles[name]; r != nil {
			grants = append(grants, r.Grants...)
		}
	}
	return NewPermissions(grants...)
}

// Explain reports whether a user has the needed grant, and returns the reason as a phrase for
// display.
func (b *Snapshot) Explain(user string, need Grant) (allowed bool, reason string) {
	u := b.Users[user]
	switch {
	case user == Root:
		return true, "root has all permissions"
	case u == nil:
		return false, fmt.Sprintf("there is no user %q", user)
	case !b.Permissions(user).Allow(need):
		return false, "the grants of the user and its roles do not fully cover it"
	}
	covers := func(g Grant) bool { return NewPermissions(g).Allow(need) }
	if i := slices.IndexFunc(u.Grants, covers); i >= 0 {
		return true, fmt.Sprintf("the user has the grant %v", u.Grants[i])
	}
	for _, name := range u.Roles {
		if r := b.Roles[name]; r != nil {
			if i := slices.IndexFunc(r.Grants, covers); i >= 0 {
				return true, fmt.Sprintf("the user's role %s has the grant %v", name, r.Grants[i])
			}
		}
	}
	return true, "several of the user's grants cover it together"
}

// Bearer returns the record of the token with the given hash, or an error if the token is unknown
// or revoked.
func (b *Snapshot) Bearer(hash [32]byte) (*Token, error) {
	t := b.byHash[hash]
	if t == nil {
		return nil, fault.New(fault.Unauthenticated, "authentication failed: the token is unknown")
	}
	if u, ok := b.User(t.User); !ok || t.CreatedAtChange < u.Since {
		return nil, fault.New(fault.Unauthenticated,
			"the token's user was deleted, or all of that user's tokens were revoked")
	}
	return t, nil
}

// Certified checks a user's certificate for revocation. It returns nil if the certificate is still
// valid. The argument madeMS is when the certificate was issued, in ms since 1970.
func (b *Snapshot) Certified(user string, madeMS int64) error {
	u := cmp.Or(b.Users[user], b.DeletedUsers[user])
	if u == nil || u.SinceMS == 0 || madeMS > u.SinceMS {
		return nil
	}
	return fault.New(fault.Unauthenticated, "the certificate of user %s was revoked",
		user).WithRemedy("issue a new certificate with `almanac cert user`")
}

// Caller describes the user who makes a call, and that user's permissions.
type Caller struct {
	User        string
	Incarnation int64  // see User.Incarnation
	Credential  string // how the user authenticated, for display; empty for an unauthenticated caller
	Login       *Login // nil unless the credential is a login token
	Permissions *Permissions
	Restriction *Permissions // the grants to which the caller's token is restricted; nil if there is no restriction
	ExpiresMS   int64        // when the credentials expire, in ms since 1970; 0 means never
}

// May checks that the caller has all of the given grants. If one is missing, it returns an error
// that names the first missing grant.
func (c *Caller) May(needs ...Grant) error {
	for _, need := range needs {
		if !c.Permissions.Allow(need) {
			return Denied(c.User, need)
		}
		if c.Restriction != nil && !c.Restriction.Allow(need) {
			return fault.New(fault.PermissionDenied,
				"permission denied: the token of user %s is restricted and lacks the grant %v",
				c.User, need).
				WithRemedy(
					"use a token that has that grant, or an unrestricted token; create one with `almanac token add`")
		}
	}
	return nil
}

// MaySome reports whether the caller has the given grant for at least one of its keys.
func (c *Caller) MaySome(need Grant) bool {
	if c.Restriction == nil {
		_, ok := c.Permissions.Part(need)
		return ok
	}
	return slices.ContainsFunc(c.Restriction.spans[need.Action][need.Keyspace], func(s base.Span) bool {
		_, ok := c.Permissions.Part(Grant{need.Action, need.Keyspace, s.Intersect(need.Span)})
		return ok && s.Overlaps(need.Span)
	})
}

// Actions returns the grantable actions that the caller may perform on at least one resource.
func (c *Caller) Actions() (list []Action) {
	for a := Read; a.grantable(); a++ {
		if c.mayAnywhere(a) {
			list = append(list, a)
		}
	}
	return list
}

func (c *Caller) mayAnywhere(a Action) bool {
	if c.May(OnCluster(a)) == nil {
		return true
	}
	for keyspace := range cmp.Or(c.Restriction, c.Permissions).spans[a] {
		if c.MaySome(OnKeyspace(a, keyspace)) {
			return true
		}
	}
	return false
}

// Admitted returns nil if the caller is authenticated. It also returns nil for a caller without
// credentials if the user "anonymous" has at least one grant. Otherwise it returns an error.
func (c *Caller) Admitted() error {
	if c.User != Anonymous || !c.Permissions.empty() {
		return nil
	}
	return fault.New(fault.Unauthenticated, "the call requires an authenticated user").
		WithRemedy("send a token: --token-file FILE, or the header Authorization: Bearer TOKEN")
}

// Part narrows need.Span by removing, from both ends, keys that the caller has no permission to
// access. Unlike Permissions.Part, it also applies the restrictions of the caller's token.
func (c *Caller) Part(need Grant) (part base.Span, ok bool) {
	if need.Span, ok = c.Permissions.Part(need); ok && c.Restriction != nil {
		return c.Restriction.Part(need)
	}
	return need.Span, ok
}

// Grants returns the caller's effective grants. The user root has all permissions without any
// grants, so its list is empty unless it uses a restricted token.
func (c *Caller) Grants() []Grant {
	if c.Restriction == nil {
		return c.Permissions.Grants()
	}
	return slices.DeleteFunc(c.Restriction.Grants(), func(g Grant) bool { return !c.Permissions.Allow(g) })
}

// Denied returns the error for a call whose user lacks the needed grant.
func Denied(user string, need Grant) error {
	if user == Anonymous {
		return fault.New(fault.Unauthenticated, "the call has no credentials, but requires the grant %v", need).
			WithRemedy("send a token: --token-file FILE, or the header Authorization: Bearer TOKEN")
	}
	return fault.New(fault.PermissionDenied, "permission denied: user %s lacks the grant %v", user, need).
		WithRemedy("ask a cluster administrator for that grant; list your own grants with `almanac whoami`")
}
