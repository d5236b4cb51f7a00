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

// sendState always returns false on macOS. On Linux, it detects a peer that is alive but has a
// full receive window, so that breakStalled can give that peer a longer timeout. macOS
// never applies the timeout to such a peer.
func sendState(uintptr) (unsent, zeroWindow bool) { return false, false }
