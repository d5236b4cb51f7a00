// Package faultfs injects errors into Pebble's file operations in tests. It wraps Pebble's errorfs
// and extends it to recycled files. It can also take crash-consistent copies of stores that are in
// use.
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

// ReuseForWrite implements vfs.FS. The errorfs version returns a file without error injection, so
// writes to a write-ahead log would stop failing once Pebble recycled a log file.
func (f *faulty) ReuseForWrite(oldname, newname string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if err := f.Rename(oldname, newname); err != nil {
		return nil, err
	}
	return f.OpenReadWrite(newname, category)
}

// Cloneable returns a view of fs that may be used concurrently with CrashClone. MemFS.ReuseForWrite
// takes a read lock twice and can therefore deadlock with CrashClone, so the view avoids it.
func Cloneable(fs *vfs.MemFS) vfs.FS { return Wrap(fs, func(errorfs.Op) error { return nil }) }
