package datadir

import (
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
)

// ballastFile only occupies space. A node deletes it when its disk is full, because deleting data
// needs some space before it frees any. The file needs repairFormat.
const ballastFile = "BALLAST"

// Ballast returns the size of the ballast file, or 0 if there is none.
func (d *Dir) Ballast() uint64 {
	info, err := os.Stat(filepath.Join(d.path, ballastFile))
	if err != nil {
		return 0
	}
	return uint64(info.Size())
}

// CreateBallast creates the ballast file with the given size, or else leaves none.
func (d *Dir) CreateBallast(size uint64) error {
	f, err := os.OpenFile(filepath.Join(d.path, ballastFile), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o640)
	if err == nil {
		err = errors.Join(allocate(f, int64(size)), f.Close())
	}
	if err != nil {
		d.ReleaseBallast()
		return ioFault(err, "cannot create the ballast file in %s", d.path)
	}
	return nil
}

// ReleaseBallast deletes the ballast file, and reports whether there was one.
func (d *Dir) ReleaseBallast() bool { return os.Remove(filepath.Join(d.path, ballastFile)) == nil }

// writeRandom writes random bytes, which a file system cannot compress.
func writeRandom(f *os.File, size int64) error {
	_, err := io.CopyN(f, rand.NewChaCha8([32]byte{}), size)
	return err
}
