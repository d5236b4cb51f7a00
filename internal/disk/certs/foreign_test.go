package certs

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func ecKey() *ecdsa.PrivateKey { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

func pemBlock(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

func pkcs8(key crypto.Signer) []byte {
	return pemBlock("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key)))
}

// foreign is a certificate of another tool, with its key.
type foreign struct {
	cert *x509.Certificate
	key  crypto.Signer
}

// newForeign creates a node's certificate if the name is Node, and otherwise that of a CA. It is
// self-signed if by is nil.
func newForeign(name string, key crypto.Signer, by *foreign, days int) *foreign {
	c := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, DNSNames: []string{"db.example"}, IsCA: name != Node,
		NotBefore: now.Add(-time.Minute), NotAfter: now.AddDate(0, 0, days), BasicConstraintsValid: true,
	}
	if by == nil {
		by = &foreign{c, key}
	}
	der := must(x509.CreateCertificate(rand.Reader, c, by.cert, key.Public(), by.key))
	return &foreign{must(x509.ParseCertificate(der)), key}
}

func bundle(list ...*foreign) (text []byte) {
	for _, f := range list {
		text = append(text, pemBlock("CERTIFICATE", f.cert.Raw)...)
	}
	return text
}

func dirWith(t *testing.T, files map[string][]byte) Dir {
	t.Helper()
	d := Dir{Path: t.TempDir(), Now: func() time.Time { return now }}
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(d.Path, name), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return d
}

func TestLoadAcceptsIntermediateCA(t *testing.T) {
	root := newForeign("root CA", ecKey(), nil, 900)
	middle := newForeign("intermediate", ecKey(), root, 10)
	leaf := newForeign(Node, ecKey(), middle, 100)
	set, err := dirWith(t, map[string][]byte{
		authorityFile: bundle(root), pairFile: bundle(leaf, middle), pairKeyFile: pkcs8(leaf.key),
	}).Load()
	if err != nil {
		t.Fatal(err)
	}
	if !set.NotAfter.Equal(middle.cert.NotAfter) {
		t.Errorf("the set is valid until %v, and its intermediate CA until %v", set.NotAfter, middle.cert.NotAfter)
	}
}

func TestIntermediateCAIssuesCompleteChain(t *testing.T) {
	root := newForeign("root CA", ecKey(), nil, 900)
	middle := newForeign("intermediate", ecKey(), root, 900)
	ca := dirWith(t, map[string][]byte{authorityFile: bundle(root, middle), authorityKeyFile: pkcs8(middle.key)})
	user := dirWith(t, nil)
	if err := ca.NewUser(user.Path, "ann"); err != nil {
		t.Fatal(err)
	}
	move(t, dirWith(t, map[string][]byte{authorityFile: bundle(root)}), user, authorityFile)
	if _, err := user.Load(); err != nil {
		t.Errorf("the certificate does not lead to the root CA alone: %v", err)
	}
}

func TestKeepNodeAcceptsCommonKeyFormats(t *testing.T) {
	ec, long := ecKey(), must(rsa.GenerateKey(rand.Reader, 2048))
	edwards := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	sec1 := pemBlock("EC PRIVATE KEY", must(x509.MarshalECPrivateKey(ec)))
	for name, x := range map[string]struct {
		key  crypto.Signer
		text []byte
	}{
		"RSA, PKCS #1":          {long, pemBlock("RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(long))},
		"RSA, PKCS #8":          {long, pkcs8(long)},
		"SEC 1":                 {ec, sec1},
		"SEC 1 with parameters": {ec, append(pemBlock("EC PARAMETERS", []byte{5, 0}), sec1...)},
		"Ed25519":               {edwards, pkcs8(edwards)},
	} {
		// The CA was renewed with the same key, and its expired certificate is still in the file.
		authorities := bundle(newForeign("CA", x.key, nil, -1), newForeign("CA", x.key, nil, 900))
		d := dirWith(t, map[string][]byte{authorityFile: authorities, authorityKeyFile: x.text})
		if err := d.EnsureNode("db.example"); err != nil {
			t.Errorf("%s: %v", name, err)
		} else if _, err := d.Load(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestEncryptedKeyIsReported(t *testing.T) {
	d, encrypted := at(t, now), pemBlock("ENCRYPTED PRIVATE KEY", []byte("x"))
	move(t, dirWith(t, map[string][]byte{authorityKeyFile: encrypted, pairKeyFile: encrypted}), d, authorityKeyFile,
		pairKeyFile)
	_, loadErr := d.Load()
	for _, err := range []error{loadErr, d.EnsureNode("db.example")} {
		if err == nil || !strings.Contains(err.Error(), "passphrase") {
			t.Errorf("got %v", err)
		}
	}
}

func TestKeepNodeFollowsTheFileInstalledLast(t *testing.T) {
	old, fresh := newForeign("old", ecKey(), nil, 900), newForeign("new", ecKey(), nil, 900)
	valid, expired := newForeign(Node, ecKey(), fresh, 100), newForeign(Node, ecKey(), fresh, -1)
	for name, x := range map[string]struct {
		trusted []byte
		leaf    *foreign
		order   []string // in which the files were installed
		kept    bool
	}{
		"a new certificate": {bundle(old, fresh), valid,
			[]string{authorityKeyFile, pairFile, authorityFile}, true},
		"one ahead of its CA": {bundle(old), valid, []string{authorityKeyFile, authorityFile, pairFile}, true},
		"a new ca.key": {bundle(old, fresh), valid,
			[]string{pairFile, authorityFile, authorityKeyFile}, false},
		"its CA was removed": {bundle(old), valid, []string{authorityKeyFile, pairFile, authorityFile}, false},
		"an expired certificate": {bundle(old, fresh), expired,
			[]string{authorityKeyFile, authorityFile, pairFile}, false},
	} {
		d := dirWith(t, map[string][]byte{
			authorityFile: x.trusted, authorityKeyFile: pkcs8(old.key),
			pairFile: bundle(x.leaf), pairKeyFile: pkcs8(x.leaf.key),
		})
		for i, file := range x.order {
			if err := os.Chtimes(filepath.Join(d.Path, file), now, now.Add(time.Duration(i)*time.Hour)); err != nil {
				t.Fatal(err)
			}
		}
		err := d.EnsureNode("db.example")
		if kept := bytes.Equal(must(d.read(pairFile)), bundle(x.leaf)); kept != x.kept || (err != nil) != x.kept {
			t.Errorf("%s: the certificate was kept: %v, %v", name, kept, err)
		}
	}
}

func TestReloadFollowsAuthoritiesDespiteInvalidPair(t *testing.T) {
	for name, spoil := range map[string]func(d, next Dir) error{
		"a certificate of the removed CA": func(Dir, Dir) error { return nil },
		"a missing key": func(d, _ Dir) error {
			return os.Remove(filepath.Join(d.Path, pairKeyFile))
		},
		"a user's certificate": func(d, next Dir) error {
			err := next.NewUser(next.Path, "ann")
			move(t, next, d, pairFile, pairKeyFile)
			return err
		},
	} {
		d, next := at(t, now), at(t, now)
		last := must(d.Load())
		move(t, next, d, authorityFile)
		if err := spoil(d, next); err != nil {
			t.Fatal(err)
		}
		set, err := d.Reload(last)
		if err == nil || set.Pair.Leaf != last.Pair.Leaf ||
			set.Verify([]*x509.Certificate{last.Pair.Leaf}, now) == nil {
			t.Errorf("%s: want an error, the last certificate and only the new CA: %v", name, err)
		}
	}
}

func TestNewNodeRejectsBadHosts(t *testing.T) {
	d := at(t, now)
	for _, host := range []string{"db-1:7400", "a.example,b.example", "../out", "[::1]", "https://db"} {
		if err := d.NewNode(t.TempDir(), host); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%s: %v", host, err)
		}
	}
	if err := d.NewNode(t.TempDir(), "db_1", "*.db.example", "::1"); err != nil {
		t.Error(err)
	}
	root := t.TempDir()
	if err := d.NewUser(root, Root); err != nil {
		t.Fatal(err)
	}
	if err := d.NewNode(root, Root); fault.KindOf(err) != fault.AlreadyExists {
		t.Errorf("a node's certificate replaces that of root: %v", err)
	}
}
