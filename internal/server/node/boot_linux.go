package node

import (
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// sinceBoot returns a function that reads CLOCK_BOOTTIME. That clock keeps running while the
// machine is suspended, unlike CLOCK_MONOTONIC, which Go uses. sinceBoot returns nil if the clock
// is unavailable, for example because a system call filter blocks it.
//
// The returned function uses a raw system call, which is safe because clock_gettime never blocks.
// An ordinary system call would notify the Go scheduler, and that costs a busy node 10% of its read
// throughput.
func sinceBoot() func() time.Duration {
	read := func(now *unix.Timespec) unix.Errno {
		_, _, errno := unix.RawSyscall(unix.SYS_CLOCK_GETTIME, unix.CLOCK_BOOTTIME, uintptr(unsafe.Pointer(now)), 0)
		return errno
	}
	if read(&unix.Timespec{}) != 0 {
		return nil
	}
	return func() time.Duration {
		var now unix.Timespec
		_ = read(&now) // cannot fail, because the same call succeeded above
		return time.Duration(now.Nano())
	}
}
