// Package faultfs makes file operations of Pebble fail in tests. It adds to Pebble's errorfs what
// that leaves out. The test decides which operations fail. It also copies stores that are in use.
package faultfs

import (
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// Wrap returns a file system whose operations fail with the error that fail returns.
func Wrap(fs vfs.FS, fail func(errorfs.Op) error) vfs.FS {
	return &faulty{errorfs.Wrap(fs, errorfs.InjectorFunc(fail))}
}

type faulty struct{ *errorfs.FS }

// ReuseForWrite implements vfs.FS. errorfs returns the file without its faults, so a
// write-ahead log would stop to fail when Pebble reuses its first file.
func (f *faulty) ReuseForWrite(oldname, newname string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if err := f.Rename(oldname, newname); err != nil {
		return nil, err
	}
	return f.OpenReadWrite(newname, category)
}

// Cloneable returns a view of fs that may be used concurrently with CrashClone. The ReuseForWrite
// of MemFS takes a read lock twice, and so can deadlock with it.
func Cloneable(fs *vfs.MemFS) vfs.FS { return Wrap(fs, func(errorfs.Op) error { return nil }) }
