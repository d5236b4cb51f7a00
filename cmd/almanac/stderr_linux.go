package main

import (
	"os"

	"golang.org/x/sys/unix"
)

// nonblockingStderr returns the file for the log. If stderr is a pipe, it opens the pipe again without
// blocking, for this process alone. Otherwise a panic or the dump on SIGQUIT, which Go writes
// itself, could block forever if nobody reads.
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
	return os.NewFile(uintptr(fd), "stderr") // os.File sees that fd does not block, and waits by itself
}
