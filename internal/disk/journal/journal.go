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

	writing sync.Mutex // held while a commit is written; guards these:
	head    *part      // takes the commits
	writer  vfs.File   // of head
	salt    uint32     // of head
	room    int64      // size of head's file; what has no commits yet is zeros, or what the file had before
	synced  int64      // so much of head is durable
	first   uint32     // number of the oldest part that is needed
	full    int64      // size at which a part takes no more commits
	failed  error      // why nothing can be written any more: after a failure nobody knows what is on disk (S6)

	headFile vfs.File // see headName
	recorded int64    // the room that headFile records; 0 until it names the newest part

	out, zeros []byte // what files are given, because a vfs.File may change what it writes

	mu     sync.Mutex // never held during input or output; guards these, and the parts' counts:
	places index      // of values, by key
	parts  []*part    // from the oldest one on
	live   int64      // bytes that places refers to
	closed bool

	tidying chan struct{} // capacity 1: something may be given back
	tidied  chan struct{} // closed when tidy has ended
}

// part is a file of the journal.
type part struct {
	number  uint32
	file    vfs.File // read-only
	size    int64    // of its commits
	live    int64    // bytes of it that places refers to
	readers int      // while there are some, the file stays
	gone    bool     // nothing refers to it any more
}

// weight is what a key and its value count.
func (p place) weight() int64 { return int64(p.length) + 32 }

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
		opts:    opts,
		dir:     dir,
		full:    cmp.Or(opts.PartBytes, partBytes),
		places:  newIndex(),
		tidying: make(chan struct{}, 1),
		tidied:  make(chan struct{}),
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
	go j.tidy()
	j.tidyLater()
	return j, nil
}

var errJournalClosed = fault.New(fault.Stopped, "the journal is closed")

// Get implements KV.
func (j *Journal) Get(key []byte) ([]byte, bool, error) {
	j.mu.Lock()
	if j.closed {
		j.mu.Unlock()
		return nil, false, errJournalClosed
	}
	at, ok := j.places.get(key)
	if !ok {
		j.mu.Unlock()
		return nil, false, nil
	}
	p := j.partOf(at)
	p.readers++
	j.mu.Unlock()
	defer j.release(p)
	v, err := p.read(at)
	return v, err == nil, err
}

// partOf returns the part that has a value. mu is held.
func (j *Journal) partOf(at place) *part { return j.parts[at.part-j.parts[0].number] }

func (p *part) read(at place) ([]byte, error) {
	v := make([]byte, at.length)
	if _, err := p.file.ReadAt(v, int64(at.at)); err != nil && len(v) > 0 {
		return nil, engine.MapError(err)
	}
	return v, nil
}

// release ends the reading of parts.
func (j *Journal) release(parts ...*part) {
	j.mu.Lock()
	var gone []*part
	for _, p := range parts {
		if p.readers--; p.readers == 0 && p.gone {
			gone = append(gone, p)
		}
	}
	j.mu.Unlock()
	for _, p := range gone {
		j.giveBack(p)
	}
}

// Scan implements KV.
func (j *Journal) Scan(lower, upper []byte, visit func(key, value []byte) error) (err error) {
	j.mu.Lock()
	if j.closed {
		j.mu.Unlock()
		return errJournalClosed
	}
	now, parts := index{j.places.Clone()}, slices.Clone(j.parts)
	for _, p := range parts {
		p.readers++
	}
	j.mu.Unlock()
	defer j.release(parts...)
	now.each(lower, upper, func(key []byte, at place) bool {
		var v []byte
		if v, err = parts[at.part-parts[0].number].read(at); err == nil {
			err = visit(key, v)
		}
		return err == nil
	})
	return err
}

// Close implements KV.
func (j *Journal) Close() error {
	j.writing.Lock()
	if j.failed == errJournalClosed {
		j.writing.Unlock()
		return nil
	}
	if j.failed == nil && j.sync() == nil {
		_ = j.saveHead() // so that corruption of the last commit will not look like a torn write
	}
	j.failed = errJournalClosed
	j.mu.Lock()
	j.closed = true
	j.mu.Unlock()
	j.writing.Unlock()
	close(j.tidying)
	<-j.tidied
	return j.closeFiles()
}

func (j *Journal) closeFiles() error {
	var err error
	files := []vfs.File{j.writer, j.headFile}
	for _, p := range j.parts {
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
