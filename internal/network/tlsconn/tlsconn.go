// Package tlsconn encrypts the connections of a node with TLS, in both directions, and learns who
// is at their other end. It does not know what goes over them.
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
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// ClientAuth says whose certificates a port wants.
type ClientAuth uint8

// A node's certificate opens no port for users, and a user's none for nodes.
const (
	AnyClient ClientAuth = iota // also those without a certificate
	Users
	Nodes
)

// Record is the first byte of a connection with TLS.
const Record = 0x16

// Layer has the certificates of a node. Safe for concurrent use.
type Layer struct {
	// Both says that the node also takes connections without TLS, and dials so if a peer does not
	// speak it.
	Both bool
	// ChecksUsers says whether what clients do is judged by other proofs too. Then users need no
	// certificate. Nil: it is not.
	ChecksUsers func() bool

	dir certs.Dir
	set atomic.Pointer[certs.Set]

	mu   sync.Mutex
	open map[*Conn]struct{}
}

// New returns the seal of a node whose certificates are in dir.
func New(dir certs.Dir, both bool) (*Layer, error) {
	set, err := dir.Load()
	if err != nil {
		return nil, err
	}
	if name := set.Pair.Leaf.Subject.CommonName; name != certs.Node {
		return nil, fault.New(fault.Invalid, "the certificate in %s has the common name %q; a node's must be %q",
			dir.Path, name, certs.Node).
			WithRemedy("make one with `almanac cert node`")
	}
	s := &Layer{Both: both, dir: dir, open: make(map[*Conn]struct{})}
	s.set.Store(set)
	return s, nil
}

// Conn is a connection with TLS whose other end has proved who it is.
type Conn struct {
	*tls.Conn
	layer        *Layer
	verifiedWith *certs.Set // what the proof was checked with. mu of seal guards it
	// expires is when the other end's certificate chain expires; zero if it has shown none.
	expires time.Time
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	c.layer.mu.Lock()
	delete(c.layer.open, c)
	c.layer.mu.Unlock()
	return c.Conn.Close()
}

// Credential returns the common name that the other end has proved, and when its certificate was
// made; nothing if it has none.
func (c *Conn) Credential() (name string, made time.Time) {
	if chain := c.ConnectionState().PeerCertificates; len(chain) > 0 {
		return chain[0].Subject.CommonName, certs.Made(chain[0])
	}
	return "", time.Time{}
}

// Accept encrypts a connection that somebody has opened to this node. protocol is the one that the
// port speaks, by its name in TLS. The deadline of conn bounds the handshake. If that fails, the
// caller closes conn.
func (s *Layer) Accept(conn net.Conn, clientAuth ClientAuth, protocol string) (*Conn, error) {
	set := s.set.Load()
	c := s.config(set, protocol)
	c.ClientCAs, c.ClientAuth = set.Pool(), tls.RequireAndVerifyClientCert
	if clientAuth == AnyClient || clientAuth == Users && s.ChecksUsers != nil && s.ChecksUsers() {
		c.ClientAuth = tls.VerifyClientCertIfGiven
	}
	c.VerifyConnection = func(state tls.ConnectionState) error { return clientAuth.check(state.PeerCertificates) }
	return s.handshake(context.Background(), set, tls.Server(conn, c))
}

// check refuses users where nodes belong, and the reverse.
func (a ClientAuth) check(chain []*x509.Certificate) error {
	if plant.On(plant.HandshakeBelieved) || a == AnyClient || len(chain) == 0 { // who must have a certificate has one
		return nil
	}
	name := chain[0].Subject.CommonName
	if a == Nodes && name != certs.Node {
		return fault.New(fault.Invalid, "the certificate of user %s is not one of a node", name)
	}
	if a == Users && name == certs.Node {
		return fault.New(fault.Invalid, "the certificate of a node is not one of a user")
	}
	return nil
}

// Dial connects to another node.
func (s *Layer) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := s.dial(ctx, addr)
	if s.Both && isPlaintextPeer(err) {
		return transport.Dial(ctx, addr)
	}
	if err != nil {
		return nil, err // not a nil *Conn
	}
	return conn, nil
}

func (s *Layer) dial(ctx context.Context, addr string) (*Conn, error) {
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
	c.RootCAs, c.ServerName = set.Pool(), host
	c.VerifyConnection = func(state tls.ConnectionState) error { return Nodes.check(state.PeerCertificates) }
	encrypted, err := s.handshake(ctx, set, tls.Client(conn, c))
	if err != nil {
		_ = conn.Close()
	}
	if isPlaintextPeer(err) {
		return nil, fault.Wrap(fault.Unavailable, err, "the node at %s does not encrypt", addr).
			WithRemedy("start it with --certs; until all nodes have that, also with --insecure")
	}
	if errors.As(err, new(x509.UnknownAuthorityError)) {
		return nil, fault.Wrap(fault.Unavailable, err, "the node at %s has a certificate of another CA", addr).
			WithRemedy("give both nodes the same ca.crt")
	}
	var invalid x509.CertificateInvalidError
	if errors.As(err, &invalid) && invalid.Reason == x509.Expired {
		return nil, fault.Wrap(fault.Unavailable, err,
			"the certificate of the node at %s has ended or not begun, unless the clock of this machine is wrong",
			addr).
			WithRemedy("set the clock; if it is right, give that node a new certificate")
	}
	return encrypted, err
}

// alertExpired is what the other end says if this node's certificate has ended or not begun by its time:
// certificate_expired in RFC 8446.
const alertExpired tls.AlertError = 45

// Read implements net.Conn. With TLS 1.3, the other end refuses a certificate only after the
// handshake.
func (c *Conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	var opErr *net.OpError
	// crypto/tls does not export its type
	if errors.As(err, &opErr) && opErr.Op == "remote error" && opErr.Err.Error() == alertExpired.Error() {
		err = fault.Wrap(fault.Unavailable, err, "for the node at %s, this node's certificate has ended or not "+
			"begun: the clock of this machine was wrong when it made the certificate, or is now",
			c.RemoteAddr()).WithRemedy("set the clock, and start the node again")
	}
	return n, err
}

// isPlaintextPeer says that a handshake failed because the other end speaks no TLS.
func isPlaintextPeer(err error) bool {
	var record tls.RecordHeaderError
	return errors.As(err, &record)
}

func (s *Layer) config(set *certs.Set, protocol string) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Time: s.dir.Now, Certificates: []tls.Certificate{set.Pair},
		NextProtos: []string{protocol}, SessionTicketsDisabled: true, // a ticket would outlive its certificate
	}
}

func (s *Layer) handshake(ctx context.Context, set *certs.Set, t *tls.Conn) (*Conn, error) {
	c := &Conn{Conn: t, layer: s, verifiedWith: set}
	if err := t.HandshakeContext(ctx); err != nil {
		return nil, err
	}
	c.expires = expiry(t.ConnectionState().VerifiedChains)
	s.mu.Lock()
	s.open[c] = struct{}{}
	s.mu.Unlock()
	return c, nil
}

// Reload rereads the files, and closes the connections whose other end no longer has a certificate
// of a CA in ca.crt. It follows ca.crt even if the node's own certificate is unusable, in which
// case it keeps the previous certificate and returns the error.
func (s *Layer) Reload() error {
	set, err := s.dir.Reload(s.set.Load())
	now := s.dir.Now()
	s.set.Store(set)
	var untrusted []*Conn
	s.mu.Lock()
	for c := range s.open {
		if c.verifiedWith == set {
			continue
		}
		c.verifiedWith = set
		if chain := c.ConnectionState().PeerCertificates; len(chain) > 0 && set.Verify(chain, now) != nil {
			untrusted = append(untrusted, c)
		}
	}
	s.mu.Unlock()
	for _, c := range untrusted {
		_ = c.NetConn().Close()
	}
	return err
}

// Expiry returns the earliest expiry in the node's certificate chain.
func (s *Layer) Expiry() time.Time { return s.set.Load().NotAfter }
