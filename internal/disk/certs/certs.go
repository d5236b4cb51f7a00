// Package certs loads, verifies and issues the TLS certificates of nodes and users. Certificates
// are stored in directories that use the file names of Kubernetes TLS secrets. The package opens no
// network connections.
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

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/textfile"
)

// These are the files of a certificate directory.
const (
	authorityFile    = "ca.crt" // one or more trusted CA certificates
	authorityKeyFile = "ca.key" // the key of one of these CAs; needed only to issue certificates
	pairFile         = "tls.crt"
	pairKeyFile      = "tls.key"
)

// These common names are reserved.
const (
	Node = "node" // the common name of every node certificate; not a valid user name
	Root = "root" // the superuser, who has all permissions
)

// Dir is a directory with certificates.
type Dir struct {
	Path string
	Now  func() time.Time
	// ClusterTimes is set on a node, and returns the results of Times. Now must return the first.
	ClusterTimes func() (now, cluster time.Time)
}

// Set holds what was loaded from a certificate directory: the trusted CAs, and the certificate and
// private key of one node or user.
type Set struct {
	Pair        tls.Certificate // Pair.Leaf is always set
	Authorities []*x509.Certificate
	// NotAfter is when Pair stops being valid. This is the earliest expiry time of any certificate
	// in the chain, including the CA's certificate.
	NotAfter time.Time

	pool *x509.CertPool
}

// has reports whether the directory contains any of the named files.
func (d Dir) has(files ...string) bool {
	return slices.ContainsFunc(files, func(name string) bool {
		_, err := os.Stat(filepath.Join(d.Path, name))
		return !errors.Is(err, os.ErrNotExist)
	})
}

// Empty reports whether the directory contains none of the four certificate and key files.
func (d Dir) Empty() bool { return !d.has(authorityFile, authorityKeyFile, pairFile, pairKeyFile) }

// CanIssue reports whether the directory contains the private key of a CA.
func (d Dir) CanIssue() bool { return d.has(authorityKeyFile) }

// Load reads the certificates and the key from the directory. It returns an Invalid error, which
// names the file at fault, in these cases:
//   - The certificate does not match its key.
//   - The certificate was not issued by a CA in ca.crt.
//   - The certificate has expired or is not valid yet.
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

// Reload reads the directory again, and returns the Set to use from now on. The argument `last` is
// the Set currently in use, which is returned if nothing has changed. The caller must use the
// result even if Reload also returns an error.
//
// If the new certificate is invalid, the previous certificate stays in use. Changes to ca.crt still
// take effect, as long as that file is readable. This ensures that a problem in another file cannot
// block the removal of a CA, which revokes its certificates.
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

// trusting returns a set that trusts the given CAs and has no certificate or key of its own.
func trusting(authorities ...*x509.Certificate) *Set {
	s := &Set{Authorities: authorities, pool: x509.NewCertPool()}
	for _, ca := range authorities {
		s.pool.AddCert(ca)
	}
	return s
}

// loadPair reads tls.crt and tls.key into s, and verifies the certificate against the CAs of s. In
// tls.crt, the certificates of intermediate CAs may follow the leaf certificate.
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
		return fault.Wrap(fault.Invalid, err, "%s and %s are not a matching certificate and key", path, pairKeyFile).
			WithRemedy("copy both files again from the same source; the leaf certificate must come first in %s",
				pairFile)
	}
	s.Pair.Leaf = chain[0]
	return d.AtEitherTime(func(at time.Time) error { return s.checkPair(chain, path, at) })
}

// checkPair verifies the set's own certificate chain, which was read from path, and sets NotAfter.
func (s *Set) checkPair(chain []*x509.Certificate, path string, now time.Time) (err error) {
	if err := checkValidity(chain[0], path, now); err != nil {
		return err
	}
	s.NotAfter, err = s.validUntil(chain, now)
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "the certificate in %s was not issued by any CA in %s",
			path, authorityFile).
			WithRemedy(
				"add the issuing CA to %s and any intermediate CAs to %s, or issue a new certificate with "+
					"`almanac cert`",
				authorityFile, pairFile)
	}
	return nil
}

// checkUnencrypted returns an error if a private key is protected by a passphrase. It recognizes
// both PKCS #8 encryption and legacy PEM encryption.
func checkUnencrypted(path string, key []byte) error {
	if !bytes.Contains(key, []byte("BEGIN ENCRYPTED")) && !bytes.Contains(key, []byte("4,ENCRYPTED")) {
		return nil
	}
	return fault.New(fault.Invalid, "the key in %s is encrypted with a passphrase", path).
		WithRemedy("replace the file with the output of `openssl pkey -in %s`", fault.ShellQuote(path))
}

// checkValidity returns an error if a certificate has expired or is not yet valid. The error
// includes the current time, because the local clock may be wrong rather than the certificate.
func checkValidity(c *x509.Certificate, path string, now time.Time) error {
	switch {
	case now.After(c.NotAfter):
		return fault.New(fault.Invalid, "a certificate in %s expired on %s; the current time is %s",
			path, formatTime(c.NotAfter), formatTime(now)).
			WithRemedy(
				"correct this machine's clock if it is wrong; otherwise issue a new certificate with `almanac cert`")
	case now.Before(c.NotBefore):
		return fault.New(fault.Invalid, "a certificate in %s is not valid until %s; the current time is %s",
			path, formatTime(c.NotBefore), formatTime(now)).
			WithRemedy("correct this machine's clock if it is wrong; otherwise correct the clock of the machine that " +
				"issued the " +
				"certificate, and issue a new one")
	}
	return nil
}

func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02 15:04 UTC") }

// Verify is like Set.Verify, but accepts a chain that is valid at either of the Times.
func (d Dir) Verify(s *Set, chain []*x509.Certificate) error {
	return d.AtEitherTime(func(at time.Time) error { return s.Verify(chain, at) })
}

// Verify returns an error if a certificate chain does not lead to one of the trusted CAs.
func (s *Set) Verify(chain []*x509.Certificate, now time.Time) error {
	_, err := s.validUntil(chain, now)
	return err
}

// validUntil verifies a certificate chain and returns the time at which the chain expires. If
// several paths lead to a trusted CA, it uses the path that stays valid longest.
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

// Equal reports whether two sets have the same certificates.
func (s *Set) Equal(o *Set) bool {
	return slices.EqualFunc(s.Pair.Certificate, o.Pair.Certificate, bytes.Equal) &&
		slices.EqualFunc(s.Authorities, o.Authorities, (*x509.Certificate).Equal)
}

// Pool returns the trusted CAs as a certificate pool, for use in a tls.Config.
func (s *Set) Pool() *x509.CertPool { return s.pool }

// Is reports whether s holds a certificate that has the given common name and is valid for every
// one of the hosts.
func (s *Set) Is(name string, hosts []string) bool {
	return s.Pair.Leaf.Subject.CommonName == name && !slices.ContainsFunc(hosts, func(host string) bool {
		return s.Pair.Leaf.VerifyHostname(host) != nil
	})
}

func (d Dir) read(name string) ([]byte, error) { return read(filepath.Join(d.Path, name)) }

func read(path string) ([]byte, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot read a certificate or key file").
			WithRemedy("make sure that %s contains %s, %s and %s; `almanac cert` creates them",
				filepath.Dir(path), authorityFile, pairFile, pairKeyFile)
	}
	return pemText(path, b)
}

// pemText returns the content of the PEM file at path as UTF-8.
func pemText(path string, content []byte) ([]byte, error) {
	text, err := textfile.DecodePEM(content)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot read %s", path).
			WithRemedy("copy the file again, and save it as UTF-8")
	}
	return text, nil
}

// Read returns the certificates in a PEM file. It fails if there are none.
func Read(path string) ([]*x509.Certificate, error) {
	text, err := read(path)
	if err != nil {
		return nil, err
	}
	return certificates(path, text)
}

// certificates parses all certificates in the given PEM data, and fails if there are none. The
// file's path is used only in error messages.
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
			return nil, fault.Wrap(fault.Invalid, err, "%s contains a certificate that cannot be parsed",
				path).WithRemedy("copy the file again")
		}
		list = append(list, c)
	}
	if len(list) == 0 {
		return nil, fault.New(fault.Invalid, "%s contains no certificate",
			path).WithRemedy("specify a file that begins with -----BEGIN CERTIFICATE-----")
	}
	return list, nil
}

// issuer is a CA that can sign certificates.
type issuer struct {
	cert    *x509.Certificate
	key     crypto.Signer
	trusted *Set // all CAs in ca.crt
}

// issuer loads the CA that can sign certificates. That is the CA in ca.crt that matches the private
// key in ca.key.
func (d Dir) issuer() (*issuer, error) {
	trusted, err := d.loadAuthorities()
	if err != nil {
		return nil, err
	}
	path := filepath.Join(d.Path, authorityKeyFile)
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot read the CA's private key").
			WithRemedy("issue certificates from the directory that contains %s, or create a new CA with `almanac "+
				"cert ca`", authorityKeyFile)
	}
	text, err = pemText(path, text)
	if err != nil {
		return nil, err
	}
	if err := checkUnencrypted(path, text); err != nil {
		return nil, err
	}
	// A CA that was renewed with the same key appears twice in ca.crt. Prefer the certificate that
	// expires later.
	for _, ca := range slices.Backward(slices.SortedFunc(slices.Values(trusted.Authorities), byExpiry)) {
		// X509KeyPair is used here to parse the key. It accepts RSA, ECDSA and Ed25519 keys in PKCS
		// #1, PKCS #8 and SEC 1 form.
		pair, _ := tls.X509KeyPair(certificatePEM(ca.Raw), text)
		if key, ok := pair.PrivateKey.(crypto.Signer); ok {
			return &issuer{ca, key, trusted}, nil
		}
	}
	return nil, fault.New(fault.Invalid, "%s is not the key of a CA in %s", path, authorityFile).
		WithRemedy(
			"replace the key file with the PEM key of a CA in %s; if the node's certificate is issued externally, "+
				"delete the key file instead",
			authorityFile)
}

// intermediates returns the intermediate CA certificates that link the issuer to a root CA. The
// list starts with the issuer's own certificate. A client needs these certificates if it trusts
// only the root CA.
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

// CheckUser returns an error if name is not a valid user name for a certificate.
func CheckUser(name string) error {
	if name == "" || name == Node || len(name) > 64 || strings.ContainsAny(name, `/\:`) ||
		strings.HasPrefix(name, ".") {
		return fault.New(fault.Invalid, "%q is not a valid user name",
			name).WithRemedy("use at most 64 bytes, without slashes, colons or a leading dot; the name %s is reserved",
			Node)
	}
	return nil
}
