package transport

import (
	"net"
	"sync"
	"time"
)

// zeroWindowWatch gives a peer that takes no data as much time as Options.Stall says, while its kernel
// still answers. For Linux such a peer is as deaf as one that acknowledges nothing, so the watch
// changes the time after which the kernel breaks the connection.
type zeroWindowWatch struct {
	conn  *net.TCPConn
	stall time.Duration

	mu    sync.Mutex
	timer *time.Timer // nil once the watch has ended
}

// watchZeroWindow starts a watch over a connection on which keepAlive was called. The caller must call
// the function that it returns.
func watchZeroWindow(conn net.Conn, stall time.Duration) (stop func()) {
	c := tcpOf(conn)
	if c == nil {
		return func() {}
	}
	w := &zeroWindowWatch{conn: c, stall: max(stall, ackTimeout)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(ackTimeout/4, w.poll)
	return w.stop
}

func (w *zeroWindowWatch) poll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer == nil {
		return
	}
	control(w.conn, func(fd uintptr) {
		if busy(fd) {
			breakStalled(fd, w.stall)
		} else {
			breakStalled(fd, ackTimeout)
		}
	})
	w.timer.Reset(ackTimeout / 4)
}

func (w *zeroWindowWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer.Stop()
	w.timer = nil
}
