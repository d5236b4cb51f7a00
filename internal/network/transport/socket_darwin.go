package transport

import (
	"time"

	"golang.org/x/sys/unix"
)

// breakStalled makes the kernel drop the connection if sent data stays unacknowledged for the given
// time.
func breakStalled(fd uintptr, after time.Duration) {
	_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_RXT_CONNDROPTIME, int(after.Seconds()))
}

// busy always returns false. On macOS, the timeout that breakStalled sets does not apply to a peer
// with a zero receive window, so there is no need to detect such a peer.
func busy(uintptr) bool { return false }
