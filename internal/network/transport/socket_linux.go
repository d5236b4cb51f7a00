package transport

import (
	"time"

	"golang.org/x/sys/unix"
)

// breakStalled makes the kernel drop the connection once it has been stalled for the duration
// `after`. A connection is stalled while sent data is unacknowledged, or while the peer's receive
// window is zero.
func breakStalled(fd uintptr, after time.Duration) {
	_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(after.Milliseconds()))
}

// busy reports whether data is waiting because the peer advertises a zero receive window.
func busy(fd uintptr) bool {
	i, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	return err == nil && i.Snd_wnd == 0 && i.Notsent_bytes > 0
}
