package ports

import (
	"container/list"
	"net"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
)

// conn is one accepted connection.
type conn struct {
	net.Conn                // reads and writes tcp; after a handshake, through TLS
	tcp        *net.TCPConn // the underlying socket
	port       *Port
	remote     *remote
	prefetched []byte        // bytes that awaitFirstBytes has read, and that Read must still return
	idleEntry  *list.Element // this connection's entry in the list port.idle; nil once it has sent data or is closed
	// reserveEntry is the connection's entry in the port's reserve, or nil. It never changes.
	reserveEntry *list.Element
	accepted     time.Time
	closed       bool
	plainHTTP    bool // the connection uses HTTP without gRPC
}

// Read implements net.Conn.
func (c *conn) Read(to []byte) (int, error) {
	if len(c.prefetched) > 0 {
		n := copy(to, c.prefetched)
		if c.prefetched = c.prefetched[n:]; len(c.prefetched) == 0 {
			c.prefetched = nil // release the buffer
		}
		return n, nil
	}
	return c.Conn.Read(to)
}

// writePiece is how much a client of plain HTTP must read in order to make progress.
const writePiece = 64 << 10

// Write implements net.Conn. A chunk of an HTTP response must be a single write, so the connection
// records the progress of that write.
func (c *conn) Write(b []byte) (sent int, err error) {
	if !c.plainHTTP {
		return c.Conn.Write(b)
	}
	for sent < len(b) && err == nil {
		var n int
		n, err = c.Conn.Write(b[sent:min(sent+writePiece, len(b))])
		sent += n
		c.remote.progress.Store(time.Now().UnixNano())
	}
	return sent, err
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.port.release(c)
	return c.Conn.Close()
}

// NetConn returns the underlying socket, like tls.Conn.NetConn.
func (c *conn) NetConn() net.Conn { return c.tcp }

// interruptRead unblocks a read that is waiting for the connection's first bytes. It does so by
// setting a read deadline in the past.
func (c *conn) interruptRead() { _ = c.tcp.SetReadDeadline(time.Unix(1, 0)) }

// peekFirstByte waits until data is available, and returns the first byte without consuming it. ok
// is false if the connection is closed or its deadline expires first.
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

// RemoteAddr implements net.Conn. The returned address also implements admission.Cutter, so package
// admission can use it to close the connection.
func (c *conn) RemoteAddr() net.Addr { return c.remote }

// remote is the remote address of a connection. It also carries the per-connection state that
// handlers need, because gRPC passes the address to every handler.
type remote struct {
	net.Addr
	conn     *conn
	name     string    // the common name in the client's certificate
	issued   time.Time // when the client's certificate was issued
	begun    atomic.Int64
	limited  atomic.Bool
	cut      atomic.Bool
	progress atomic.Int64
}

// CommonName returns the common name in the other end's certificate, or "" if it presented none.
func (r *remote) CommonName() string { return r.name }

// CertificateMade returns the time at which the other end's certificate was issued.
func (r *remote) CertificateMade() time.Time { return r.issued }

// Encrypted reports whether the connection uses TLS.
func (r *remote) Encrypted() bool {
	_, ok := r.conn.Conn.(*tlsconn.Conn)
	return ok
}

// LocalPort reports whether the connection's port is bound to a loopback address, and returns the
// host that the port advertises.
func (r *remote) LocalPort() (host string, local bool) {
	host, _, _ = net.SplitHostPort(r.conn.port.Address)
	return host, r.conn.port.Local()
}

// Begun implements admission.Cutter.
func (r *remote) Begun() *atomic.Int64 { return &r.begun }

// Progress holds the time of the client's last known progress for package admission, in ns since
// 1970.
func (r *remote) Progress() *atomic.Int64 { return &r.progress }

// Limited returns a flag that is true if this client cannot receive large messages. The gateway
// sets the flag when the client ends a stream because a message was too large.
func (r *remote) Limited() *atomic.Bool { return &r.limited }

// Cut implements admission.Cutter.
func (r *remote) Cut(reason string) {
	p := r.conn.port
	p.listener.ConnectionCut(observe.Cut{Port: p.name, Address: r.String(), Reason: reason, Closed: p.cuts.Add(1)})
	r.cut.Store(true)
	_ = r.conn.Close()
}

// WasCut reports whether the node has closed the connection, with Cut or because the other end's
// certificate is no longer valid.
func (r *remote) WasCut() bool {
	if c, ok := r.conn.Conn.(*tlsconn.Conn); ok && c.Rejected() {
		return true
	}
	return r.cut.Load()
}
