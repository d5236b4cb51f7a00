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

// busy always returns false on macOS. Its purpose is to detect a live peer with a zero receive
// window, so that the timeout of breakStalled does not disconnect that peer. On macOS, the timeout
// never applies to such a peer.
func busy(uintptr) bool { return false }
