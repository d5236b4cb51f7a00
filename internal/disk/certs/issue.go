package certs

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
)

// These are the validity periods of CA and leaf certificates. Browsers reject some certificates
// with longer periods.
const (
	authorityYears = 10
	pairYears      = 2
	backdate       = time.Hour // how far NotBefore is set back, to tolerate clock skew

	renewBefore = 60 * 24 * time.Hour // how long before expiry a node renews its certificate
)

// NewAuthority creates a CA in the directory. It fails with AlreadyExists if the directory has one.
func (d Dir) NewAuthority() error {
	if d.has(authorityFile, authorityKeyFile) {
		return fault.New(fault.AlreadyExists, "%s already contains a CA", d.Path).
			WithRemedy("use the existing CA; to add a second CA, create it in a new directory, then append the new "+
				"%s to the existing one", authorityFile)
	}
	key, text, err := newKey()
	if err != nil {
		return err
	}
	now := d.Now()
	c := &x509.Certificate{
		Subject:               pkix.Name{CommonName: "almanac CA of " + now.UTC().Format(time.DateOnly)},
		NotBefore:             now.Add(-backdate),
		NotAfter:              now.AddDate(authorityYears, 0, 0),
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
	}
	cert, err := sign(c, c, &key.PublicKey, key)
	if err != nil {
		return err
	}
	return d.write(file{authorityKeyFile, text}, file{authorityFile, string(certificatePEM(cert.Raw))})
}

// NewNode issues a certificate for a node that is reachable at the given hosts. It writes the
// certificate, its key and ca.crt into the directory `to`.
func (d Dir) NewNode(to string, hosts ...string) error {
	for _, host := range hosts {
		if _, err := netip.ParseAddr(host); err != nil && !hostName.MatchString(host) {
			return fault.New(fault.Invalid, "%q is not a host name or an IP address", host).
				WithRemedy("pass each host as its own argument, without a scheme, a port or brackets")
		}
	}
	return d.issueNode(to, hosts)
}

// hostName matches the DNS names that a certificate can have, wildcards included.
var hostName = regexp.MustCompile(`^(\*\.)?\w[\w-]*(\.\w[\w-]*)*\.?$`)

func (d Dir) issueNode(to string, hosts []string) error {
	return d.issue(to, Node, hosts, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)
}

// EnsureNode ensures that the directory has a node certificate signed with ca.key. It issues a new
// certificate if the current certificate:
//   - is invalid or expires soon, at either of the Times,
//   - lacks one of the hosts, or
//   - was issued by another CA.
//
// There is one exception. If an administrator has deliberately installed a certificate from another
// CA, EnsureNode keeps that certificate and returns an error, because it cannot renew the
// certificate.
func (d Dir) EnsureNode(hosts ...string) error {
	ca, err := d.issuer()
	if err != nil {
		return err
	}
	if d.hasReplacement(ca) {
		return fault.New(fault.Invalid,
			"the node cannot renew %s, because that certificate was not issued by the CA whose key is in %s",
			filepath.Join(d.Path, pairFile), authorityKeyFile).
			WithRemedy("replace %s with the key of the issuing CA, or delete that key file", authorityKeyFile)
	}
	if set, err := d.Load(); err == nil && set.Is(Node, hosts) && d.issuedBy(ca) {
		now, cluster := d.Times()
		leaf := set.Pair.Leaf
		lasts := leaf.NotAfter.Sub(cluster) > renewBefore || !leaf.NotAfter.Before(ca.cert.NotAfter)
		if lasts && !now.Before(leaf.NotBefore) {
			return nil
		}
	}
	return d.issueNode(d.Path, hosts)
}

// issuedBy reports whether ca signed any certificate in tls.crt, either the leaf or an
// intermediate.
func (d Dir) issuedBy(ca *issuer) bool {
	// If the file is unreadable, the certificate chain is empty and the result is false.
	chain, _ := Read(filepath.Join(d.Path, pairFile))
	return slices.ContainsFunc(chain, func(c *x509.Certificate) bool { return c.CheckSignatureFrom(ca.cert) == nil })
}

// hasReplacement reports whether an administrator has replaced tls.crt with an unexpired
// certificate that the given CA did not issue.
//
// During a CA rotation, a node receives either a new ca.key or a new tls.crt. In both cases, the
// two files belong to different CAs. Only their modification times show which file was replaced.
func (d Dir) hasReplacement(ca *issuer) bool {
	chain, err := Read(filepath.Join(d.Path, pairFile))
	if err != nil || d.Now().After(chain[0].NotAfter) || d.issuedBy(ca) || d.newer(authorityKeyFile, pairFile) {
		return false
	}
	// If the certificate's CA is missing from ca.crt, there are two possible causes: the CA was
	// removed, or it has not been added yet. If tls.crt is newer than ca.crt, assume that the CA
	// will be added.
	return d.Verify(ca.trusted, chain) == nil || d.newer(pairFile, authorityFile)
}

// newer reports whether file a was modified after file b.
func (d Dir) newer(a, b string) bool {
	x, errA := os.Stat(filepath.Join(d.Path, a))
	y, errB := os.Stat(filepath.Join(d.Path, b))
	return errA == nil && errB == nil && x.ModTime().After(y.ModTime())
}

// NewUser issues a client certificate for a user. It writes the certificate, its key and ca.crt
// into the directory `to`.
func (d Dir) NewUser(to, name string) error {
	if err := CheckUser(name); err != nil {
		return err
	}
	return d.issue(to, name, nil, x509.ExtKeyUsageClientAuth)
}

func (d Dir) issue(to, name string, hosts []string, uses ...x509.ExtKeyUsage) error {
	ca, err := d.issuer()
	if err != nil {
		return err
	}
	elsewhere := filepath.Clean(to) != filepath.Clean(d.Path)
	if old, err := Read(filepath.Join(to, pairFile)); elsewhere && err == nil && old[0].Subject.CommonName != name {
		return fault.New(fault.AlreadyExists, "%s already contains the certificate of %q",
			to, old[0].Subject.CommonName).
			WithRemedy("move that directory elsewhere first")
	}
	caPath := filepath.Join(d.Path, authorityFile)
	if err := d.AtEitherTime(func(at time.Time) error { return checkValidity(ca.cert, caPath, at) }); err != nil {
		return err // a certificate signed by this CA would be invalid too
	}
	key, text, err := newKey()
	if err != nil {
		return err
	}
	now, cluster := d.Times()
	c := &x509.Certificate{
		Subject:   pkix.Name{CommonName: name},
		NotBefore: now.Add(-backdate), NotAfter: cluster.AddDate(pairYears, 0, 0),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: uses, BasicConstraintsValid: true,
	}
	if c.NotAfter.After(ca.cert.NotAfter) {
		c.NotAfter = ca.cert.NotAfter
	}
	for _, host := range hosts {
		if ip, err := netip.ParseAddr(host); err == nil {
			c.IPAddresses = append(c.IPAddresses, ip.AsSlice())
		} else {
			c.DNSNames = append(c.DNSNames, host)
		}
	}
	cert, err := sign(c, ca.cert, &key.PublicKey, ca.key)
	// A CA that was created by another tool may restrict which certificates it can sign. Verify the
	// new certificate, so that an invalid certificate never replaces a working one.
	if err == nil {
		err = d.Verify(ca.trusted, []*x509.Certificate{cert})
	}
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "the CA whose key is in %s cannot issue the requested certificate",
			filepath.Join(d.Path, authorityKeyFile)).
			WithRemedy("use a CA that is allowed to sign for the node's host names, or delete %s if the node's "+
				"certificate is "+
				"issued externally",
				authorityKeyFile)
	}
	chain := certificatePEM(cert.Raw)
	for _, intermediate := range ca.intermediates() {
		chain = append(chain, certificatePEM(intermediate.Raw)...)
	}
	files := []file{{pairKeyFile, text}, {pairFile, string(chain)}}
	if elsewhere {
		authorities, err := d.read(authorityFile)
		if err != nil {
			return err
		}
		files = append(files, file{authorityFile, string(authorities)})
	}
	return Dir{Path: to}.write(files...)
}

// file is the name and content of a file to write.
type file struct{ name, text string }

// write writes files to the directory. Private keys are readable only by the file's owner.
func (d Dir) write(files ...file) error {
	if err := os.MkdirAll(d.Path, 0o750); err != nil {
		return fault.Wrap(fault.Invalid, err, "cannot create the certificate directory").
			WithRemedy("specify a directory that the current user can write to")
	}
	for _, f := range files {
		mode := os.FileMode(0o644)
		if filepath.Ext(f.name) == ".key" {
			mode = 0o600
		}
		if err := datadir.Replace(filepath.Join(d.Path, f.name), f.text, mode); err != nil {
			return err
		}
	}
	return nil
}

func newKey() (key *ecdsa.PrivateKey, text string, err error) {
	// P-256 is the fastest key type that browsers accept.
	key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, "", err
	}
	b, err := x509.MarshalPKCS8PrivateKey(key)
	return key, string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: b})), err
}

// serialRandomBits is the number of random low bits in a serial number. The higher bits hold the
// issue time in milliseconds since the Unix epoch, as in a version 7 UUID.
const serialRandomBits = 79

// IssuedAt returns the time at which a certificate was issued. This package backdates NotBefore, so
// it records the true issue time in the serial number. For a certificate from another tool,
// IssuedAt returns NotBefore.
func IssuedAt(c *x509.Certificate) time.Time {
	made := time.UnixMilli(new(big.Int).Rsh(c.SerialNumber, serialRandomBits).Int64())
	if made.Add(-backdate).Truncate(time.Second).Equal(c.NotBefore) {
		return made
	}
	return c.NotBefore
}

func sign(c, by *x509.Certificate, public *ecdsa.PublicKey, signer crypto.Signer) (*x509.Certificate, error) {
	random, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), serialRandomBits))
	if err != nil {
		return nil, err
	}
	made := big.NewInt(c.NotBefore.Add(backdate).UnixMilli())
	c.SerialNumber = random.Add(random, made.Lsh(made, serialRandomBits))
	b, err := x509.CreateCertificate(rand.Reader, c, by, public, signer)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(b)
}
