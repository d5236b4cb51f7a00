package ports

import (
	"io"

	"github.com/almanacdb/almanac/internal/network/tlsconn"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// Mismatch returns the remote address of the latest connection to the peer port that may have come
// from a node with other TLS settings, or "" if there was none. Such a node uses another CA, or
// only one of the two nodes uses TLS.
func (p *Port) Mismatch() string {
	address, _ := p.mismatch.Load().(string)
	return address
}

func (c *conn) noteMismatch() { c.port.mismatch.Store(c.remote.String()) }

// notePlaintext examines an unencrypted connection that the port is about to reject. It consumes
// the first bytes.
func (c *conn) notePlaintext() {
	if c.port.clientAuth != tlsconn.Nodes {
		return
	}
	first := make([]byte, len(transport.Preface))
	if _, err := io.ReadFull(c.tcp, first); err != nil {
		return
	}
	const http2Start = "PRI "
	if transport.Begins(first) || string(first) == http2Start {
		c.noteMismatch()
	}
}
