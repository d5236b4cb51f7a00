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

// busy always returns false, because on macOS the timeout does not apply to a peer with a zero
// receive window.
func busy(uintptr) bool { return false }
