package auth

import (
	"crypto/sha256"
	"encoding/hex"
	"strconv"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// loginClaims is what the proof of a login says, besides the user and its end.
type loginClaims struct {
	jwt.RegisteredClaims
	Made     uint64 `json:"made"`     // the last change of rights when it was made
	Password string `json:"password"` // see mark
}

// isLogin says whether a token is the proof of a login: no other token has a dot.
func isLogin(token string) bool { return strings.Contains(token, ".") }

// passwordFingerprint tells passwords of a user apart, so that a new one ends the logins with the old one. It says
// nothing about them.
func passwordFingerprint(hash []byte) string {
	sum := sha256.Sum256(hash)
	return hex.EncodeToString(sum[:8])
}

// secretDelay is how long the previous secret still signs after a new one was added. By then every
// node either knows the new one or has stopped serving users.
const secretDelay = 5 * time.Minute

// Sign returns a proof that a user has logged in with the present password. It counts for some
// time.
func Sign(b *rbac.Snapshot, user string, nowMS int64, validity time.Duration) (string, error) {
	now := time.UnixMilli(nowMS)
	t := jwt.NewWithClaims(jwt.SigningMethodHS256, &loginClaims{
		RegisteredClaims: jwt.RegisteredClaims{
			Subject: user, IssuedAt: jwt.NewNumericDate(now), ExpiresAt: jwt.NewNumericDate(now.Add(validity)),
		},
		Made: b.Rules.Changes, Password: passwordFingerprint(b.Users[user].Password),
	})
	secret := &b.Rules.Secrets[0]
	if len(b.Rules.Secrets) > 1 && nowMS-secret.MadeMS < secretDelay.Milliseconds() {
		secret = &b.Rules.Secrets[1]
	}
	t.Header["kid"] = strconv.FormatInt(secret.MadeMS, 10)
	return t.SignedString(secret.Key[:])
}

// verifyLogin returns who has logged in, by the proof that he got then.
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
	if err == nil {
		if u := b.Users[claims.Subject]; u == nil || claims.Password != passwordFingerprint(u.Password) ||
			claims.Made < u.Since && !plant.On(plant.TokenOutlivesUser) {
			err = jwt.ErrTokenInvalidClaims
		}
	}
	if err != nil {
		return nil, fault.New(fault.Unauthenticated, "the login does not count any more").WithRemedy("log in again")
	}
	return &rbac.Caller{
		User:        claims.Subject,
		Credential:  "login",
		Permissions: b.Permissions(claims.Subject),
		EndMS:       claims.ExpiresAt.UnixMilli(),
	}, nil
}
