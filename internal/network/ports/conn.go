package ports

import (
	"container/list"
	"net"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
)

// conn is one accepted connection.
type conn struct {
	net.Conn                // with TLS once that has begun
	tcp        *net.TCPConn // below it
	port       *Port
	remote     *remote
	prefetched []byte        // speaks has read them, and the server has not
	idleEntry  *list.Element // in port.silent; nil once it has spoken or was closed
	closed     bool
}

// Read implements net.Conn.
func (c *conn) Read(to []byte) (int, error) {
	if len(c.prefetched) > 0 {
		n := copy(to, c.prefetched)
		c.prefetched = c.prefetched[n:]
		return n, nil
	}
	return c.Conn.Read(to)
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.port.mu.Lock()
	if !c.closed {
		c.closed = true
		c.port.open--
		c.port.removeIdle(c)
	}
	c.port.mu.Unlock()
	return c.Conn.Close()
}

// NetConn returns the socket, as that of a tls.Conn does.
func (c *conn) NetConn() net.Conn { return c.tcp }

// interruptRead ends the wait for a connection's first bytes.
func (c *conn) interruptRead() { _ = c.tcp.SetReadDeadline(time.Unix(1, 0)) }

// peekFirstByte waits until there is something to read, returns the first byte, and leaves it there; false
// if the connection ends before, or its time is over.
func (c *conn) peekFirstByte() (first byte, ok bool) {
	raw, err := c.tcp.SyscallConn()
	if err != nil {
		return 0, false
	}
	err = raw.Read(func(fd uintptr) (done bool) {
		first, ok, done = peek(fd)
		return done
	})
	return first, err == nil && ok
}

// RemoteAddr implements net.Conn. Through the address, admission closes the connection.
func (c *conn) RemoteAddr() net.Addr { return c.remote }

// remote is a connection's address.
type remote struct {
	net.Addr
	conn    *conn
	name    string    // in the client's certificate
	issued  time.Time // when that was made
	begun   atomic.Int64
	limited atomic.Bool
}

// CommonName returns the name in the certificate of the other end; empty if it has shown none.
func (r *remote) CommonName() string { return r.name }

// CertificateMade returns when the certificate of the other end was made.
func (r *remote) CertificateMade() time.Time { return r.issued }

// Encrypted says whether the connection has TLS.
func (r *remote) Encrypted() bool { return r.conn.Conn != net.Conn(r.conn.tcp) }

// Begun implements admission.Cutter.
func (r *remote) Begun() *atomic.Int64 { return &r.begun }

// Limited remembers for the gateway that the client ended a stream at a message that was too large
// for it.
func (r *remote) Limited() *atomic.Bool { return &r.limited }

// Cut implements admission.Cutter.
func (r *remote) Cut(reason string) {
	p := r.conn.port
	p.listener.ConnectionCut(observe.Cut{Port: p.name, Address: r.String(), Reason: reason, Closed: p.cuts.Add(1)})
	_ = r.conn.Close()
}
