package transport

import (
	"encoding/binary"
	"net"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// After the handshakes, the node that dialed sends frames. Each frame has a 4-byte big-endian
// length, followed by a payload that package wire encodes. The payload includes a checksum.

const (
	frameHead  = 4
	readBuffer = 64 << 10
	growFrame  = 1 << 20 // the buffer for a frame above this size grows gradually, as the data arrives
)

func appendFrame(b []byte, msgs []wire.Message) []byte {
	b = wire.AppendFrame(append(b, 0, 0, 0, 0), msgs)
	binary.BigEndian.PutUint32(b, uint32(len(b)-frameHead))
	return b
}

func frameSize(head [frameHead]byte) int { return int(binary.BigEndian.Uint32(head[:])) }

// keepAlive configures a socket so that the kernel detects a dead peer. An idle connection sends
// TCP keepalive probes. A busy connection is dropped if its data stays unacknowledged for
// ackTimeout.
//
// That timeout speeds up recovery from a network partition. TCP retransmits with exponential
// backoff, so after the partition heals, an old connection could stay unusable for as long as the
// partition lasted. A new connection is established within two seconds.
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

// control calls f with the file descriptor of a socket, unless the socket is closed.
func control(c *net.TCPConn, f func(fd uintptr)) {
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(f)
	}
}

// tcpOf returns the TCP socket underneath a connection, or nil if there is none.
func tcpOf(conn net.Conn) *net.TCPConn {
	if outer, ok := conn.(interface{ NetConn() net.Conn }); ok {
		return tcpOf(outer.NetConn())
	}
	c, _ := conn.(*net.TCPConn)
	return c
}
