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
	caFile   = "ca.crt"
	certFile = "tls.crt"
	keyFile  = "tls.key"
)

// tlsCredentials encrypts connections to a server, and proves who the program is.
type tlsCredentials struct{ *server }

// ClientHandshake implements credentials.TransportCredentials. It reads the certificates anew for
// each connection, so a program goes by new ones without a restart.
func (p tlsCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, err := p.handshake(ctx, authority, raw)
	if err != nil {
		last := p.lastDial.Load()
		p.lastDial.Store(&dialResult{err, last != nil && errors.Is(last.err, syscall.ECONNRESET)})
		return nil, nil, err
	}
	if last := p.lastDial.Load(); last == nil || remoteAlert(last.err) == nil { // it stands until a node sends something
		p.lastDial.Store(&dialResult{})
	}
	info := credentials.TLSInfo{
		State:          conn.ConnectionState(),
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}
	return &tlsConn{Conn: conn, server: p.server}, info, nil
}

func (p tlsCredentials) handshake(ctx context.Context, authority string, raw net.Conn) (*tls.Conn, error) {
	c, err := tlsConfig(p.certs)
	if err != nil {
		return nil, &Error{Reason: ReasonInvalid,
			Message: "the certificates in " + p.certs + " cannot be used: " + err.Error(),
			Remedy:  "name a directory with " + caFile + ", " + certFile + " and " + keyFile + " (--certs)",
			cause:   err}
	}
	if c.ServerName, _, err = net.SplitHostPort(authority); err != nil {
		c.ServerName = authority
	}
	conn := tls.Client(raw, c)
	return conn, conn.HandshakeContext(ctx)
}

// ServerHandshake implements credentials.TransportCredentials. Clients have no use for it.
func (p tlsCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("a client accepts no connections")
}

// Info implements credentials.TransportCredentials.
func (p tlsCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone implements credentials.TransportCredentials.
func (p tlsCredentials) Clone() credentials.TransportCredentials { return p }

// OverrideServerName implements credentials.TransportCredentials. Its authority says what gRPC
// would set here.
func (p tlsCredentials) OverrideServerName(string) error { return nil }

// tlsConn is a connection with TLS. A node judges the client's certificate after the client's part
// of the handshake, so a refusal comes in place of the first answer.
type tlsConn struct {
	*tls.Conn
	server      *server
	certChecked bool // only the goroutine that reads uses it
}

// Read implements net.Conn.
func (c *tlsConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if !c.certChecked && (n > 0 || remoteAlert(err) != nil) {
		c.certChecked = true
		c.server.lastDial.Store(&dialResult{err: err})
	}
	return n, err
}

// remoteAlert returns why the other end has refused a connection with TLS; nil if it has not.
func remoteAlert(err error) error {
	if op := (*net.OpError)(nil); errors.As(err, &op) && op.Op == "remote error" {
		return op.Err
	}
	return nil
}

func tlsConfig(dir string) (*tls.Config, error) {
	authorities, err := readPEM(dir, caFile)
	if err != nil {
		return nil, err
	}
	c := &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: x509.NewCertPool(), NextProtos: []string{"h2"}}
	if !c.RootCAs.AppendCertsFromPEM(authorities) {
		return nil, errors.New(caFile + " has no certificate")
	}
	cert, certErr := readPEM(dir, certFile)
	key, keyErr := readPEM(dir, keyFile)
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

// explainTLS adds to e why no connection with TLS came about; false if that has nothing to do with
// certificates.
func (e *Error) explainTLS(d *dialResult, address, certs string) bool {
	err := d.err
	var own *Error
	var record tls.RecordHeaderError
	var host x509.HostnameError
	var foreign x509.UnknownAuthorityError
	var invalid x509.CertificateInvalidError
	alert := remoteAlert(err)
	switch {
	case certs == "":
		return false
	case errors.As(err, &own):
		e.Message, e.Remedy = own.Message, own.Remedy
	case errors.As(err, &record) || errors.Is(err, syscall.ECONNRESET) && d.afterReset:
		// one reset may come from a node that dies
		e.Message = address + " does not encrypt connections"
		e.Remedy = "leave out the certificates (--certs), or start the node with --certs"
	case errors.As(err, &host):
		e.Message = address + " proves that it is another host: " + host.Error()
		e.Remedy = "use a host that the node's certificate names, or make one for this host: almanac cert node"
	case errors.As(err, &foreign):
		e.Message = address + " has a certificate of another CA than the one in " + filepath.Join(certs, caFile)
		e.Remedy = "use the certificates of this cluster (--certs)"
	case errors.As(err, &invalid):
		e.Message = address + " has a certificate that does not count: " + invalid.Error()
		e.Remedy = "check the clocks, and renew the node's certificate: almanac cert node"
	case alert != nil && alert.Error() == tls.AlertError(alertNoProtocol).Error():
		e.explainHTTPPort(address)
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

// alertNoProtocol is the alert of a port that does not speak what the client speaks.
const alertNoProtocol = 120
