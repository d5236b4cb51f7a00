package main

import (
	"os"

	"golang.org/x/sys/unix"
)

// nonblockingStderr returns the file to write the log to. If stderr is a pipe, it reopens the pipe
// in non-blocking mode, which affects only this process. The Go runtime writes panics and SIGQUIT
// dumps directly to stderr. In blocking mode, those writes could hang indefinitely on a full pipe.
func nonblockingStderr() *os.File {
	var st unix.Stat_t
	if err := unix.Fstat(unix.Stderr, &st); err != nil || st.Mode&unix.S_IFMT != unix.S_IFIFO {
		return os.Stderr
	}
	fd, err := unix.Open("/proc/self/fd/2", unix.O_WRONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return os.Stderr
	}
	if err := unix.Dup3(fd, unix.Stderr, 0); err != nil {
		_ = unix.Close(fd)
		return os.Stderr
	}
	// os.File detects that fd is non-blocking, and waits in Go's poller when the pipe is full.
	return os.NewFile(uintptr(fd), "stderr")
}
