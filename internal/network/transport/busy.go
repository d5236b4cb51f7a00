package transport

import (
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// zeroWindowWatch keeps the kernel from dropping the connection to a peer that is slow but alive.
// Such a peer advertises a TCP receive window of zero. If that lasts longer than TCP_USER_TIMEOUT,
// Linux drops the connection as if the peer were dead. The watch therefore polls the socket, and
// raises that timeout to Options.Stall while the window is zero. It does not poll an
// idle connection, because a node may have thousands.
type zeroWindowWatch struct {
	conn  *net.TCPConn
	stall time.Duration

	used atomic.Bool // the link has sent a frame since the last poll

	mu      sync.Mutex
	timer   *time.Timer // nil once the watch has been stopped
	polling bool
}

// watchZeroWindow starts a zeroWindowWatch on conn, which must already have been set up with
// keepAlive. The caller must stop the watch.
func watchZeroWindow(conn net.Conn, stall time.Duration) *zeroWindowWatch {
	w := &zeroWindowWatch{conn: tcpOf(conn), stall: max(stall, ackTimeout)}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.conn != nil {
		w.timer, w.polling = time.AfterFunc(ackTimeout/4, w.poll), true
	}
	return w
}

// sending tells the watch that the link is about to write.
func (w *zeroWindowWatch) sending() {
	if w.used.Swap(true) {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer != nil && !w.polling {
		w.polling = true
		w.timer.Reset(ackTimeout / 4)
	}
}

func (w *zeroWindowWatch) poll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer == nil {
		return
	}
	w.polling = w.used.Swap(false)
	control(w.conn, func(fd uintptr) {
		unsent, zeroWindow := sendState(fd)
		if w.polling = w.polling || unsent; unsent && zeroWindow {
			breakStalled(fd, w.stall)
		} else {
			breakStalled(fd, ackTimeout)
		}
	})
	if w.polling {
		w.timer.Reset(ackTimeout / 4)
	}
}

func (w *zeroWindowWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer != nil {
		w.timer.Stop()
		w.timer = nil
	}
}
