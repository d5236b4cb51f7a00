package rbac

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/codec"
)

// These functions encode and decode the access control records. They do not write a format version;
// package catalogue adds that.

// AppendRules appends the encoding of a Rules record.
func AppendRules(b []byte, r *Rules) []byte {
	return codec.AppendList(binary.AppendUvarint(codec.AppendBool(b, r.On), r.Changes), r.Secrets,
		func(b []byte, s *Secret) []byte {
			return append(binary.AppendVarint(b, s.MadeMS), s.Key[:]...)
		})
}

// ReadRules decodes a record that AppendRules encoded.
func ReadRules(d *codec.Reader, r *Rules) {
	r.On, r.Changes = d.Bool(), d.Uvarint()
	r.Secrets = codec.List(d, 33, func(d *codec.Reader, s *Secret) {
		s.MadeMS = d.Varint()
		copy(s.Key[:], d.Take(uint64(len(s.Key))))
	})
}

// AppendUser appends the encoding of a User record.
func AppendUser(b []byte, u *User) []byte {
	b = appendGrants(codec.AppendBytes(b, u.Name), u.Grants)
	b = codec.AppendList(b, u.Roles, func(b []byte, name *string) []byte { return codec.AppendBytes(b, *name) })
	b = codec.AppendBytes(binary.AppendUvarint(b, u.Since), u.Password)
	withIncarnation := u.Incarnation != 0 || len(u.LoggedOut) > 0
	withRates := u.Rates != Rates{} || withIncarnation
	if u.SinceMS != 0 || withRates {
		b = codec.AppendBool(binary.AppendVarint(b, u.SinceMS), u.Deleted)
	}
	if withRates {
		b = codec.AppendNumbers(b, u.Rates.Requests, u.Rates.Bytes)
	}
	if withIncarnation {
		b = binary.AppendVarint(b, u.Incarnation)
	}
	if len(u.LoggedOut) > 0 {
		b = codec.AppendList(b, u.LoggedOut, func(b []byte, l *Login) []byte {
			return codec.AppendBytes(binary.AppendVarint(b, l.IssuedMS), l.ID)
		})
	}
	return b
}

// ReadUser decodes a record that AppendUser encoded.
func ReadUser(d *codec.Reader, u *User) {
	u.Name, u.Grants = d.Text(), readGrants(d)
	u.Roles, u.Since = codec.List(d, 1, func(d *codec.Reader, name *string) { *name = d.Text() }), d.Uvarint()
	if u.Password = d.Bytes(); d.Len() == 0 {
		return
	}
	if u.SinceMS, u.Deleted = d.Varint(), d.Bool(); d.Len() == 0 {
		if u.SinceMS == 0 {
			d.Fail("the optional revocation time must not be 0 when it is the last field")
		}
		return
	}
	if u.Rates = (Rates{Requests: d.Uvarint(), Bytes: d.Uvarint()}); d.Len() == 0 {
		if u.Rates == (Rates{}) {
			d.Fail("the optional rate limits must not both be 0 when they are the last fields")
		}
		return
	}
	u.Incarnation = d.Varint()
	if d.Len() == 0 {
		if u.Incarnation == 0 {
			d.Fail("the optional incarnation must not be 0 when it is the last field")
		}
		return
	}
	u.LoggedOut = codec.List(d, 2, func(d *codec.Reader, l *Login) { l.IssuedMS, l.ID = d.Varint(), d.Text() })
	if len(u.LoggedOut) == 0 {
		d.Fail("the optional list of ended logins must not be empty")
	}
}

// AppendRole appends the encoding of a Role record.
func AppendRole(b []byte, r *Role) []byte {
	return appendGrants(codec.AppendBytes(b, r.Name), r.Grants)
}

// ReadRole decodes a record that AppendRole encoded.
func ReadRole(d *codec.Reader, r *Role) { r.Name, r.Grants = d.Text(), readGrants(d) }

// AppendToken appends the encoding of a Token record.
func AppendToken(b []byte, t *Token) []byte {
	b = append(codec.AppendBytes(codec.AppendBytes(b, t.Name), t.User), t.Hash[:]...)
	return appendGrants(binary.AppendVarint(binary.AppendUvarint(b, t.CreatedAtChange), t.ExpiresMS), t.Grants)
}

// ReadToken decodes a record that AppendToken encoded.
func ReadToken(d *codec.Reader, t *Token) {
	t.Name, t.User = d.Text(), d.Text()
	copy(t.Hash[:], d.Take(uint64(len(t.Hash))))
	t.CreatedAtChange, t.ExpiresMS, t.Grants = d.Uvarint(), d.Varint(), readGrants(d)
}

func appendGrants(b []byte, list []Grant) []byte {
	return codec.AppendList(b, list, func(b []byte, g *Grant) []byte {
		return codec.AppendSpan(codec.AppendBytes(append(b, byte(g.Action)), g.Keyspace), g.Span)
	})
}

func readGrants(d *codec.Reader) []Grant {
	list := codec.List(d, 3, func(d *codec.Reader, g *Grant) {
		g.Action = Action(d.Byte())
		if !g.Action.grantable() {
			d.Fail("a grant has the unknown action %d", g.Action)
			g.Action = Read // placeholder, because String panics on an invalid action
		}
		g.Keyspace, g.Span = d.Text(), d.Span()
	})
	if !slices.IsSortedFunc(list, compare) {
		d.Fail("the grants are not sorted")
	}
	return list
}
