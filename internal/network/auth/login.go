package auth

import (
	"crypto/sha256"
	"encoding/hex"
	"strconv"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// loginClaims is the payload of a login token, which is a JWT. The standard claims in
// RegisteredClaims hold the user name, the login's ID and its lifetime.
type loginClaims struct {
	jwt.RegisteredClaims
	Made     uint64 `json:"made"`     // the access control change counter at the time the token was issued
	Password string `json:"password"` // see passwordFingerprint
}

func (c *loginClaims) login() rbac.Login {
	return rbac.Login{IssuedMS: c.IssuedAt.UnixMilli(), ID: c.ID}
}

// revoked reports whether the record of the token's user, which may be nil, no longer accepts it.
func (c *loginClaims) revoked(u *rbac.User) bool {
	if u == nil || c.IssuedAt == nil {
		return true
	}
	return c.Password != passwordFingerprint(u.Password) || c.Made < u.Since || u.HasLoggedOut(c.login())
}

// isLogin reports whether a token is a login token. Login tokens are JWTs, and are the only tokens
// that contain a dot.
func isLogin(token string) bool { return strings.Contains(token, ".") }

// passwordFingerprint returns a short digest of a password hash. A login token carries this digest,
// so changing the password invalidates the token. The digest reveals nothing about the password.
func passwordFingerprint(hash []byte) string {
	sum := sha256.Sum256(hash)
	return hex.EncodeToString(sum[:8])
}

// secretDelay is how long nodes wait before they sign login tokens with a new secret. Until then,
// they use the previous secret, so that all nodes have time to learn the new one. A node that still
// lacks the new secret after this delay has stale access control records, and has therefore stopped
// serving users.
const secretDelay = 5 * time.Minute

// currentSecret returns the secret for new tokens. The rules must have a secret.
func currentSecret(rules *rbac.Rules, nowMS int64) *rbac.Secret {
	if len(rules.Secrets) > 1 && nowMS-rules.Secrets[0].MadeMS < secretDelay.Milliseconds() {
		return &rules.Secrets[1]
	}
	return &rules.Secrets[0]
}

// Sign returns a login token for a user who has presented the correct password. `validity` is the
// token's lifetime. The token also becomes invalid if the user's password changes. The
// random `id` lets a logout end this login alone.
func Sign(b *rbac.Snapshot, user, id string, nowMS int64, validity time.Duration) (string, error) {
	now := time.UnixMilli(nowMS)
	t := jwt.NewWithClaims(jwt.SigningMethodHS256, &loginClaims{
		RegisteredClaims: jwt.RegisteredClaims{
			Subject: user, ID: id, IssuedAt: jwt.NewNumericDate(now), ExpiresAt: jwt.NewNumericDate(now.Add(validity)),
		},
		Made: b.Rules.Changes, Password: passwordFingerprint(b.Users[user].Password),
	})
	secret := currentSecret(&b.Rules, nowMS)
	t.Header["kid"] = strconv.FormatInt(secret.MadeMS, 10)
	return t.SignedString(secret.Key[:])
}

// verifyLogin verifies a login token and returns the caller that the token identifies.
func (g *Authorizer) verifyLogin(b *rbac.Snapshot, token string) (*rbac.Caller, error) {
	claims := &loginClaims{}
	_, err := jwt.ParseWithClaims(token, claims, func(t *jwt.Token) (any, error) {
		for i := range b.Rules.Secrets {
			if s := &b.Rules.Secrets[i]; t.Header["kid"] == strconv.FormatInt(s.MadeMS, 10) {
				return s.Key[:], nil
			}
		}
		return nil, jwt.ErrTokenUnverifiable
	}, jwt.WithValidMethods([]string{jwt.SigningMethodHS256.Alg()}), jwt.WithExpirationRequired(),
		jwt.WithTimeFunc(func() time.Time { return time.UnixMilli(g.opts.OracleMS()) }))
	if err != nil || claims.revoked(b.Users[claims.Subject]) {
		return nil, fault.New(fault.Unauthenticated, "the login token has expired, was revoked or is invalid").
			WithRemedy("log in again")
	}
	c := b.Caller(claims.Subject)
	c.Credential, c.ExpiresMS = "login", claims.ExpiresAt.UnixMilli()
	c.Login = new(claims.login())
	return c, nil
}
