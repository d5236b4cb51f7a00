package auth

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// A page token of a list of ranges is the key at which the next page starts, which its holder may
// not be allowed to read. It is therefore encrypted with the secret of login tokens. Every node has
// that secret once the cluster has any user but root.

// encryptedPage starts an encrypted page token, and no logical key.
const encryptedPage = "\xff"

// EncryptPage returns the page token for a logical key. The token stays valid on all nodes for as
// long as a login token can. The empty key, which ends a list, stays empty.
func (g *Authorizer) EncryptPage(key []byte) []byte {
	rules := &g.state.Load().records.Rules
	if len(key) == 0 || len(rules.Secrets) == 0 {
		return key
	}
	return pageCipher(currentSecret(rules, g.opts.OracleMS())).Seal([]byte(encryptedPage), nil, key, nil)
}

// DecryptPage is the inverse of EncryptPage. It accepts a plain token only if the cluster has no
// secret, or if issuesPlain returns true. By bisection, such tokens would reveal every boundary.
func (g *Authorizer) DecryptPage(token []byte, issuesPlain func() bool) ([]byte, error) {
	secrets := g.state.Load().records.Rules.Secrets
	encrypted, ok := bytes.CutPrefix(token, []byte(encryptedPage))
	if !ok && (len(token) == 0 || len(secrets) == 0 || issuesPlain()) {
		return token, nil
	}
	for i := range secrets {
		if key, err := pageCipher(&secrets[i]).Open(nil, nil, encrypted, nil); err == nil {
			return key, nil
		}
	}
	return nil, fault.New(fault.Invalid, "the page token has expired, or is not from this cluster").
		WithRemedy("start again at the first page")
}

// pageCipher derives its own key, so that no key serves two algorithms. None of its steps can fail
// for a key of this size.
func pageCipher(secret *rbac.Secret) cipher.AEAD {
	key, _ := hkdf.Key(sha256.New, secret.Key[:], nil, "page token", 32)
	block, _ := aes.NewCipher(key)
	aead, _ := cipher.NewGCMWithRandomNonce(block)
	return aead
}
