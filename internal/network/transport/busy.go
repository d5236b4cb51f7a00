package transport

import (
	"net"
	"sync"
	"time"
)

// zeroWindowWatch keeps the kernel from dropping the connection to a peer that is slow but alive.
// Such a peer advertises a TCP receive window of zero. If that lasts longer than TCP_USER_TIMEOUT,
// Linux drops the connection as if the peer were dead. The watch therefore polls the socket, and
// raises that timeout to Options.Stall while the window is zero.
type zeroWindowWatch struct {
	conn  *net.TCPConn
	stall time.Duration

	mu    sync.Mutex
	timer *time.Timer // nil once the watch has been stopped
}

// watchZeroWindow starts a zeroWindowWatch on conn, which must already have been set up with
// keepAlive. The caller must call the returned function to stop the watch.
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
