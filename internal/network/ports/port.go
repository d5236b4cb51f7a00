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

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// firstBytesTimeout is how long a connection may take to send its first bytes. Before that, the node
// spends no server's memory on it, such as 64 KiB of buffers.
const firstBytesTimeout = 5 * time.Second

// Port is an address that a node holds from its start to its end; several servers use it,
// one after another. It bounds how many connections are open, and how long one may be
// silent. At the bound, the connection that has been silent for longest makes room for a
// new one; if all have spoken, the port refuses the new one. Safe for concurrent use.
type Port struct {
	Address string // as clients and other nodes know it

	name       string // for the log
	limit      int
	rejection  []byte // the port sends it on a connection that it refuses
	listener   *observe.Listener
	tcp        *net.TCPListener
	tls        *tlsconn.Layer // nil: connections are not encrypted
	clientAuth tlsconn.ClientAuth
	protocol   string // as TLS calls what the port speaks

	mu   sync.Mutex
	open int
	idle list.List // of *conn, the longest silent first

	rejections, idleClosures, cuts atomic.Int64 // since the node began
}

// Close gives the port up: the machine refuses connections from now on, and a server that
// accepts ends. It may be called again.
func (p *Port) Close() error {
	if p.tcp == nil {
		return nil
	}
	if err := p.tcp.Close(); !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

// Local says that only this machine reaches the port.
func (p *Port) Local() bool { return p.tcp.Addr().(*net.TCPAddr).IP.IsLoopback() }

// Limit returns how many connections the port takes.
func (p *Port) Limit() int { return p.limit }

// Listener returns the listener for the next server. The server before must have closed its own.
func (p *Port) Listener() net.Listener { return p.newListener(nil) }

// PeerListener is a Listener for gRPC on the peer port. Connections that begin as those of
// another node's transport go to peers instead, on a goroutine of their own.
func (p *Port) PeerListener(peers func(net.Conn)) net.Listener { return p.newListener(peers) }

func (p *Port) newListener(peers func(net.Conn)) *portListener {
	_ = p.tcp.SetDeadline(time.Time{}) // a closed port shows when the server accepts
	u := &portListener{port: p, peers: peers, ready: make(chan net.Conn), failed: make(chan error, 1), done: make(chan struct{})}
	u.work.Go(u.accept)
	return u
}

// admit counts a connection in; nil if it was refused.
func (p *Port) admit(tcp *net.TCPConn) *conn {
	c := &conn{Conn: tcp, tcp: tcp, port: p}
	c.remote = &remote{Addr: tcp.RemoteAddr(), conn: c}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open >= p.limit {
		longest := p.idle.Front()
		if longest == nil {
			return nil
		}
		c := longest.Value.(*conn)
		p.removeIdle(c)
		c.interruptRead() // its goroutine closes it
	}
	p.open++
	c.idleEntry = p.idle.PushBack(c)
	_ = tcp.SetReadDeadline(time.Now().Add(firstBytesTimeout)) // if this fails, reading fails too
	return c
}

// removeIdle takes a connection from the silent ones. mu is held.
func (p *Port) removeIdle(c *conn) {
	if c.idleEntry != nil {
		p.idle.Remove(c.idleEntry)
		c.idleEntry = nil
	}
}

func (p *Port) reject(tcp *net.TCPConn) {
	_ = tcp.SetWriteDeadline(time.Now().Add(time.Second))
	_, _ = tcp.Write(p.rejection) // fits into what the system buffers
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

// portListener is one server's use of a port. Closing it ends the accepting, not the port.
type portListener struct {
	port    *Port
	peers   func(net.Conn) // nil: no other node's transport connects here
	ready   chan net.Conn
	failed  chan error // why accepting ended
	closing sync.Once
	done    chan struct{}
	work    sync.WaitGroup // accepting, each silent connection, each one that peers has
}

// Addr implements net.Listener.
func (u *portListener) Addr() net.Addr { return u.port.tcp.Addr() }

// Accept implements net.Listener: it returns connections that have spoken.
func (u *portListener) Accept() (net.Conn, error) {
	select {
	case c := <-u.ready:
		return c, nil
	case err := <-u.failed:
		u.failed <- err
		return nil, err
	}
}

// Close implements net.Listener. It closes the silent connections, and waits until peers
// has returned from those that it was given.
func (u *portListener) Close() error {
	var err error
	u.closing.Do(func() {
		close(u.done)
		err = u.port.tcp.SetDeadline(time.Unix(1, 0))
		u.port.mu.Lock()
		for e := u.port.idle.Front(); e != nil; e = e.Next() {
			e.Value.(*conn).interruptRead()
		}
		u.port.mu.Unlock()
		u.work.Wait()
	})
	return err
}

// accept takes connections until the listener closes or breaks for good.
func (u *portListener) accept() {
	for wait := time.Duration(0); ; {
		tcp, err := u.port.tcp.AcceptTCP()
		if err != nil {
			if temporary(err) && u.backOff(&wait) {
				continue
			}
			u.failed <- err
			return
		}
		wait = 0
		if c := u.port.admit(tcp); c != nil {
			u.work.Go(func() { u.dispatch(c) })
		} else {
			u.port.reject(tcp)
		}
	}
}

// temporary says whether accepting may work again soon: the process has no file
// descriptors left, or the connection was gone before it was accepted.
func temporary(err error) bool {
	return slices.ContainsFunc([]error{
		syscall.EMFILE, syscall.ENFILE, syscall.ECONNABORTED, syscall.ENOBUFS, syscall.ENOMEM,
	},
		func(e error) bool { return errors.Is(err, e) })
}

// backOff waits a little longer each time; false once the listener is closed.
func (u *portListener) backOff(wait *time.Duration) bool {
	*wait = min(max(2*(*wait), 5*time.Millisecond), time.Second)
	select {
	case <-time.After(*wait):
		return true
	case <-u.done:
		return false
	}
}

// dispatch hands a connection on once it has spoken, and closes it if it does not.
func (u *portListener) dispatch(c *conn) {
	if err := u.port.encrypt(c); err != nil {
		c.remote.Cut(err.Error())
		return
	}
	peer, ok := u.awaitFirstBytes(c)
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
	if peer {
		u.peers(c)
		return
	}
	select {
	case u.ready <- c:
	case <-u.done:
		_ = c.Close()
	}
}

// awaitFirstBytes waits for the first bytes of a connection, which its server reads again. peer says that
// they are those of another node's transport.
func (u *portListener) awaitFirstBytes(c *conn) (peer, ok bool) {
	switch {
	case u.peers != nil:
		c.prefetched = make([]byte, len(transport.Preface))
	case c.Conn == c.tcp:
		_, ok = c.peekFirstByte()
		return false, ok
	default:
		c.prefetched = make([]byte, 1)
	}
	if _, err := io.ReadFull(c.Conn, c.prefetched); err != nil {
		return false, false
	}
	return u.peers != nil && transport.Begins(c.prefetched), true
}
