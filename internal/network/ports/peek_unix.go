//go:build unix

package ports

import "golang.org/x/sys/unix"

// peek looks whether a socket has something to read, and leaves it there; not done means
// that it has neither that nor an end yet.
func peek(fd uintptr) (first byte, hasData, done bool) {
	var one [1]byte
	n, _, errno := unix.Recvfrom(int(fd), one[:], unix.MSG_PEEK|unix.MSG_DONTWAIT)
	return one[0], n > 0, errno != unix.EAGAIN && errno != unix.EINTR
}
