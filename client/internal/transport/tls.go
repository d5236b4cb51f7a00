package transport

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"syscall"

	"google.golang.org/grpc/credentials"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/internal/disk/textfile"
)

// These are the names of the files in the directory Options.Certs.
const (
	caFile   = "ca.crt"
	certFile = "tls.crt"
	keyFile  = "tls.key"
)

// tlsCredentials encrypts the connections to a server. If there is a client certificate, it also
// authenticates the client (mutual TLS).
type tlsCredentials struct{ *Server }

// ClientHandshake implements credentials.TransportCredentials. It reloads the certificates for each
// connection, so a program picks up rotated certificates without a restart.
func (p tlsCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, err := p.handshake(ctx, authority, raw)
	if err != nil {
		last := p.lastDial.Load()
		p.lastDial.Store(&dialResult{err, last != nil && errors.Is(last.err, syscall.ECONNRESET)})
		return nil, nil, err
	}
	// If the node rejected an earlier connection with a TLS alert, keep that error for now. A
	// successful handshake does not prove that the node has accepted the client's certificate; see
	// tlsConn.
	if last := p.lastDial.Load(); last == nil || remoteAlert(last.err) == nil {
		p.lastDial.Store(&dialResult{})
	}
	info := credentials.TLSInfo{
		State:          conn.ConnectionState(),
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}
	return &tlsConn{Conn: conn, server: p.Server}, info, nil
}

func (p tlsCredentials) handshake(ctx context.Context, authority string, raw net.Conn) (*tls.Conn, error) {
	c, err := tlsConfig(p.certs)
	if err != nil {
		return nil, rpcerr.Wrap(err, &rpcerr.Error{Reason: rpcerr.ReasonInvalid,
			Message: "the certificates in " + p.certs + " cannot be used: " + err.Error(),
			Remedy:  "specify a directory that contains " + caFile + ", " + certFile + " and " + keyFile + " (--certs)",
		})
	}
	if c.ServerName, _, err = net.SplitHostPort(authority); err != nil {
		c.ServerName = authority
	}
	conn := tls.Client(raw, c)
	return conn, conn.HandshakeContext(ctx)
}

// ServerHandshake implements credentials.TransportCredentials. A client never calls it.
func (p tlsCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("the client's TLS credentials cannot be used to accept connections")
}

// Info implements credentials.TransportCredentials.
func (p tlsCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone implements credentials.TransportCredentials.
func (p tlsCredentials) Clone() credentials.TransportCredentials { return p }

// OverrideServerName implements credentials.TransportCredentials. It does nothing, because
// ClientHandshake takes the server name from its authority argument.
func (p tlsCredentials) OverrideServerName(string) error { return nil }

// tlsConn is a TLS connection that records whether the node accepted the client's certificate. In
// TLS 1.3 the node verifies the certificate after the client has finished its part of the
// handshake, so a rejection arrives as an alert on the first read.
type tlsConn struct {
	*tls.Conn
	server      *Server
	certChecked bool // accessed only by the reading goroutine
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

// remoteAlert returns the TLS alert with which the peer rejected the connection, or nil if err is
// not such an alert.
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
		return nil, errors.New(caFile + " contains no certificate")
	}
	cert, certErr := readPEM(dir, certFile)
	key, keyErr := readPEM(dir, keyFile)
	if errors.Is(certErr, fs.ErrNotExist) && errors.Is(keyErr, fs.ErrNotExist) {
		return c, nil // no client certificate; a token or a password may be used instead
	}
	if err := cmp.Or(certErr, keyErr); err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(cert, key)
	c.Certificates = []tls.Certificate{pair}
	return c, err
}

// readPEM reads a PEM file as a node does.
func readPEM(dir, name string) ([]byte, error) {
	content, err := os.ReadFile(filepath.Join(dir, name))
	if err != nil {
		return nil, err
	}
	text, err := textfile.DecodePEM(content)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return text, nil
}

// explainTLS rewrites e to explain why the TLS connection failed. It returns false, and leaves e
// unchanged, if the failure is unrelated to TLS.
func explainTLS(e *rpcerr.Error, d *dialResult, s *Server) bool {
	err, address, certs := d.err, s.address, s.certs
	var own *rpcerr.Error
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
		// A port without TLS resets the connection on every handshake. A node that crashes also
		// causes a reset, but only one. Resets therefore indicate missing TLS only if two occur in
		// a row.
		if s.worked.Load() { // A load balancer does the same while it has no node.
			return false
		}
		e.Message = address + " does not encrypt connections"
		e.Remedy = "connect without certificates (--certs), or start the node with --certs"
	case errors.As(err, &host):
		e.Message = address + " has a certificate for a different host: " + host.Error()
		e.Remedy = "use a host name from the node's certificate, or issue a certificate for this host: almanac " +
			"cert node"
	case errors.As(err, &foreign):
		e.Message = address + " has a certificate that was not issued by the CA in " + filepath.Join(certs, caFile)
		e.Remedy = "use the certificates of this cluster (--certs)"
	case errors.As(err, &invalid):
		e.Message = address + " has an invalid certificate: " + invalid.Error()
		e.Remedy = "check the clocks, and renew the node's certificate: almanac cert node"
	case alert != nil && alert.Error() == tls.AlertError(alertNoProtocol).Error():
		explainHTTPPort(e, address)
	case alert != nil:
		e.Message = address + " rejected the client certificate in " + certs + ": " + alert.Error()
		e.Remedy = "use a user certificate from the CA of this cluster (--certs); to issue one, run `almanac cert " +
			"user NAME`"
	default:
		return false
	}
	e.Reason = rpcerr.ReasonInvalid
	rpcerr.Wrap(err, e)
	return true
}

// alertNoProtocol is the TLS alert no_application_protocol. A server sends this alert if it does
// not support HTTP/2, which the client requires.
const alertNoProtocol = 120
