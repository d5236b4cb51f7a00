//go:build unix

package datadir

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// checkPlatform returns an error if nodes cannot run on this system.
func checkPlatform() error { return nil }

// lock locks a file. The lock ends with the process, even if the process is killed. held says
// that another process has the lock.
func lock(f *os.File) (held bool, err error) {
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return true, nil
	}
	return false, err
}
