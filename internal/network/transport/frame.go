package transport

import (
	"encoding/binary"
	"net"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// After the handshakes the dialer sends frames. Each starts with its length in 4 bytes, big
// endian, followed by a frame of package wire, which has a checksum.

const (
	frameHead  = 4
	readBuffer = 64 << 10
	growFrame  = 1 << 20 // larger frames are allocated in steps, as their data arrives
)

func appendFrame(b []byte, msgs []wire.Message) []byte {
	b = wire.AppendFrame(append(b, 0, 0, 0, 0), msgs)
	binary.BigEndian.PutUint32(b, uint32(len(b)-frameHead))
	return b
}

func frameSize(head [frameHead]byte) int { return int(binary.BigEndian.Uint32(head[:])) }

// keepAlive lets the kernel notice a peer that has disappeared. On an idle connection it sends
// probes, and otherwise it watches for acknowledgements. The kernel sends lost data again after
// pauses that double. So after a cut of the network, an old connection can take as long again until
// it works. A new one takes two seconds at most.
func keepAlive(conn net.Conn) {
	c := tcpOf(conn)
	if c == nil {
		return
	}
	_ = c.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable: true, Idle: 10 * time.Second, Interval: 2 * time.Second, Count: 3,
	})
	control(c, func(fd uintptr) { breakStalled(fd, ackTimeout) })
}

// control calls f with the file descriptor of a socket that is open.
func control(c *net.TCPConn, f func(fd uintptr)) {
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(f)
	}
}

// tcpOf returns the socket of a connection; nil if it has none.
func tcpOf(conn net.Conn) *net.TCPConn {
	if outer, ok := conn.(interface{ NetConn() net.Conn }); ok {
		conn = outer.NetConn()
	}
	c, _ := conn.(*net.TCPConn)
	return c
}
