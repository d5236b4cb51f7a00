package ports

import (
	"container/list"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/socket"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// firstBytesTimeout is how long a new connection can take to send its first bytes. Until those
// bytes arrive, the port does not pass the connection to a server. This saves memory, because a
// server allocates 64 KiB of buffers and more for each connection.
const firstBytesTimeout = 5 * time.Second

// Port is a listening socket that a node keeps open for its whole lifetime. Several servers use the
// socket, one after another.
//
// A Port limits the number of open connections. A connection counts as idle until it sends its
// first bytes, and is closed if that takes too long. When the port is full, a new connection evicts
// the oldest idle connection. If no connection is idle, the new connection is rejected, unless the
// port has a reserve.
//
// A Port is safe for concurrent use.
type Port struct {
	Address string // the address that is advertised to clients and other nodes

	name       string // identifies the port in log messages
	limit      int
	rejection  []byte   // the message that is sent to a rejected connection
	reserve    *reserve // takes the connections that would be rejected; may be nil
	listener   *observe.Listener
	tcp        *net.TCPListener
	tls        *tlsconn.Layer // nil if connections are not encrypted
	clientAuth tlsconn.ClientAuth
	protocols  []string // the ALPN names of the protocols that the port serves

	mu   sync.Mutex
	open int
	idle list.List // the *conn values that have sent nothing yet, the oldest first

	rejections, idleClosures, cuts atomic.Int64 // totals since the node started
	mismatch                       atomic.Value // a string; see Mismatch
}

// Close closes the listening socket. The operating system then rejects new connections, and a
// server's Accept fails. Close is idempotent.
func (p *Port) Close() error {
	if p.tcp == nil {
		return nil
	}
	if err := p.tcp.Close(); !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

// Local reports whether the port is bound to a loopback address.
func (p *Port) Local() bool { return p.tcp.Addr().(*net.TCPAddr).IP.IsLoopback() }

// Limit returns the maximum number of open connections.
func (p *Port) Limit() int { return p.limit }

// Listener returns a new listener on the port. Only one server at a time can use the port, so the
// previous listener must be closed first.
func (p *Port) Listener() net.Listener { return p.newListener(nil, nil) }

// PeerListener is like Listener, but is meant for the peer port, which gRPC shares with the
// node-to-node transport. The listener tells the two apart by a connection's first bytes. It
// returns gRPC connections from Accept, and passes each transport connection to the callback
// `peers` on a new goroutine.
func (p *Port) PeerListener(peers func(net.Conn)) net.Listener { return p.newListener(peers, nil) }

// ClientListeners is like Listener, but is meant for the client port, which gRPC shares with other
// uses of HTTP. The second listener gets connections only until the first is closed.
func (p *Port) ClientListeners() (grpc, http net.Listener) {
	h := &httpListener{addr: p.tcp.Addr(), ready: make(chan net.Conn), done: make(chan struct{})}
	return p.newListener(nil, h), h
}

func (p *Port) newListener(peers func(net.Conn), http *httpListener) *portListener {
	_ = p.tcp.SetDeadline(time.Time{}) // if the port is closed, the server's Accept reports that
	u := &portListener{
		port: p, peers: peers, http: http,
		ready: make(chan net.Conn), failed: make(chan error, 1), done: make(chan struct{}),
	}
	u.work.Go(u.accept)
	return u
}

// admit registers a new connection, and evicts an idle one if the port is at its limit. It returns
// nil if the new connection must be rejected.
func (p *Port) admit(tcp *net.TCPConn) *conn {
	c := &conn{Conn: socket.Direct(tcp), tcp: tcp, port: p, accepted: time.Now()}
	c.remote = &remote{Addr: tcp.RemoteAddr(), conn: c}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open >= p.limit {
		switch longest := p.idle.Front(); {
		case longest != nil && (p.reserve == nil || c.accepted.Sub(longest.Value.(*conn).accepted) > reserveTimeout):
			evicted := longest.Value.(*conn)
			p.removeIdle(evicted)
			evicted.interruptRead() // the evicted connection's goroutine then closes it
		case p.reserve != nil:
			c.reserveEntry = p.reserve.conns.PushBack(c)
		default:
			return nil
		}
	}
	if c.reserveEntry == nil {
		p.open++
		c.idleEntry = p.idle.PushBack(c)
	}
	_ = tcp.SetReadDeadline(c.accepted.Add(firstBytesTimeout)) // if this fails, reading fails too
	return c
}

// release stops counting a connection. It is idempotent.
func (p *Port) release(c *conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case c.closed:
	case c.reserveEntry != nil:
		p.reserve.conns.Remove(c.reserveEntry)
		select {
		case p.reserve.freed <- struct{}{}:
		default:
		}
	default:
		p.open--
		p.removeIdle(c)
	}
	c.closed = true
}

// removeIdle removes a connection from the idle list. The caller must hold mu.
func (p *Port) removeIdle(c *conn) {
	if c.idleEntry != nil {
		p.idle.Remove(c.idleEntry)
		c.idleEntry = nil
	}
}

func (p *Port) reject(tcp *net.TCPConn) {
	_ = tcp.SetWriteDeadline(time.Now().Add(time.Second))
	_, _ = tcp.Write(p.rejection) // does not block: the message fits into the socket buffer
	_ = tcp.Close()
	p.rejections.Add(1)
	p.report()
}

func (p *Port) report() {
	p.listener.ConnectionRejected(observe.Connections{
		Port: p.name, Idle: p.idleClosures.Load(), Rejected: p.rejections.Load(), Open: p.count(), Limit: p.limit,
	})
}

// count returns how many connections are open.
func (p *Port) count() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.open
}

// portListener is the net.Listener that a Port gives to one server. Closing the listener stops that
// server from accepting connections, but the port's socket stays open.
type portListener struct {
	port    *Port
	peers   func(net.Conn) // handles node-to-node transport connections; nil on other ports
	http    *httpListener  // gets the client port's connections that do not use gRPC; nil on other ports
	ready   chan net.Conn
	failed  chan error // holds the error that ended the accept loop
	closing sync.Once
	done    chan struct{}
	work    sync.WaitGroup // tracks all goroutines that the listener has started
}

// Addr implements net.Listener.
func (u *portListener) Addr() net.Addr { return u.port.tcp.Addr() }

// Accept implements net.Listener. It returns only connections that have sent data.
func (u *portListener) Accept() (net.Conn, error) {
	select {
	case c := <-u.ready:
		return c, nil
	case err := <-u.failed:
		u.failed <- err
		return nil, err
	}
}

// Close implements net.Listener. It closes the idle connections, and waits for all running calls to
// u.peers to return.
func (u *portListener) Close() error {
	var err error
	u.closing.Do(func() {
		close(u.done)
		err = u.port.tcp.SetDeadline(time.Unix(1, 0))
		u.port.mu.Lock()
		for e := u.port.idle.Front(); e != nil; e = e.Next() {
			e.Value.(*conn).interruptRead()
		}
		if r := u.port.reserve; r != nil {
			for e := r.conns.Front(); e != nil; e = e.Next() {
				e.Value.(*conn).interruptRead()
			}
		}
		u.port.mu.Unlock()
		u.work.Wait()
	})
	return err
}

// accept accepts connections until the listener is closed or fails permanently.
func (u *portListener) accept() {
	for wait := time.Duration(0); ; {
		u.port.awaitReserve(u.done)
		tcp, err := u.port.tcp.AcceptTCP()
		if err != nil {
			if temporary(err) && u.backOff(&wait) {
				continue
			}
			u.failed <- err
			return
		}
		wait = 0
		c := u.port.admit(tcp)
		if c == nil {
			u.port.reject(tcp)
			continue
		}
		if c.reserveEntry != nil {
			u.port.rejections.Add(1)
			u.port.report()
		}
		u.work.Go(func() { u.dispatch(c) })
	}
}

// temporary reports whether an accept error is probably transient. That is the case if the process
// is out of file descriptors or memory, or if the connection was aborted before it was accepted.
func temporary(err error) bool {
	return slices.ContainsFunc([]error{
		syscall.EMFILE, syscall.ENFILE, syscall.ECONNABORTED, syscall.ENOBUFS, syscall.ENOMEM,
	},
		func(e error) bool { return errors.Is(err, e) })
}

// backOff sleeps with exponential backoff. It returns false if the listener was closed.
func (u *portListener) backOff(wait *time.Duration) bool {
	*wait = backoff.Next(*wait, 5*time.Millisecond, time.Second)
	select {
	case <-time.After(*wait):
		return true
	case <-u.done:
		return false
	}
}

// dispatch waits until a new connection has sent data. It then passes a node-to-node connection to
// the callback u.peers, and any other connection to the server. It closes a connection that sends
// nothing before the timeout.
func (u *portListener) dispatch(c *conn) {
	if err := u.port.encrypt(c); err != nil {
		c.remote.Cut(err.Error())
		return
	}
	other, ok := u.awaitFirstBytes(c)
	if !ok {
		_ = c.Close()
		select {
		case <-u.done:
		default:
			u.port.idleClosures.Add(1)
			u.port.report()
		}
		return
	}
	u.port.mu.Lock()
	u.port.removeIdle(c)
	u.port.mu.Unlock()
	_ = c.SetReadDeadline(time.Time{})
	ready, closed := u.ready, u.done
	switch {
	case other && u.peers != nil:
		u.peers(c)
		return
	case other:
		ready, closed, c.plainHTTP = u.http.ready, u.http.done, true
	}
	select {
	case ready <- c:
	case <-closed:
		_ = c.Close()
	case <-u.done:
		_ = c.Close()
	}
}

// awaitFirstBytes waits until a connection has sent its first bytes. The server can still read
// those bytes afterwards. The result `other` is true if the connection uses the protocol with which
// gRPC shares the port.
func (u *portListener) awaitFirstBytes(c *conn) (other, ok bool) {
	switch {
	case u.http != nil:
		plain, err := c.usesPlainHTTP()
		return plain, err == nil
	case u.peers != nil:
		c.prefetched = make([]byte, len(transport.Preface))
	case !c.remote.Encrypted():
		_, ok = c.peekFirstByte()
		return false, ok
	default:
		c.prefetched = make([]byte, 1)
	}
	if _, err := io.ReadFull(c.Conn, c.prefetched); err != nil {
		return false, false
	}
	if u.peers != nil && c.prefetched[0] == tlsconn.HandshakeRecordType {
		c.noteMismatch()
	}
	return u.peers != nil && transport.Begins(c.prefetched), true
}
