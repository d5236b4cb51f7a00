package client

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"unicode"

	"google.golang.org/grpc/credentials"
)

// The files in Options.Certs.
const (
	authorityFile = "ca.crt"
	pairFile      = "tls.crt"
	pairKeyFile   = "tls.key"
)

// proof encrypts connections to a server, and proves who the program is.
type proof struct{ *server }

// ClientHandshake implements credentials.TransportCredentials. It reads the certificates anew for
// each connection, so a program goes by new ones without a restart.
func (p proof) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, err := p.shake(ctx, authority, raw)
	if err != nil {
		last := p.dialed.Load()
		p.dialed.Store(&dialed{err, last != nil && errors.Is(last.err, syscall.ECONNRESET)})
		return nil, nil, err
	}
	if last := p.dialed.Load(); last == nil || alertOf(last.err) == nil { // it stands until a node sends something
		p.dialed.Store(&dialed{})
	}
	info := credentials.TLSInfo{
		State:          conn.ConnectionState(),
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}
	return &proven{Conn: conn, server: p.server}, info, nil
}

func (p proof) shake(ctx context.Context, authority string, raw net.Conn) (*tls.Conn, error) {
	c, err := tlsConfig(p.certs)
	if err != nil {
		return nil, &Error{Reason: ReasonInvalid,
			Message: "the certificates in " + p.certs + " cannot be used: " + err.Error(),
			Remedy:  "name a directory with " + authorityFile + ", " + pairFile + " and " + pairKeyFile + " (--certs)",
			cause:   err}
	}
	if c.ServerName, _, err = net.SplitHostPort(authority); err != nil {
		c.ServerName = authority
	}
	conn := tls.Client(raw, c)
	return conn, conn.HandshakeContext(ctx)
}

// ServerHandshake implements credentials.TransportCredentials. Clients have no use for it.
func (p proof) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("a client accepts no connections")
}

// Info implements credentials.TransportCredentials.
func (p proof) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone implements credentials.TransportCredentials.
func (p proof) Clone() credentials.TransportCredentials { return p }

// OverrideServerName implements credentials.TransportCredentials. Its authority says what gRPC
// would set here.
func (p proof) OverrideServerName(string) error { return nil }

// proven is a connection with TLS. A node judges the client's certificate after the client's part
// of the handshake, so a refusal comes in place of the first answer.
type proven struct {
	*tls.Conn
	server *server
	judged bool // only the goroutine that reads uses it
}

// Read implements net.Conn.
func (c *proven) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if !c.judged && (n > 0 || alertOf(err) != nil) {
		c.judged = true
		c.server.dialed.Store(&dialed{err: err})
	}
	return n, err
}

// alertOf returns why the other end has refused a connection with TLS; nil if it has not.
func alertOf(err error) error {
	if op := (*net.OpError)(nil); errors.As(err, &op) && op.Op == "remote error" {
		return op.Err
	}
	return nil
}

func tlsConfig(dir string) (*tls.Config, error) {
	authorities, err := readPEM(dir, authorityFile)
	if err != nil {
		return nil, err
	}
	c := &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: x509.NewCertPool(), NextProtos: []string{"h2"}}
	if !c.RootCAs.AppendCertsFromPEM(authorities) {
		return nil, errors.New(authorityFile + " has no certificate")
	}
	cert, certErr := readPEM(dir, pairFile)
	key, keyErr := readPEM(dir, pairKeyFile)
	if errors.Is(certErr, fs.ErrNotExist) && errors.Is(keyErr, fs.ErrNotExist) {
		return c, nil // a token or a password may authenticate the client
	}
	if err := cmp.Or(certErr, keyErr); err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(cert, key)
	c.Certificates = []tls.Certificate{pair}
	return c, err
}

// readPEM reads a PEM file as a node does. PEM is ASCII, so dropping all other bytes and all zero
// bytes removes byte order marks and converts UTF-16. It also separates blocks that were
// concatenated without a line end.
func readPEM(dir, name string) ([]byte, error) {
	text, err := os.ReadFile(filepath.Join(dir, name))
	text = slices.DeleteFunc(text, func(c byte) bool { return c == 0 || c > unicode.MaxASCII })
	return bytes.ReplaceAll(text, []byte("----------BEGIN"), []byte("-----\n-----BEGIN")), err
}

// explain adds to e why no connection with TLS came about; false if that has nothing to do with
// certificates.
func (e *Error) explain(d *dialed, address, certs string) bool {
	err := d.err
	var own *Error
	var record tls.RecordHeaderError
	var host x509.HostnameError
	var foreign x509.UnknownAuthorityError
	var invalid x509.CertificateInvalidError
	alert := alertOf(err)
	switch {
	case certs == "":
		return false
	case errors.As(err, &own):
		e.Message, e.Remedy = own.Message, own.Remedy
	case errors.As(err, &record) || errors.Is(err, syscall.ECONNRESET) && d.again:
		// one reset may come from a node that dies
		e.Message = address + " does not encrypt connections"
		e.Remedy = "leave out the certificates (--certs), or start the node with --certs"
	case errors.As(err, &host):
		e.Message = address + " proves that it is another host: " + host.Error()
		e.Remedy = "use a host that the node's certificate names, or make one for this host: almanac cert node"
	case errors.As(err, &foreign):
		e.Message = address + " has a certificate of another CA than the one in " + filepath.Join(certs, authorityFile)
		e.Remedy = "use the certificates of this cluster (--certs)"
	case errors.As(err, &invalid):
		e.Message = address + " has a certificate that does not count: " + invalid.Error()
		e.Remedy = "check the clocks, and renew the node's certificate: almanac cert node"
	case alert != nil && alert.Error() == tls.AlertError(noProtocol).Error():
		e.otherPort(address)
	case alert != nil:
		e.Message = address + " refuses the certificate in " + certs + ": " + alert.Error()
		e.Remedy = "use a certificate of a user from the CA of this cluster (--certs): almanac cert user NAME " +
			"makes them"
	default:
		return false
	}
	e.Reason, e.notSent, e.cause = ReasonInvalid, false, err
	return true
}

// noProtocol is the alert of a port that does not speak what the client speaks.
const noProtocol = 120
