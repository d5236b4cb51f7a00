package ports

import (
	"container/list"
	"time"
)

// reserveTimeout is how long a connection is safe from eviction on a port with a reserve. It is
// enough for a handshake and a health check.
const reserveTimeout = 500 * time.Millisecond

// reserve holds the connections that a port accepts beyond its limit. Only a request shows whether
// a connection belongs to a health check, so the server must respond to one request on each of
// them, and then close it.
type reserve struct {
	size  int
	conns list.List     // the *conn values, the oldest first; guarded by Port.mu
	freed chan struct{} // signals that a connection has left the list
}

// Reserved reports whether the connection exceeds the port's limit.
func (r *remote) Reserved() bool { return r.conn.reserveEntry != nil }

// awaitReserve waits until the reserve has room, or until `done` is closed. New connections
// meanwhile queue in the kernel, so the port never has to reject one that it knows nothing about.
// A connection that stalls in a full reserve is closed.
func (p *Port) awaitReserve(done <-chan struct{}) {
	for p.reserve != nil {
		p.mu.Lock()
		if p.reserve.conns.Len() < p.reserve.size {
			p.mu.Unlock()
			return
		}
		oldest := p.reserve.conns.Front().Value.(*conn)
		p.mu.Unlock()
		select {
		case <-p.reserve.freed:
		case <-time.After(time.Until(oldest.accepted.Add(reserveTimeout))):
			p.release(oldest)
			_ = oldest.tcp.Close() // its goroutine may still be changing oldest.Conn
		case <-done:
			return
		}
	}
}
