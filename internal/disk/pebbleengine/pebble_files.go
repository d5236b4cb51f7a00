package pebbleengine

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// flushRetryDelay is the delay before a failed flush or compaction is retried. Without it, Pebble
// would retry immediately, about a thousand times a second.
const flushRetryDelay = time.Second

// tableFS creates the SSTables of flushes and compactions. It buffers and paces their writes, and
// enforces flushRetryDelay.
type tableFS struct {
	vfs.FS
	p *Pebble
}

// Unwrap implements vfs.FS.
func (f tableFS) Unwrap() vfs.FS { return f.FS }

// GetDiskUsage reports no free space while a key sequence is busy. With our options, the only
// effect is that Pebble adds no optional files to a compaction. It would otherwise rewrite adjacent
// files of a sequence together, instead of moving each of them.
func (f tableFS) GetDiskUsage(path string) (vfs.DiskUsage, error) {
	if f.p.sequences.anyBusy() {
		return vfs.DiskUsage{}, nil
	}
	return f.FS.GetDiskUsage(path)
}

func (f tableFS) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if !strings.HasSuffix(path, ".sst") {
		return f.FS.Create(path, c)
	}
	if f.p.flushFailed.Swap(false) {
		select {
		case <-time.After(flushRetryDelay):
		case <-f.p.closing:
		}
	}
	file, err := f.FS.Create(path, c)
	if err != nil {
		return nil, err
	}
	return &pacedFile{File: newBufferedFile(file), p: f.p, category: c}, nil
}

// bufferedFile is a new file that is written sequentially, in large pieces. Pebble alone would make
// one system call for each block of 4 KiB.
type bufferedFile struct {
	vfs.File
	buf *[]byte // data that has not been written yet; nil after Close
	err error   // the first write error; the file then has a gap, so it must never sync
}

const writeBufferBytes = 256 << 10

var writeBuffers = sync.Pool{New: func() any { return new(make([]byte, 0, writeBufferBytes)) }}

func newBufferedFile(f vfs.File) *bufferedFile {
	return &bufferedFile{File: f, buf: writeBuffers.Get().(*[]byte)}
}

// Write always copies p, because vfs.File.Write is allowed to modify its argument.
func (f *bufferedFile) Write(p []byte) (written int, err error) {
	for written < len(p) && f.err == nil {
		n := min(len(p)-written, writeBufferBytes-len(*f.buf))
		*f.buf = append(*f.buf, p[written:written+n]...)
		if written += n; len(*f.buf) == writeBufferBytes {
			f.flush()
		}
	}
	return written, f.err
}

func (f *bufferedFile) flush() {
	if len(*f.buf) > 0 && f.err == nil {
		_, f.err = f.File.Write(*f.buf)
	}
	*f.buf = (*f.buf)[:0]
}

// flushed writes the buffer, and then calls op unless a write has failed.
func (f *bufferedFile) flushed(op func() error) error {
	if f.flush(); f.err != nil {
		return f.err
	}
	return op()
}

func (f *bufferedFile) Sync() error     { return f.flushed(f.File.Sync) }
func (f *bufferedFile) SyncData() error { return f.flushed(f.File.SyncData) }

func (f *bufferedFile) SyncTo(length int64) (full bool, err error) {
	err = f.flushed(func() error {
		full, err = f.File.SyncTo(length)
		return err
	})
	return full, err
}

func (f *bufferedFile) Close() error {
	if f.buf != nil {
		f.flush()
		writeBuffers.Put(f.buf)
		f.buf = nil
	}
	return cmp.Or(f.err, f.File.Close())
}

// WatchedFS wraps the file system of an engine. The wrapper adds file paths to errors, and notifies
// the listener l when the disk is full. If fs is nil, WatchedFS wraps the operating system's file
// system and also reports slow operations to l. If the returned closer is not nil, close it after
// closing the engine.
func WatchedFS(fs vfs.FS, l Listener) (vfs.FS, io.Closer) {
	var closer io.Closer
	if fs == nil {
		fs, closer = vfs.WithDiskHealthChecks(vfs.Default, slowDiskThreshold, nil, func(i vfs.DiskSlowInfo) {
			if l.DiskSlow != nil {
				l.DiskSlow(i.Path, i.OpType.String(), i.Duration)
			}
		})
	}
	return namedFS{vfs.OnDiskFull(fs, func() {
		if l.DiskFull != nil {
			l.DiskFull()
		}
	})}, closer
}

// namedFS adds the file's path to write and sync errors. The underlying errors lack the path, and
// an administrator needs it to identify a failing disk.
type namedFS struct{ vfs.FS }

type namedFile struct {
	vfs.File
	path string
}

func (f namedFile) named(op string, err error) error {
	var p *fs.PathError
	if err == nil || errors.As(err, &p) {
		return err
	}
	return &fs.PathError{Op: op, Path: f.path, Err: err}
}

func (n namedFS) file(f vfs.File, path string, err error) (vfs.File, error) {
	if err != nil {
		return f, err
	}
	return namedFile{f, path}, nil
}

// Unwrap implements vfs.FS.
func (n namedFS) Unwrap() vfs.FS { return n.FS }

func (n namedFS) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := n.FS.Create(path, c)
	return n.file(f, path, err)
}

func (n namedFS) OpenReadWrite(path string, c vfs.DiskWriteCategory, o ...vfs.OpenOption) (vfs.File, error) {
	f, err := n.FS.OpenReadWrite(path, c, o...)
	return n.file(f, path, err)
}

func (n namedFS) ReuseForWrite(old, path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := n.FS.ReuseForWrite(old, path, c)
	return n.file(f, path, err)
}

func (n namedFS) OpenDir(path string) (vfs.File, error) {
	f, err := n.FS.OpenDir(path)
	return n.file(f, path, err)
}

func (f namedFile) Write(b []byte) (int, error) {
	n, err := f.File.Write(b)
	return n, f.named("write", err)
}

func (f namedFile) Sync() error     { return f.named("sync", f.File.Sync()) }
func (f namedFile) SyncData() error { return f.named("sync", f.File.SyncData()) }

func (f namedFile) SyncTo(length int64) (bool, error) {
	full, err := f.File.SyncTo(length)
	return full, f.named("sync", err)
}

func (f namedFile) Preallocate(offset, length int64) error {
	return f.named("allocate", f.File.Preallocate(offset, length))
}
