//go:build unix

package ports

import "golang.org/x/sys/unix"

// peek returns the first available byte of a socket, without consuming it or blocking. The result
// `done` is false if the socket is still open but has no data yet.
func peek(fd uintptr) (first byte, hasData, done bool) {
	var one [1]byte
	n, _, errno := unix.Recvfrom(int(fd), one[:], unix.MSG_PEEK|unix.MSG_DONTWAIT)
	return one[0], n > 0, errno != unix.EAGAIN && errno != unix.EINTR
}
