package rbac

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// Limits on users, roles and tokens.
const (
	MaxUsers     = 10_000 // and as many roles, and as many tokens
	MaxGrants    = 1000   // of a user, role or token
	MaxRoles     = 64     // of a user
	MaxNameBytes = 255
)

const (
	// Root is the user who may do everything.
	Root = "root"
	// Anonymous is the user of callers who prove nothing. He may do nothing unless he has a record.
	Anonymous = "anonymous"
	// nodeName is the name by which nodes prove themselves to each other.
	nodeName = "node"
)

// Rules is the record that says whether rights are looked at, and how often users, roles, tokens
// and this record have changed.
type Rules struct {
	On      bool
	Changes uint64
	Secrets []Secret // the newest first; at most MaxSecrets
}

// Secret signs what proves that somebody has logged in.
type Secret struct {
	MadeMS int64 // since 1970
	Key    [32]byte
}

// MaxSecrets is how many secrets count. A new one takes the place of the oldest, so what that has
// signed must have ended by then.
const MaxSecrets = 2

// User is somebody who may do something.
type User struct {
	Name   string
	Grants []Grant
	Roles  []string
	Since  uint64 // the change from which on proofs count that were made for him
	// Password is a hash by bcrypt; none: he has no password.
	Password []byte
	// SinceMS is when his certificates were revoked, in ms since 1970. Those that were made later
	// count. 0: all do.
	SinceMS int64
	// Deleted says that the record is there for SinceMS alone, in case there will be another user
	// of that name.
	Deleted bool
}

// Role is a list of grants with a name.
type Role struct {
	Name   string
	Grants []Grant
}

// Token proves that its bearer is a user.
type Token struct {
	Name   string
	User   string
	Hash   [32]byte // SHA-256 of what the bearer shows
	Made   uint64   // the change that made it
	EndMS  int64    // when it ends, in ms since 1970; 0: never
	Grants []Grant  // the bearer may do no more than these; none: all that the user may
}

// Check refuses users that no cluster can have.
func (u *User) Check() error {
	if u.Name == nodeName {
		return fault.New(fault.Invalid, "no user can be called %q: nodes prove themselves to each other by that name",
			u.Name).
			WithRemedy("use another name")
	}
	if len(u.Roles) > MaxRoles {
		return fault.New(fault.TooLarge, "a user can't have %d roles",
			len(u.Roles)).WithRemedy("use at most %d", MaxRoles)
	}
	if u.Name == Root && len(u.Grants) > 0 { // etcd's clients do give him roles
		return fault.New(fault.Invalid, "root may do everything, so he needs no grants").
			WithRemedy("leave them out, or use another user")
	}
	return checkGrants(u.Grants)
}

// Check refuses roles that no cluster can have.
func (r *Role) Check() error { return checkGrants(r.Grants) }

// Check refuses tokens that no cluster can have.
func (t *Token) Check() error {
	if t.User == Anonymous {
		return fault.New(fault.Invalid, "nobody can prove to be %s",
			Anonymous).WithRemedy("make the token for another user")
	}
	return checkGrants(t.Grants)
}

func checkGrants(list []Grant) error {
	if len(list) > MaxGrants {
		return fault.New(fault.TooLarge, "%d grants are too many",
			len(list)).WithRemedy("use at most %d, with prefixes or spans, or several roles", MaxGrants)
	}
	return nil
}

// Snapshot has all records, as they were at one time. Nobody changes it.
type Snapshot struct {
	Rules  Rules
	Users  map[string]*User
	Roles  map[string]*Role
	Tokens map[string]*Token
	Former map[string]*User // who was deleted; at most MaxUsers
	byHash map[[32]byte]*Token

	// AsOfMS is the time at which somebody read the records to change them, in ms since 1970.
	AsOfMS int64
}

// NewSnapshot returns a book of the records.
func NewSnapshot(rules Rules, users []*User, roles []*Role, tokens []*Token) *Snapshot {
	b := &Snapshot{
		Rules:  rules,
		Users:  make(map[string]*User),
		Roles:  make(map[string]*Role),
		Tokens: make(map[string]*Token),
		Former: make(map[string]*User),
		byHash: make(map[[32]byte]*Token),
	}
	for _, u := range users {
		if u.Deleted {
			b.Former[u.Name] = u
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

// User returns a copy of a user's record, or false if there is no such user. Root always exists:
// without a stored record it has no password and no roles, and its revocations remain in force.
func (b *Snapshot) User(name string) (User, bool) {
	if u := b.Users[name]; u != nil {
		return *u, true
	}
	if name != Root {
		return User{}, false
	}
	root := User{Name: Root}
	if was := b.Former[Root]; was != nil {
		root.Since, root.SinceMS = was.Since, was.SinceMS
	}
	return root, true
}

// Taken reports whether adding a user of this name would overwrite another. A record of root that
// holds only revocations is equivalent to none.
func (b *Snapshot) Taken(name string) bool {
	u := b.Users[name]
	return u != nil && (name != Root || len(u.Password) > 0 || len(u.Roles) > 0)
}

// RootOnly returns the records that are needed to authenticate root.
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

// Permissions returns what a user may do. A user without a record may do nothing, but root
// everything.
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

// Explain says whether a user may do something, and why.
func (b *Snapshot) Explain(user string, need Grant) (allowed bool, reason string) {
	u := b.Users[user]
	switch {
	case user == Root:
		return true, "root may do everything"
	case u == nil:
		return false, fmt.Sprintf("there is no user %q", user)
	case !b.Permissions(user).Allow(need):
		return false, "no grant of his, or of his roles, covers it all"
	}
	covers := func(g Grant) bool { return NewPermissions(g).Allow(need) }
	if i := slices.IndexFunc(u.Grants, covers); i >= 0 {
		return true, fmt.Sprintf("he has the grant %v", u.Grants[i])
	}
	for _, name := range u.Roles {
		if r := b.Roles[name]; r != nil {
			if i := slices.IndexFunc(r.Grants, covers); i >= 0 {
				return true, fmt.Sprintf("his role %s has the grant %v", name, r.Grants[i])
			}
		}
	}
	return true, "several of his grants cover it together"
}

// Bearer returns whom a token proves, by its hash. The reason why it proves nobody is for the log:
// callers hear no more than that.
func (b *Snapshot) Bearer(hash [32]byte) (*Token, error) {
	t := b.byHash[hash]
	if t == nil {
		return nil, fault.New(fault.Unauthenticated, "the token is unknown")
	}
	if u, ok := b.User(t.User); !ok || t.Made < u.Since && !plant.On(plant.TokenOutlivesUser) {
		return nil, fault.New(fault.Unauthenticated, "the token's user was deleted, or all his tokens were revoked")
	}
	return t, nil
}

// Certified returns an error if a certificate that was made for a user at a time, in ms since 1970,
// was revoked.
func (b *Snapshot) Certified(user string, madeMS int64) error {
	u := cmp.Or(b.Users[user], b.Former[user])
	if u == nil || u.SinceMS == 0 || madeMS > u.SinceMS || plant.On(plant.TokenOutlivesUser) {
		return nil
	}
	return fault.New(fault.Unauthenticated, "the certificate of user %s was revoked",
		user).WithRemedy("make a new one with `almanac cert user`")
}

// Caller is who makes a call, and what he may do.
type Caller struct {
	User        string
	Credential  string // how he has proved that, for people; empty: he has not
	Permissions *Permissions
	Only        *Permissions // what his token is limited to; nil: it is not
	EndMS       int64        // when his proof ends, in ms since 1970; 0: never
}

// May says why the caller lacks one of some grants; nil if he has them all.
func (c *Caller) May(needs ...Grant) error {
	for _, need := range needs {
		if !c.Permissions.Allow(need) {
			return Denied(c.User, need)
		}
		if c.Only != nil && !c.Only.Allow(need) {
			return fault.New(fault.PermissionDenied, "user %s may not do this with this token; it needs %v",
				c.User, need).
				WithRemedy("use a token that has that grant, or one that is not limited to grants: almanac token add")
		}
	}
	return nil
}

// Admitted returns an error if the caller is a stranger: it has no credentials, and the user
// anonymous has no grants.
func (c *Caller) Admitted() error {
	if c.User != Anonymous || !c.Permissions.empty() {
		return nil
	}
	return fault.New(fault.Unauthenticated, "the call requires an authenticated user").
		WithRemedy("send a token: --token-file FILE, or the header Authorization: Bearer TOKEN")
}

// Part is Rights.Part for what the caller may do.
func (c *Caller) Part(need Grant) (part base.Span, ok bool) {
	if need.Span, ok = c.Permissions.Part(need); ok && c.Only != nil {
		return c.Only.Part(need)
	}
	return need.Span, ok
}

// Grants returns what the caller may do, unless he is root.
func (c *Caller) Grants() []Grant {
	if c.Only == nil {
		return c.Permissions.Grants()
	}
	return slices.DeleteFunc(c.Only.Grants(), func(g Grant) bool { return !c.Permissions.Allow(g) })
}

// Denied is the error of a call that its caller may not make.
func Denied(user string, need Grant) error {
	if user == Anonymous {
		return fault.New(fault.Unauthenticated, "the call proves no user, and needs %v", need).
			WithRemedy("send a token: --token-file FILE, or the header Authorization: Bearer TOKEN")
	}
	return fault.New(fault.PermissionDenied, "user %s may not do this; it needs %v", user, need).
		WithRemedy("ask somebody who may administer the cluster for that grant, and see almanac whoami")
}
