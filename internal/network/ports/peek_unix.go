//go:build unix

package ports

import "golang.org/x/sys/unix"

// peek returns the first available byte of a socket without consuming it or blocking. done is false
// if the socket has no data yet and is still open.
func peek(fd uintptr) (first byte, hasData, done bool) {
	var one [1]byte
	n, _, errno := unix.Recvfrom(int(fd), one[:], unix.MSG_PEEK|unix.MSG_DONTWAIT)
	return one[0], n > 0, errno != unix.EAGAIN && errno != unix.EINTR
}
