package ports

import (
	"errors"
	"fmt"
	"io"

	"github.com/almanacdb/almanac/internal/network/tlsconn"
)

// encrypt performs the TLS handshake on a connection, if TLS is enabled on the port. If it returns
// an error, the caller must close the connection.
func (p *Port) encrypt(c *conn) error {
	if p.tls == nil {
		return nil
	}
	first, ok := c.peekFirstByte()
	if !ok || first != tlsconn.HandshakeRecordType && p.tls.AllowPlaintext {
		return nil
	}
	if first != tlsconn.HandshakeRecordType {
		c.notePlaintext()
		c.rejectPlaintext()
		return errors.New("the connection is not encrypted, but this node requires TLS")
	}
	encrypted, err := p.tls.Accept(c.Conn, p.clientAuth, p.protocols...)
	if err != nil {
		c.noteMismatch()
		c.linger()
		return err
	}
	c.Conn = encrypted
	c.remote.name, c.remote.issued = encrypted.Credential()
	return nil
}

// useTLS is the message for clients that connect without TLS.
const useTLS = "this node accepts only encrypted connections: use TLS (with the almanac command, pass --certs)"

// rejectPlaintext sends an HTTP/1.1 response that asks the client to use TLS. gRPC clients cannot
// parse this response, so Almanac's client reconnects over HTTP/1 to read the reason.
func (c *conn) rejectPlaintext() {
	_, _ = fmt.Fprintf(c.tcp, "HTTP/1.1 426 Upgrade Required\r\nUpgrade: TLS/1.3\r\nConnection: Upgrade, close\r\n"+
		"Content-Length: %d\r\n\r\n%s\n",
		len(useTLS)+1, useTLS) // fits into the socket buffer, so it does not block
	c.linger()
}

// linger drains the connection before it is closed, so that the client can read why it was
// rejected. Closing a socket with unread data sends a TCP reset, which could make the client lose
// the response.
func (c *conn) linger() {
	_ = c.tcp.CloseWrite()
	_, _ = io.CopyN(io.Discard, c.tcp, 64<<10) // until the client closes the connection or firstBytesTimeout expires
}
