// Package journal is the storage engine of the log store. It is a log-structured key-value store:
// append-only segment files, with an in-memory index. One fsync makes a commit durable. The journal
// treats keys and values as opaque bytes.
package journal

import (
	"cmp"
	"io"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
)

// Journal implements engine.KV for a log store. It appends each commit to the active segment file.
// An in-memory index maps every key to the location of its value. A synced commit therefore costs
// one write and one fsync, and reading a value costs one read.
//
// Most records in a log store are short-lived, and the oldest ones are deleted first. Compaction
// therefore reclaims the oldest segment. It copies any records that are still live to the end of
// the journal, so a long-lived record never pins a segment. The journal then reuses the file for a
// new segment, because an fsync is faster if the file does not grow.
type Journal struct {
	opts     Options
	dir      string
	fs       vfs.FS
	fsCloser io.Closer

	// writeMu is held while a commit is written. It guards the fields from `active` through
	// `zeros`.
	writeMu      sync.Mutex
	active       *segment // the segment that receives new commits
	writer       vfs.File // write handle of the active segment
	salt         uint32   // checksum salt of the active segment
	fileSize     int64    // size of the active file, including preallocated zeros and stale data
	synced       int64    // durable length of the active segment
	first        uint32   // number of the oldest segment that recovery needs
	segmentBytes int64    // size at which a new segment is started
	// failed is the error that all further writes return. A write error is permanent, because the
	// state on disk is unknown afterwards (S6).
	failed error

	headFile vfs.File // the HEAD file, which records where the journal ends; see headName
	// recordedSize is the file size of the active segment, as recorded in the HEAD file. It is 0 as
	// long as the HEAD file does not mention the active segment.
	recordedSize int64

	out, zeros []byte // scratch buffers; needed because vfs.File.Write may modify its argument

	// mu guards the fields below. It also guards segment.live, segment.readers and
	// segment.obsolete. It is never held during I/O.
	mu        sync.Mutex
	locations index      // the location of each key's value
	segments  []*segment // oldest first
	live      int64      // estimated bytes of all live records; see location.weight
	closed    bool

	spares chan string // the paths of obsolete segments that wait for reuse

	compactSignal chan struct{} // wakes compactLoop; has capacity 1
	compactDone   chan struct{} // closed when compactLoop has returned
}

// segment is one file of the journal.
type segment struct {
	number   uint32
	file     vfs.File // read-only
	size     int64    // total size of its frames, in bytes
	live     int64    // estimated bytes of its live records; see location.weight
	readers  int      // number of reads in progress; the file is not recycled until they finish
	obsolete bool     // compaction has removed the segment from Journal.segments
}

// weight estimates the disk space of a record in bytes: its value, plus an allowance for its key.
func (p location) weight() int64 { return int64(p.length) + 32 }

var _ engine.KV = (*Journal)(nil)

// Options configure a journal.
type Options struct {
	// SegmentBytes is the size at which the journal starts a new segment. The default is 4 MiB.
	SegmentBytes int64
	// FS is the file system. The default is the operating system's, monitored for slow operations.
	FS vfs.FS
	// Fatal is called once after an unrecoverable storage error. The node must then stop (S6). In
	// the meantime, all writes return that error. Fatal must not call the journal.
	Fatal func(error)
	// Listener is notified of disk problems.
	Listener pebbleengine.Listener
}

// Open opens the journal in dir, and creates the directory if necessary. It fails with
// fault.Corrupt if a file is corrupt or missing.
func Open(dir string, opts Options) (engine.KV, error) {
	j := &Journal{
		opts:          opts,
		dir:           dir,
		segmentBytes:  cmp.Or(opts.SegmentBytes, defaultSegmentBytes),
		locations:     newIndex(),
		spares:        make(chan string, maxSpares),
		compactSignal: make(chan struct{}, 1),
		compactDone:   make(chan struct{}),
	}
	j.fs, j.fsCloser = pebbleengine.WatchedFS(opts.FS, opts.Listener)
	err := j.fs.MkdirAll(dir, 0o750)
	if err == nil {
		err = j.open()
	}
	if err == nil {
		err = j.syncDir(j.fs.PathDir(dir))
	}
	if err != nil {
		j.closeFiles()
		return nil, pebbleengine.OpenError(dir, err)
	}
	go j.compactLoop()
	j.scheduleCompaction()
	return j, nil
}

var errClosed = fault.New(fault.Stopped, "the journal is closed")

// Get implements engine.KV.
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

// segmentOf returns the segment that contains the given location. mu must be held.
func (j *Journal) segmentOf(at location) *segment { return j.segments[at.segment-j.segments[0].number] }

func (p *segment) read(at location) ([]byte, error) {
	v := make([]byte, at.length)
	if _, err := p.file.ReadAt(v, int64(at.offset)); err != nil && len(v) > 0 {
		return nil, pebbleengine.MapError(err)
	}
	return v, nil
}

// release decrements the reader count of each given segment. It recycles the obsolete segments that
// have no readers left.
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

// Scan implements engine.KV.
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

// Close implements engine.KV.
func (j *Journal) Close() error {
	j.writeMu.Lock()
	if j.failed == errClosed {
		j.writeMu.Unlock()
		return nil
	}
	if j.failed == nil && j.sync() == nil {
		// Record where the journal ends. If the last commit is later corrupted, recovery can then
		// report the corruption, instead of discarding the commit as a torn write.
		_ = j.saveHead()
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
			err = pebbleengine.MapError(e)
		}
	}
	if j.fsCloser != nil {
		j.fsCloser.Close()
	}
	return err
}
