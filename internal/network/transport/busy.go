package transport

import (
	"net"
	"sync"
	"time"
)

// busyWatch gives a peer that takes no data as much time as Options.Stall says, while its kernel
// still answers. For Linux such a peer is as deaf as one that acknowledges nothing, so the watch
// changes the time after which the kernel breaks the connection.
type busyWatch struct {
	conn  *net.TCPConn
	stall time.Duration

	mu    sync.Mutex
	timer *time.Timer // nil once the watch has ended
}

// watchBusy starts a watch over a connection on which keepAlive was called. The caller must call
// the function that it returns.
func watchBusy(conn net.Conn, stall time.Duration) (stop func()) {
	c := tcpOf(conn)
	if c == nil {
		return func() {}
	}
	w := &busyWatch{conn: c, stall: max(stall, deafTimeout)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(deafTimeout/4, w.look)
	return w.stop
}

func (w *busyWatch) look() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer == nil {
		return
	}
	control(w.conn, func(fd uintptr) {
		if busy(fd) {
			breakStalled(fd, w.stall)
		} else {
			breakStalled(fd, deafTimeout)
		}
	})
	w.timer.Reset(deafTimeout / 4)
}

func (w *busyWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer.Stop()
	w.timer = nil
}
