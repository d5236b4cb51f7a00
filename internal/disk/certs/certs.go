// Package certs reads, checks and makes the certificates of nodes and users. They stand in
// directories whose files have the names that Kubernetes gives them. The package opens no
// connection.
package certs

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// The files of a directory.
const (
	authorityFile    = "ca.crt" // the CAs whose certificates count, one or several
	authorityKeyFile = "ca.key" // the key of one of them; only where certificates are made
	pairFile         = "tls.crt"
	pairKeyFile      = "tls.key"
)

// Common names with a meaning.
const (
	Node = "node" // of every node; no user has this name
	Root = "root" // the user who may do everything
)

// Dir is a directory with certificates.
type Dir struct {
	Path string
	Now  func() time.Time
}

// Set is what a directory holds at a moment: who its owner is, and whom the owner believes.
type Set struct {
	Pair        tls.Certificate // its Leaf is set
	Authorities []*x509.Certificate
	// NotAfter is when Pair stops being valid: the earliest expiry in its chain, the CA included.
	NotAfter time.Time

	pool *x509.CertPool
}

// Has says whether the directory has any of these files.
func (d Dir) has(files ...string) bool {
	return slices.ContainsFunc(files, func(name string) bool {
		_, err := os.Stat(filepath.Join(d.Path, name))
		return !errors.Is(err, os.ErrNotExist)
	})
}

// Empty says whether the directory has none of its files.
func (d Dir) Empty() bool { return !d.has(authorityFile, authorityKeyFile, pairFile, pairKeyFile) }

// CanIssue says whether the directory has the key of a CA.
func (d Dir) CanIssue() bool { return d.has(authorityKeyFile) }

// Load reads the directory. It returns an Invalid error that names the file at fault if a
// certificate does not fit its key, does not come from a CA in ca.crt, or is not valid now.
func (d Dir) Load() (*Set, error) {
	s, err := d.loadAuthorities()
	if err != nil {
		return nil, err
	}
	if err := d.loadPair(s); err != nil {
		return nil, err
	}
	return s, nil
}

// Reload reads the directory again and returns the set to use from now on, even with an error. The
// CAs always follow a readable ca.crt, because removing a CA revokes its certificates and must not
// depend on the other files. The last certificate stays in use while the new one is invalid. Reload
// returns last itself if nothing has changed.
func (d Dir) Reload(last *Set) (*Set, error) {
	s, err := d.loadAuthorities()
	if err != nil {
		return last, err
	}
	err = d.loadPair(s)
	if name := last.Pair.Leaf.Subject.CommonName; err == nil && !s.Is(name, nil) {
		err = fault.New(fault.Invalid, "the certificate in %s has the common name %q instead of %q",
			filepath.Join(d.Path, pairFile), s.Pair.Leaf.Subject.CommonName, name).
			WithRemedy("create a node's certificate with `almanac cert node`")
	}
	if err != nil {
		s.Pair, s.NotAfter = last.Pair, last.NotAfter
	}
	if s.Equal(last) {
		return last, err
	}
	return s, err
}

// loadAuthorities returns a set that has only the CAs in ca.crt.
func (d Dir) loadAuthorities() (*Set, error) {
	list, err := Read(filepath.Join(d.Path, authorityFile))
	if err != nil {
		return nil, err
	}
	return trusting(list...), nil
}

// trusting returns a set that has only these CAs.
func trusting(authorities ...*x509.Certificate) *Set {
	s := &Set{Authorities: authorities, pool: x509.NewCertPool()}
	for _, ca := range authorities {
		s.pool.AddCert(ca)
	}
	return s
}

// loadPair adds the certificate and its key to s, and verifies them against the CAs of s. The
// certificate may be followed by those of intermediate CAs.
func (d Dir) loadPair(s *Set) error {
	path := filepath.Join(d.Path, pairFile)
	cert, err := d.read(pairFile)
	if err != nil {
		return err
	}
	key, err := d.read(pairKeyFile)
	if err != nil {
		return err
	}
	chain, err := certificates(path, cert)
	if err != nil {
		return err
	}
	if err := checkUnencrypted(filepath.Join(d.Path, pairKeyFile), key); err != nil {
		return err
	}
	if s.Pair, err = tls.X509KeyPair(cert, key); err != nil {
		return fault.Wrap(fault.Invalid, err, "%s and %s do not fit", path, pairKeyFile).
			WithRemedy("copy both again from the same place; the owner's certificate must come first in %s", pairFile)
	}
	s.Pair.Leaf = chain[0]
	if err := checkValidity(chain[0], path, d.Now()); err != nil {
		return err
	}
	if s.NotAfter, err = s.validUntil(chain, d.Now()); err != nil {
		return fault.Wrap(fault.Invalid, err, "the certificate in %s comes from no CA in %s", path, authorityFile).
			WithRemedy("add its CA to %s and any intermediate CAs to %s, or make a new one with `almanac cert`",
				authorityFile, pairFile)
	}
	return nil
}

// checkUnencrypted rejects a key that is protected by a passphrase, in either of its PEM forms.
func checkUnencrypted(path string, key []byte) error {
	if !bytes.Contains(key, []byte("BEGIN ENCRYPTED")) && !bytes.Contains(key, []byte("4,ENCRYPTED")) {
		return nil
	}
	return fault.New(fault.Invalid, "the key in %s is encrypted with a passphrase", path).
		WithRemedy("replace the file with the output of `openssl pkey -in %s`", fault.Word(path))
}

// checkValidity returns an error if a certificate has ended, or not begun. Who reads it can't know whether
// the certificate or the clock is wrong.
func checkValidity(c *x509.Certificate, path string, now time.Time) error {
	switch {
	case now.After(c.NotAfter):
		return fault.New(fault.Invalid, "%s has a certificate that ended on %s, and now it is %s",
			path, formatTime(c.NotAfter), formatTime(now)).
			WithRemedy(
				"set the clock of this machine if that is wrong; else make a new certificate with `almanac cert`")
	case now.Before(c.NotBefore):
		return fault.New(fault.Invalid, "%s has a certificate that begins on %s, and now it is %s",
			path, formatTime(c.NotBefore), formatTime(now)).
			WithRemedy("set the clock of this machine if that is wrong; else the one of the machine that made the " +
				"certificate, and make a new one")
	}
	return nil
}

func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02 15:04 UTC") }

// Verify returns an error if a chain of certificates leads to none of the CAs.
func (s *Set) Verify(chain []*x509.Certificate, now time.Time) error {
	_, err := s.validUntil(chain, now)
	return err
}

// validUntil verifies a chain, and returns when the last of its paths to a CA expires.
func (s *Set) validUntil(chain []*x509.Certificate, now time.Time) (until time.Time, err error) {
	paths, err := chain[0].Verify(x509.VerifyOptions{
		Roots: s.pool, Intermediates: trusting(chain[1:]...).pool, CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	for _, path := range paths {
		if expiry := slices.MinFunc(path, byExpiry).NotAfter; expiry.After(until) {
			until = expiry
		}
	}
	return until, err
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// Equal says whether two sets have the same certificates.
func (s *Set) Equal(o *Set) bool {
	return slices.EqualFunc(s.Pair.Certificate, o.Pair.Certificate, bytes.Equal) &&
		slices.EqualFunc(s.Authorities, o.Authorities, (*x509.Certificate).Equal)
}

// Pool returns the CAs for a tls.Config.
func (s *Set) Pool() *x509.CertPool { return s.pool }

// Is says whether the set belongs to this name, and proves all of these hosts.
func (s *Set) Is(name string, hosts []string) bool {
	return s.Pair.Leaf.Subject.CommonName == name && !slices.ContainsFunc(hosts, func(host string) bool {
		return s.Pair.Leaf.VerifyHostname(host) != nil
	})
}

func (d Dir) read(name string) ([]byte, error) { return read(filepath.Join(d.Path, name)) }

func read(path string) ([]byte, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot read a certificate").
			WithRemedy("%s needs %s, %s and %s; `almanac cert` makes them",
				filepath.Dir(path), authorityFile, pairFile, pairKeyFile)
	}
	return plainPEM(b), nil
}

// plainPEM undoes what editors and shells do to a PEM file. PEM is ASCII, so dropping all other
// bytes and all zero bytes removes byte order marks and converts UTF-16, even in a concatenation of
// files with different encodings. It also separates blocks that were concatenated without a line
// end. Package client does the same, and cannot import this package.
func plainPEM(text []byte) []byte {
	text = slices.DeleteFunc(text, func(c byte) bool { return c == 0 || c > unicode.MaxASCII })
	return bytes.ReplaceAll(text, []byte("----------BEGIN"), []byte("-----\n-----BEGIN"))
}

// Read returns the certificates in a file, at least one.
func Read(path string) ([]*x509.Certificate, error) {
	text, err := read(path)
	if err != nil {
		return nil, err
	}
	return certificates(path, text)
}

// certificates returns the certificates in the text of the file at path, at least one.
func certificates(path string, rest []byte) ([]*x509.Certificate, error) {
	var list []*x509.Certificate
	for {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
			break
		}
		if block.Type != "CERTIFICATE" {
			continue
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fault.Wrap(fault.Invalid, err, "%s has a certificate that cannot be read",
				path).WithRemedy("copy the file again")
		}
		list = append(list, c)
	}
	if len(list) == 0 {
		return nil, fault.New(fault.Invalid, "%s has no certificate",
			path).WithRemedy("name a file that begins with -----BEGIN CERTIFICATE-----")
	}
	return list, nil
}

// issuer is a CA that can sign certificates.
type issuer struct {
	cert    *x509.Certificate
	key     crypto.Signer
	trusted *Set // all CAs in ca.crt
}

// issuer returns the CA in ca.crt whose key is in ca.key.
func (d Dir) issuer() (*issuer, error) {
	trusted, err := d.loadAuthorities()
	if err != nil {
		return nil, err
	}
	path := filepath.Join(d.Path, authorityKeyFile)
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "no key of a CA").
			WithRemedy("make certificates where %s is, or a new CA with `almanac cert ca`", authorityKeyFile)
	}
	text = plainPEM(text)
	if err := checkUnencrypted(path, text); err != nil {
		return nil, err
	}
	// A CA that was renewed with the same key is in the file twice, and the later expiry wins.
	for _, ca := range slices.Backward(slices.SortedFunc(slices.Values(trusted.Authorities), byExpiry)) {
		// X509KeyPair reads RSA, ECDSA and Ed25519 keys in PKCS #1, PKCS #8 and SEC 1 form.
		pair, _ := tls.X509KeyPair(certificatePEM(ca.Raw), text)
		if key, ok := pair.PrivateKey.(crypto.Signer); ok {
			return &issuer{ca, key, trusted}, nil
		}
	}
	return nil, fault.New(fault.Invalid, "%s is not the key of a CA in %s", path, authorityFile).
		WithRemedy("replace it with the PEM key of a CA in %s; on a node that is given its certificate, delete it",
			authorityFile)
}

// intermediates returns the certificates that link the issuer to a root CA, beginning with its own.
// Clients that trust only the root need them.
func (i *issuer) intermediates() (list []*x509.Certificate) {
	for c := i.cert; !bytes.Equal(c.RawIssuer, c.RawSubject) && !slices.Contains(list, c); {
		list = append(list, c)
		signed := func(by *x509.Certificate) bool { return c.CheckSignatureFrom(by) == nil }
		if n := slices.IndexFunc(i.trusted.Authorities, signed); n >= 0 {
			c = i.trusted.Authorities[n]
		}
	}
	return list
}

func certificatePEM(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// CheckUser returns an error if no certificate may have this name of a user.
func CheckUser(name string) error {
	if name == "" || name == Node || len(name) > 64 || strings.ContainsAny(name, `/\:`) ||
		strings.HasPrefix(name, ".") {
		return fault.New(fault.Invalid, "%q is not the name of a user",
			name).WithRemedy("use up to 64 letters and digits, and not the name %s", Node)
	}
	return nil
}
