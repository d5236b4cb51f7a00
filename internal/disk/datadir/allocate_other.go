//go:build !linux

package datadir

import "os"

// allocate makes an empty file occupy `size` bytes of the disk.
func allocate(f *os.File, size int64) error { return writeRandom(f, size) }
