// Package journal is the engine of the log store: an append-only set of files with an index in
// memory. One fsync makes a commit durable. To the journal, keys and values are only bytes.
package journal

import (
	"cmp"
	"io"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// Journal is the engine of a log store. It appends each commit to a file, and keeps keys in memory
// with the places of their values. So a synced commit costs one write and one sync, and reading a
// value costs one read.
//
// Most of what a log store writes is soon deleted again, in the order in which it was written.
// Files go from the oldest on. What one of them still has when it must go is appended again, so a
// record that outlives its neighbours never keeps them. That file is then used for later commits,
// because a sync is quicker in a file that keeps its size.
type Journal struct {
	opts     Options
	dir      string
	fs       vfs.FS
	fsCloser io.Closer

	writeMu      sync.Mutex // held while a commit is written; guards these:
	active       *segment   // takes the commits
	writer       vfs.File   // of head
	salt         uint32     // of head
	fileSize     int64      // size of head's file; what has no commits yet is zeros, or what the file had before
	synced       int64      // so much of head is durable
	first        uint32     // number of the oldest part that is needed
	segmentBytes int64      // size at which a part takes no more commits
	failed       error      // why nothing can be written any more: after a failure nobody knows what is on disk (S6)

	headFile     vfs.File // see headName
	recordedSize int64    // the room that headFile records; 0 until it names the newest part

	out, zeros []byte // what files are given, because a vfs.File may change what it writes

	mu        sync.Mutex // never held during input or output; guards these, and the parts' counts:
	locations index      // of values, by key
	segments  []*segment // from the oldest one on
	live      int64      // bytes that places refers to
	closed    bool

	compactSignal chan struct{} // capacity 1: something may be given back
	compactDone   chan struct{} // closed when tidy has ended
}

// segment is a file of the journal.
type segment struct {
	number   uint32
	file     vfs.File // read-only
	size     int64    // of its commits
	live     int64    // bytes of it that places refers to
	readers  int      // while there are some, the file stays
	obsolete bool     // nothing refers to it any more
}

// weight is what a key and its value count.
func (p location) weight() int64 { return int64(p.length) + 32 }

var _ engine.KV = (*Journal)(nil)

// Options configure a journal.
type Options struct {
	// PartBytes is the size at which the journal starts a new file. The default is 4 MiB.
	PartBytes int64
	// FS is the file system. The default is the machine's, with a check for slow operations.
	FS vfs.FS
	// Fatal is called once after an unrecoverable storage error. The node must then stop (S6), and
	// all writes return the error until it does. Fatal must not call the journal.
	Fatal func(error)
	// Listener is notified of disk problems.
	Listener engine.Listener
}

// Open opens the journal in a directory, and creates the directory if necessary. It fails
// with fault.Corrupt if files are damaged or missing.
func Open(dir string, opts Options) (engine.KV, error) {
	j := &Journal{
		opts:          opts,
		dir:           dir,
		segmentBytes:  cmp.Or(opts.PartBytes, defaultSegmentBytes),
		locations:     newIndex(),
		compactSignal: make(chan struct{}, 1),
		compactDone:   make(chan struct{}),
	}
	j.fs, j.fsCloser = engine.WatchedFS(opts.FS, opts.Listener)
	err := j.fs.MkdirAll(dir, 0o750)
	if err == nil {
		err = j.open()
	}
	if err == nil {
		err = j.syncDir(j.fs.PathDir(dir))
	}
	if err != nil {
		j.closeFiles()
		return nil, engine.OpenError(dir, err)
	}
	go j.compactLoop()
	j.scheduleCompaction()
	return j, nil
}

var errClosed = fault.New(fault.Stopped, "the journal is closed")

// Get implements KV.
func (j *Journal) Get(key []byte) ([]byte, bool, error) {
	j.mu.Lock()
	if j.closed {
		j.mu.Unlock()
		return nil, false, errClosed
	}
	at, ok := j.locations.get(key)
	if !ok {
		j.mu.Unlock()
		return nil, false, nil
	}
	p := j.segmentOf(at)
	p.readers++
	j.mu.Unlock()
	defer j.release(p)
	v, err := p.read(at)
	return v, err == nil, err
}

// segmentOf returns the part that has a value. mu is held.
func (j *Journal) segmentOf(at location) *segment { return j.segments[at.segment-j.segments[0].number] }

func (p *segment) read(at location) ([]byte, error) {
	v := make([]byte, at.length)
	if _, err := p.file.ReadAt(v, int64(at.offset)); err != nil && len(v) > 0 {
		return nil, engine.MapError(err)
	}
	return v, nil
}

// release ends the reading of parts.
func (j *Journal) release(segments ...*segment) {
	j.mu.Lock()
	var obsolete []*segment
	for _, p := range segments {
		if p.readers--; p.readers == 0 && p.obsolete {
			obsolete = append(obsolete, p)
		}
	}
	j.mu.Unlock()
	for _, p := range obsolete {
		j.recycle(p)
	}
}

// Scan implements KV.
func (j *Journal) Scan(lower, upper []byte, visit func(key, value []byte) error) (err error) {
	j.mu.Lock()
	if j.closed {
		j.mu.Unlock()
		return errClosed
	}
	now, segments := index{j.locations.Clone()}, slices.Clone(j.segments)
	for _, p := range segments {
		p.readers++
	}
	j.mu.Unlock()
	defer j.release(segments...)
	now.each(lower, upper, func(key []byte, at location) bool {
		var v []byte
		if v, err = segments[at.segment-segments[0].number].read(at); err == nil {
			err = visit(key, v)
		}
		return err == nil
	})
	return err
}

// Close implements KV.
func (j *Journal) Close() error {
	j.writeMu.Lock()
	if j.failed == errClosed {
		j.writeMu.Unlock()
		return nil
	}
	if j.failed == nil && j.sync() == nil {
		_ = j.saveHead() // so that corruption of the last commit will not look like a torn write
	}
	j.failed = errClosed
	j.mu.Lock()
	j.closed = true
	j.mu.Unlock()
	j.writeMu.Unlock()
	close(j.compactSignal)
	<-j.compactDone
	return j.closeFiles()
}

func (j *Journal) closeFiles() error {
	var err error
	files := []vfs.File{j.writer, j.headFile}
	for _, p := range j.segments {
		files = append(files, p.file)
	}
	for _, f := range files {
		if f == nil {
			continue
		}
		if e := f.Close(); err == nil {
			err = engine.MapError(e)
		}
	}
	if j.fsCloser != nil {
		j.fsCloser.Close()
	}
	return err
}
