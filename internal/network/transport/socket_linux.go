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

// sendState reports whether data is waiting to be sent, and whether the peer advertises a zero
// receive window.
func sendState(fd uintptr) (unsent, zeroWindow bool) {
	i, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	return err == nil && i.Notsent_bytes > 0, err == nil && i.Snd_wnd == 0
}
