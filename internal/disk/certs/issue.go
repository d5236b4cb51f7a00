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

// How long certificates last. Browsers refuse some that last longer.
const (
	authorityYears = 10
	pairYears      = 2
	backdate       = time.Hour // how much earlier they begin, because clocks differ

	renewBefore = 60 * 24 * time.Hour // how long before its end a node replaces its certificate
)

// NewAuthority makes a CA. A directory that has one keeps it.
func (d Dir) NewAuthority() error {
	if d.has(authorityFile, authorityKeyFile) {
		return fault.New(fault.AlreadyExists, "%s has a CA", d.Path).
			WithRemedy("use it; or make another one in a new directory, and add its %s to this one", authorityFile)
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

// NewNode has the CA make a certificate for a node, which others reach at these hosts, and puts it
// with ca.crt into the directory to.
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

// KeepNode ensures that the directory has a certificate for its node from the CA of ca.key. It
// issues a new one if the current one is invalid, expires soon, lacks one of the hosts, or comes
// from another CA. The exception is a certificate that was installed in place of the node's own.
// KeepNode leaves that one alone, and returns an error because it cannot renew it.
func (d Dir) KeepNode(hosts ...string) error {
	ca, err := d.issuer()
	if err != nil {
		return err
	}
	if d.hasReplacement(ca) {
		return fault.New(fault.Invalid, "%s comes from another CA than %s, so the node does not renew it",
			filepath.Join(d.Path, pairFile), authorityKeyFile).
			WithRemedy("replace %s with the key of that CA, or delete it", authorityKeyFile)
	}
	if set, err := d.Load(); err == nil && set.Is(Node, hosts) && d.issuedBy(ca) {
		if expiry := set.Pair.Leaf.NotAfter; expiry.Sub(d.Now()) > renewBefore || !expiry.Before(ca.cert.NotAfter) {
			return nil
		}
	}
	return d.issueNode(d.Path, hosts)
}

// issuedBy reports whether ca signed the certificate in tls.crt, or an intermediate CA in there.
func (d Dir) issuedBy(ca *issuer) bool {
	chain, _ := Read(filepath.Join(d.Path, pairFile)) // an unreadable file comes from no CA
	return slices.ContainsFunc(chain, func(c *x509.Certificate) bool { return c.CheckSignatureFrom(ca.cert) == nil })
}

// hasReplacement reports whether tls.crt has an unexpired certificate of another CA that was
// installed after ca.key. A CA rotation can bring a node either a new ca.key or a new certificate.
// The two files then disagree, and only their modification times show which one is the new one.
func (d Dir) hasReplacement(ca *issuer) bool {
	chain, err := Read(filepath.Join(d.Path, pairFile))
	if err != nil || d.Now().After(chain[0].NotAfter) || d.issuedBy(ca) || d.newer(authorityKeyFile, pairFile) {
		return false
	}
	// If its CA is not in ca.crt, that was either removed, or is still to be added.
	return ca.trusted.Verify(chain, d.Now()) == nil || d.newer(pairFile, authorityFile)
}

// newer reports whether file a was modified after file b.
func (d Dir) newer(a, b string) bool {
	x, errA := os.Stat(filepath.Join(d.Path, a))
	y, errB := os.Stat(filepath.Join(d.Path, b))
	return errA == nil && errB == nil && x.ModTime().After(y.ModTime())
}

// NewUser has the CA make a certificate for a user, and puts it with ca.crt into the directory to.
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
		return fault.New(fault.AlreadyExists, "%s already has the certificate of %q", to, old[0].Subject.CommonName).
			WithRemedy("move that directory away first")
	}
	now := d.Now()
	if err := checkValidity(ca.cert, filepath.Join(d.Path, authorityFile), now); err != nil {
		return err // what it signs now would not count either
	}
	key, text, err := newKey()
	if err != nil {
		return err
	}
	c := &x509.Certificate{
		Subject:   pkix.Name{CommonName: name},
		NotBefore: now.Add(-backdate), NotAfter: now.AddDate(pairYears, 0, 0),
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
	if err == nil { // another tool's CA may have constraints, and a working certificate must not be lost to them
		err = ca.trusted.Verify([]*x509.Certificate{cert}, now)
	}
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "the CA of %s cannot issue this certificate",
			filepath.Join(d.Path, authorityKeyFile)).
			WithRemedy("use a CA that may sign for these names; on a node that is given its certificate, delete %s",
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

// file is a name in a directory, and what the file has in it.
type file struct{ name, text string }

// write puts files into the directory. Only their owner can read keys.
func (d Dir) write(files ...file) error {
	if err := os.MkdirAll(d.Path, 0o750); err != nil {
		return fault.Wrap(fault.Invalid, err, "cannot make a directory for certificates").
			WithRemedy("name one that this user may write to")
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
	key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader) // of the kinds that browsers take, the quickest
	if err != nil {
		return nil, "", err
	}
	b, err := x509.MarshalPKCS8PrivateKey(key)
	return key, string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: b})), err
}

// serialRandomBits is how many bits of a serial number are random. Those before say when the
// certificate was made, in ms since 1970, as in a UUID of version 7.
const serialRandomBits = 79

// Made returns when a certificate was made. One of ours begins earlier than that, and says it in
// its serial number. Of others nothing is known but their beginning.
func Made(c *x509.Certificate) time.Time {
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
