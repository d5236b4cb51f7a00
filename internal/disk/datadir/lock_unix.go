//go:build unix

package datadir

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// checkPlatform returns an error if nodes cannot run on this operating system.
func checkPlatform() error { return nil }

// lock takes an exclusive lock on a file, without blocking. It returns true if it failed because
// another process already holds the lock. The kernel releases the lock when the process exits, even
// if the process is killed.
func lock(f *os.File) (held bool, err error) {
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return true, nil
	}
	return false, err
}

// unlock releases the lock. Closing the file does not suffice while this process is starting a
// child, which has a copy of every descriptor until it executes its program.
func unlock(f *os.File) { _ = unix.Flock(int(f.Fd()), unix.LOCK_UN) }
