// Package tlsconn provides TLS for a node's incoming and outgoing connections, and authenticates
// the other end by its certificate (mutual TLS). It is independent of the protocols that the
// connections carry.
package tlsconn

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// ClientAuth specifies which client certificates a port accepts.
type ClientAuth uint8

// A port for users rejects node certificates, and a port for nodes rejects user certificates.
const (
	AnyClient ClientAuth = iota // also accepts clients without a certificate
	Users
	Nodes
)

// HandshakeRecordType is the first byte of a TLS connection: the content type of a handshake
// record.
const HandshakeRecordType = 0x16

// Layer holds a node's certificates and tracks its open TLS connections. It is safe for concurrent
// use.
type Layer struct {
	// AllowPlaintext enables mixed mode: the node also accepts plaintext connections, and falls
	// back to plaintext when it dials a peer that does not use TLS.
	AllowPlaintext bool
	// ChecksUsers reports whether the node also authenticates clients by other credentials, such as
	// tokens. Users then need no client certificate. A nil function counts as false.
	ChecksUsers func() bool

	dir certs.Dir
	set atomic.Pointer[certs.Set]

	mu   sync.Mutex
	open map[*Conn]struct{}
}

// New returns the TLS layer of a node whose certificates are in dir. If `both` is true, the node
// allows plaintext connections as well as TLS.
func New(dir certs.Dir, both bool) (*Layer, error) {
	set, err := dir.Load()
	if err != nil {
		return nil, err
	}
	if name := set.Pair.Leaf.Subject.CommonName; name != certs.Node {
		return nil, fault.New(fault.Invalid,
			"the certificate in %s has the common name %q, but a node certificate must have the common name %q",
			dir.Path, name, certs.Node).
			WithRemedy("issue a node certificate with `almanac cert node`")
	}
	s := &Layer{AllowPlaintext: both, dir: dir, open: make(map[*Conn]struct{})}
	s.set.Store(set)
	return s, nil
}

// Conn is a TLS connection that has completed its handshake.
type Conn struct {
	*tls.Conn
	// Offered lists the protocols that the client offered by ALPN, if the connection is incoming.
	Offered []string

	layer        *Layer
	verifiedWith *certs.Set // the CAs that last verified the peer's certificate; guarded by layer.mu
	// chains are the verified paths from the other end's certificate to a CA.
	chains [][]*x509.Certificate
	// expires is when the last of the chains expires; zero if there is none.
	expires  time.Time
	rejected atomic.Bool
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	c.layer.mu.Lock()
	delete(c.layer.open, c)
	c.layer.mu.Unlock()
	return c.Conn.Close()
}

// reject closes a connection whose peer certificate is no longer valid.
func (c *Conn) reject() {
	c.rejected.Store(true)
	_ = c.NetConn().Close()
}

// Rejected reports whether CloseExpired or Reload has closed the connection.
func (c *Conn) Rejected() bool { return c.rejected.Load() }

// Credential returns the common name in the other end's verified certificate, and the time at which
// the certificate was issued. It returns zero values if there is no certificate.
func (c *Conn) Credential() (name string, made time.Time) {
	if chain := c.ConnectionState().PeerCertificates; len(chain) > 0 {
		return chain[0].Subject.CommonName, certs.IssuedAt(chain[0])
	}
	return "", time.Time{}
}

// Accept performs the server side of the TLS handshake on an incoming connection. protocols are the
// ALPN names of the protocols that the port serves, in order of preference. The deadline of conn
// bounds the handshake. If Accept fails, the caller must close conn.
func (s *Layer) Accept(conn net.Conn, clientAuth ClientAuth, protocols ...string) (*Conn, error) {
	set := s.set.Load()
	c := s.config(set, protocols...)
	var offered []string
	c.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		offered = hello.SupportedProtos
		return nil, nil
	}
	c.ClientCAs, c.ClientAuth = set.Pool(), tls.RequireAndVerifyClientCert
	if clientAuth == AnyClient || clientAuth == Users && s.ChecksUsers != nil && s.ChecksUsers() {
		c.ClientAuth = tls.VerifyClientCertIfGiven
	}
	c.VerifyConnection = func(state tls.ConnectionState) error { return clientAuth.check(state.PeerCertificates) }
	encrypted, err := s.handshake(context.Background(), set, conn, c, tls.Server)
	if err == nil {
		encrypted.Offered = offered
	}
	return encrypted, err
}

// check rejects a user certificate where a node certificate is required, and vice versa.
func (a ClientAuth) check(chain []*x509.Certificate) error {
	// An empty chain is acceptable here. If a certificate were required, crypto/tls would already
	// have rejected the connection.
	if a == AnyClient || len(chain) == 0 {
		return nil
	}
	name := chain[0].Subject.CommonName
	if a == Nodes && name != certs.Node {
		return fault.New(fault.Invalid, "a node certificate is required, but the certificate belongs to user %s", name)
	}
	if a == Users && name == certs.Node {
		return fault.New(fault.Invalid, "a user certificate is required, but the certificate belongs to a node")
	}
	return nil
}

// Dial connects to another node.
func (s *Layer) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return s.dialNode(ctx, addr, false)
}

// DialAnyHost is like Dial, but accepts any node certificate of a trusted CA, whichever hosts it
// names.
func (s *Layer) DialAnyHost(ctx context.Context, addr string) (net.Conn, error) {
	return s.dialNode(ctx, addr, true)
}

func (s *Layer) dialNode(ctx context.Context, addr string, anyHost bool) (net.Conn, error) {
	conn, err := s.dial(ctx, addr, anyHost)
	if s.AllowPlaintext && isPlaintextPeer(err) {
		return transport.Dial(ctx, addr)
	}
	if err != nil {
		return nil, err // do not return a nil *Conn as a non-nil net.Conn
	}
	return conn, nil
}

func (s *Layer) dial(ctx context.Context, addr string, anyHost bool) (*Conn, error) {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}
	conn, err := transport.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	set := s.set.Load()
	c := s.config(set, "h2")
	c.RootCAs, c.ServerName, c.InsecureSkipVerify = set.Pool(), host, anyHost
	c.VerifyConnection = func(state tls.ConnectionState) error {
		if anyHost { // crypto/tls has verified nothing
			if err := s.dir.Verify(set, state.PeerCertificates); err != nil {
				return err
			}
		}
		return Nodes.check(state.PeerCertificates)
	}
	encrypted, err := s.handshake(ctx, set, conn, c, tls.Client)
	if err != nil {
		_ = conn.Close()
	}
	if isPlaintextPeer(err) {
		return nil, fault.Wrap(fault.Unavailable, err, "the node at %s does not use TLS", addr).
			WithRemedy("start the remote node with --certs, and add --insecure until all nodes use TLS")
	}
	if errors.As(err, new(x509.UnknownAuthorityError)) {
		return nil, fault.Wrap(fault.Unavailable, err,
			"the node at %s has a certificate that was signed by an unknown CA", addr).
			WithRemedy("give both nodes the same ca.crt")
	}
	var invalid x509.CertificateInvalidError
	if errors.As(err, &invalid) && invalid.Reason == x509.Expired {
		return nil, fault.Wrap(fault.Unavailable, err,
			"the certificate of the node at %s has expired or is not valid yet, according to this machine's clock",
			addr).
			WithRemedy("check the local clock; if it is correct, give the remote node a new certificate")
	}
	return encrypted, err
}

// alertExpired is the TLS alert certificate_expired (RFC 8446). The other end sends it if this
// node's certificate has expired, or is not valid yet, according to the other end's clock.
const alertExpired tls.AlertError = 45

// Read implements net.Conn. If the server has rejected this node's certificate as expired, Read
// adds an explanation to the error. Dial cannot do that, because a TLS 1.3 client learns of the
// rejection only after the handshake.
func (c *Conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	var opErr *net.OpError
	// crypto/tls reports a received alert with an unexported type, so compare the error text.
	if errors.As(err, &opErr) && opErr.Op == "remote error" && opErr.Err.Error() == alertExpired.Error() {
		err = fault.Wrap(fault.Unavailable, err,
			"the node at %s rejected the local node's certificate as expired or not yet valid: the local clock is "+
				"wrong, or was wrong when the certificate was issued",
			c.RemoteAddr()).WithRemedy("correct the clock, and restart the node")
	}
	return n, err
}

// isPlaintextPeer reports whether a handshake failed because the other end does not use TLS.
func isPlaintextPeer(err error) bool {
	var record tls.RecordHeaderError
	return errors.As(err, &record)
}

func (s *Layer) config(set *certs.Set, protocols ...string) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Time: s.dir.Now, Certificates: []tls.Certificate{set.Pair},
		NextProtos: protocols, SessionTicketsDisabled: true, // a session ticket could outlive the certificate
	}
}

// handshake encrypts conn. `role` is tls.Server or tls.Client.
func (s *Layer) handshake(
	ctx context.Context, set *certs.Set, conn net.Conn, config *tls.Config, role func(net.Conn, *tls.Config) *tls.Conn,
) (*Conn, error) {
	c := &Conn{layer: s, verifiedWith: set}
	s.verifyAtEitherTime(config, c)
	c.Conn = role(conn, config)
	if err := c.HandshakeContext(ctx); err != nil {
		return nil, err
	}
	if c.chains == nil {
		c.chains = c.ConnectionState().VerifiedChains
	}
	c.expires = expiry(c.chains)
	s.mu.Lock()
	s.open[c] = struct{}{}
	s.mu.Unlock()
	return c, nil
}

// Reload rereads the certificate files. It closes every connection whose peer has a certificate
// that the new ca.crt does not trust. If the node's own new certificate is unusable, Reload keeps
// the previous one and returns an error. The new ca.crt takes effect even then.
func (s *Layer) Reload() error {
	set, err := s.dir.Reload(s.set.Load())
	s.set.Store(set)
	var untrusted []*Conn
	s.mu.Lock()
	for c := range s.open {
		if c.verifiedWith == set {
			continue
		}
		c.verifiedWith = set
		if chain := c.ConnectionState().PeerCertificates; len(chain) > 0 && s.dir.Verify(set, chain) != nil {
			untrusted = append(untrusted, c)
		}
	}
	s.mu.Unlock()
	for _, c := range untrusted {
		c.reject()
	}
	return err
}

// Expiry returns the earliest expiry in the node's certificate chain.
func (s *Layer) Expiry() time.Time { return s.set.Load().NotAfter }
