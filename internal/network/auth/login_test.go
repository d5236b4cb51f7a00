package auth

import (
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func TestLoginIsValidUntilExpiredOrRevoked(t *testing.T) {
	w := newWorld(false)
	at := func(change uint64, alter func(*rbac.User, *rbac.Rules)) *rbac.Snapshot {
		b := records(t, change, true)
		b.Rules.Secrets = []rbac.Secret{{MadeMS: 1, Key: [32]byte{1}}}
		b.Users["ann"].Password = []byte("hash")
		if alter != nil {
			alter(b.Users["ann"], &b.Rules)
		}
		return b
	}
	now := at(1, nil)
	token, err := Sign(now, "ann", "id", w.ms, time.Second)
	if err != nil {
		t.Fatal(err)
	}
	none := jwt.NewWithClaims(jwt.SigningMethodNone, jwt.MapClaims{"sub": "root", "exp": 1 << 40})
	none.Header["kid"] = "1"
	unsigned, err := none.SignedString(jwt.UnsafeAllowNoneSignatureType)
	if err != nil {
		t.Fatal(err)
	}
	w.Install(now, w.mono)
	w.wants(t, token, 0)
	w.wants(t, token[:len(token)-2], fault.Unauthenticated)
	w.wants(t, strings.Replace(token, ".", "..", 1), fault.Unauthenticated)
	w.wants(t, unsigned, fault.Unauthenticated)
	for name, b := range map[string]*rbac.Snapshot{
		"another password": at(2, func(u *rbac.User, _ *rbac.Rules) { u.Password = []byte("other") }),
		"revoked":          at(2, func(u *rbac.User, _ *rbac.Rules) { u.Since = 2 }),
		"another cluster":  at(2, func(_ *rbac.User, r *rbac.Rules) { r.Secrets[0].Key[0] = 2 }),
		"deleted":          records(t, 2, true),
	} {
		t.Run(name, func(t *testing.T) {
			w.Install(b, w.mono)
			w.wants(t, token, fault.Unauthenticated)
		})
	}
	w.Install(at(3, func(_ *rbac.User, r *rbac.Rules) { r.Secrets = append([]rbac.Secret{{MadeMS: 2}}, r.Secrets...) }),
		w.mono)
	w.wants(t, token, 0) // signed with the secret before
	w.ms += 1001
	w.wants(t, token, fault.Unauthenticated)
}
