package ports

import (
	"errors"
	"fmt"
	"io"

	"github.com/almanacdb/almanac/internal/network/tlsconn"
)

// encrypt begins TLS on a connection, if the port has it. It returns why the connection must be
// closed.
func (p *Port) encrypt(c *conn) error {
	if p.tls == nil {
		return nil
	}
	first, ok := c.peekFirstByte()
	if !ok || first != tlsconn.Record && p.tls.Both {
		return nil
	}
	if first != tlsconn.Record {
		c.rejectPlaintext()
		return errors.New("it is not encrypted, as this node demands")
	}
	encrypted, err := p.tls.Accept(c.tcp, p.clientAuth, p.protocol)
	if err != nil {
		c.linger()
		return err
	}
	c.Conn = encrypted
	c.remote.name, c.remote.issued = encrypted.Credential()
	return nil
}

// useTLS is for clients that do not encrypt.
const useTLS = "this node takes only encrypted connections: use TLS, and --certs with almanac"

// rejectPlaintext tells a client that does not encrypt what to do. Clients of gRPC cannot read it, and
// ours asks again over HTTP/1.
func (c *conn) rejectPlaintext() {
	_, _ = fmt.Fprintf(c.tcp, "HTTP/1.1 426 Upgrade Required\r\nUpgrade: TLS/1.3\r\nConnection: Upgrade, close\r\n"+
		"Content-Length: %d\r\n\r\n%s\n",
		len(useTLS)+1, useTLS) // fits into what the system buffers
	c.linger()
}

// linger lets the client read why its connection ends: a reset, for data that nobody has read,
// could overtake that.
func (c *conn) linger() {
	_ = c.tcp.CloseWrite()
	_, _ = io.CopyN(io.Discard, c.tcp, 64<<10) // until the client closes, or its time to speak is over
}
