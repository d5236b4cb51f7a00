package datadir

import (
	"errors"
	"os"
	"syscall"
)

// allocate makes an empty file occupy `size` bytes of the disk.
func allocate(f *os.File, size int64) error {
	if err := syscall.Fallocate(int(f.Fd()), 0, 0, size); !errors.Is(err, syscall.EOPNOTSUPP) {
		return err
	}
	return writeRandom(f, size)
}
