package auth

import (
	"context"
	"crypto/sha256"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// visitor is what a call or stream shows about who makes it.
type visitor struct {
	token string // empty: none
	name  string // the common name of the connection's certificate; empty: there is none
	made  int64  // when that was made, in ms since 1970
	last  atomic.Pointer[judged]
}

// judged is what the guard found out about a visitor.
type judged struct {
	by     *rights
	caller *rbac.Caller
}

type visitorKey struct{}

// named is the address of a connection whose client has proved a name by a certificate.
type named interface {
	CommonName() string
	CertificateMade() time.Time
}

// lacksCertificate reports whether a call arrived on a TLS connection without a client certificate.
func lacksCertificate(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	c, ok := p.Addr.(interface {
		named
		Encrypted() bool
	})
	return ok && c.Encrypted() && c.CertificateMade().IsZero()
}

// visitorOf returns the visitor who makes a call. A stream remembers him for the calls in it.
func visitorOf(ctx context.Context) *visitor {
	if v, ok := ctx.Value(visitorKey{}).(*visitor); ok {
		return v
	}
	v := &visitor{token: Token(ctx)}
	if p, ok := peer.FromContext(ctx); ok {
		if c, ok := p.Addr.(named); ok {
			v.name, v.made = c.CommonName(), c.CertificateMade().UnixMilli()
		}
	}
	return v
}

// Token returns the token that a call shows, as our own clients or as etcd's clients send it; empty
// if there is none.
func Token(ctx context.Context) string {
	for _, header := range [...]string{"authorization", "token"} {
		if values := metadata.ValueFromIncomingContext(ctx, header); len(values) > 0 {
			if token := bearer(values[0]); token != "" {
				return token
			}
		}
	}
	return ""
}

// bearer returns the token in a header's value. It returns "" for another scheme, such as the Basic
// credentials that a browser sends to a reverse proxy.
func bearer(value string) string {
	scheme, token, two := strings.Cut(value, " ")
	switch {
	case !two:
		return scheme
	case strings.EqualFold(scheme, "bearer"):
		return strings.TrimSpace(token)
	}
	return ""
}

// WithHeader returns a context with the proof that a request over HTTP shows.
func WithHeader(ctx context.Context, h http.Header) context.Context {
	proof := h.Get("Authorization")
	if c, err := (&http.Request{Header: h}).Cookie(SessionCookie); bearer(proof) == "" && err == nil {
		proof = "Bearer " + c.Value
	}
	if proof == "" {
		return ctx
	}
	return metadata.NewIncomingContext(ctx, metadata.Pairs("authorization", proof))
}

// SessionCookie is the name of the cookie in which a browser has the proof of a login.
const SessionCookie = "almanac-session"

// credentials is the key of a cached caller. At most one field is set.
type credentials struct{ token, name string }

// who returns who a visitor is: a token counts first, then a certificate.
func (g *Authorizer) who(r *rights, v *visitor) (*rbac.Caller, error) {
	proof := credentials{name: v.name}
	if v.token != "" {
		proof = credentials{token: v.token}
	}
	if isLogin(v.token) {
		return g.loggedIn(r.book, v.token)
	}
	if v.token == "" && v.name != "" {
		if err := r.book.Certified(v.name, v.made); err != nil {
			return nil, err
		}
	}
	if c, ok := r.callers.Load(proof); ok {
		return c.(*rbac.Caller), nil
	}
	c := &rbac.Caller{User: rbac.Anonymous}
	switch {
	case v.token != "":
		t, err := r.book.Bearer(sha256.Sum256([]byte(v.token)))
		if err != nil {
			return nil, err
		}
		c.User, c.Credential, c.EndMS = t.User, "token "+t.Name, t.EndMS
		if len(t.Grants) > 0 {
			c.Only = rbac.NewPermissions(t.Grants...)
		}
	case v.name != "":
		c.User, c.Credential = v.name, "certificate"
	}
	c.Permissions = r.book.Permissions(c.User)
	if v.token != "" || r.book.Users[c.User] != nil || c.User == rbac.Root || c.User == rbac.Anonymous {
		r.callers.Store(proof, c) // there are no more of these than records
	}
	return c, nil
}
