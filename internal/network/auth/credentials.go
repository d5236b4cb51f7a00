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

// credentials holds the token and the client certificate that a call or stream presents.
type credentials struct {
	token      string // empty if there is no token
	commonName string // the common name in the connection's certificate; empty if there is no certificate
	issuedMS   int64  // when the certificate was issued, in ms since 1970
	cached     atomic.Pointer[cachedAuth]
}

// cachedAuth is a cached result of authenticating credentials. It is valid only while the
// Authorizer still uses the same accessState. The Authorizer creates a new accessState whenever the
// access control records change.
type cachedAuth struct {
	state  *accessState
	caller *rbac.Caller
}

type credentialsKey struct{}

// certificateHolder gives access to a client's TLS certificate, if there is one. The value that a
// connection's RemoteAddr method returns implements this interface.
type certificateHolder interface {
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
		certificateHolder
		Encrypted() bool
	})
	return ok && c.Encrypted() && c.CertificateMade().IsZero()
}

// credentialsOf returns the credentials of a call. A stream caches its credentials in its context,
// so that all calls on the stream share them.
func credentialsOf(ctx context.Context) *credentials {
	if v, ok := ctx.Value(credentialsKey{}).(*credentials); ok {
		return v
	}
	v := &credentials{token: Token(ctx)}
	if p, ok := peer.FromContext(ctx); ok {
		if c, ok := p.Addr.(certificateHolder); ok {
			v.commonName, v.issuedMS = c.CommonName(), c.CertificateMade().UnixMilli()
		}
	}
	return v
}

// Token returns the token in a call's metadata, or "" if there is none. It reads the header
// "authorization", which Almanac's clients send, and the header "token", which etcd's clients send.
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

// bearer extracts the bearer token from an Authorization header. It returns "" if the header uses
// another scheme. For example, a browser might send Basic credentials that are meant for a reverse
// proxy.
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

// WithHeader copies the token from an HTTP request's headers into the gRPC metadata of a new
// context. It uses the Authorization header if that has a token, and otherwise the session cookie.
func WithHeader(ctx context.Context, h http.Header) context.Context {
	header := h.Get("Authorization")
	if c, err := (&http.Request{Header: h}).Cookie(SessionCookie); bearer(header) == "" && err == nil {
		header = "Bearer " + c.Value
	}
	if header == "" {
		return ctx
	}
	return metadata.NewIncomingContext(ctx, metadata.Pairs("authorization", header))
}

// SessionCookie is the name of the cookie in which a browser stores its login token.
const SessionCookie = "almanac-session"

// callerKey is the key in the cache of authenticated callers. It holds a token, a certificate's
// common name, or neither.
type callerKey struct{ token, name string }

// authenticate returns the caller that the credentials identify. A token takes precedence over a
// certificate.
func (g *Authorizer) authenticate(r *accessState, v *credentials) (*rbac.Caller, error) {
	key := callerKey{name: v.commonName}
	if v.token != "" {
		key = callerKey{token: v.token}
	}
	if isLogin(v.token) {
		return g.verifyLogin(r.records, v.token)
	}
	if v.token == "" && v.commonName != "" {
		if err := r.records.Certified(v.commonName, v.issuedMS); err != nil {
			return nil, err
		}
	}
	if c, ok := r.callers.Load(key); ok {
		return c.(*rbac.Caller), nil
	}
	var c *rbac.Caller
	switch {
	case v.token != "":
		t, err := r.records.Bearer(sha256.Sum256([]byte(v.token)))
		if err != nil {
			return nil, err
		}
		c = r.records.Caller(t.User)
		c.Credential, c.ExpiresMS = "token "+t.Name, t.ExpiresMS
		if len(t.Grants) > 0 {
			c.Restriction = rbac.NewPermissions(t.Grants...)
		}
	case v.commonName != "":
		c = r.records.Caller(v.commonName)
		c.Credential = "certificate"
	default:
		c = r.records.Caller(rbac.Anonymous)
	}
	if v.token != "" || r.records.Users[c.User] != nil || c.User == rbac.Root || c.User == rbac.Anonymous {
		r.callers.Store(key, c) // only known users and tokens are cached, which bounds the cache's size
	}
	return c, nil
}
