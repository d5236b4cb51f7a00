package rbac

import (
	"cmp"
	"slices"
)

// LogoutLevel is the feature level from which User.LoggedOut can be stored.
const LogoutLevel = 10

// maxLoggedOut limits User.LoggedOut. A full list also ends all logins that are no newer than its
// oldest entry, so dropping that entry never revives a login.
const maxLoggedOut = 32

// Login identifies a login token of a user. Nodes store nothing about a login until it is ended.
type Login struct {
	IssuedMS int64  // in ms since 1970
	ID       string // random; empty if a node of release 0.5.0 has issued the token
}

// HasLoggedOut reports whether the user has ended the login.
func (u *User) HasLoggedOut(l Login) bool {
	if len(u.LoggedOut) >= maxLoggedOut && l.IssuedMS <= u.LoggedOut[0].IssuedMS {
		return true
	}
	return slices.Contains(u.LoggedOut, l)
}

// LogOut ends a login. It does not modify the list that u shares with the record in a Snapshot.
func (u *User) LogOut(l Login) {
	if u.HasLoggedOut(l) {
		return
	}
	list := append(slices.Clone(u.LoggedOut), l)
	slices.SortStableFunc(list, func(a, b Login) int { return cmp.Compare(a.IssuedMS, b.IssuedMS) })
	u.LoggedOut = list[max(0, len(list)-maxLoggedOut):]
}
