// Package pebbleengine implements engine.Engine on disk, with the Pebble LSM tree. It is the engine
// of the state store (S5). Only the packages that open stores import it, so the tests of all others
// link neither Pebble nor C code.
package pebbleengine

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Pebble implements Engine on disk, with the Pebble LSM tree. If there is no write-ahead log, a
// timer flushes the memtables so that no commit stays in memory for longer than Options.FlushAge.
type Pebble struct {
	opts          Options
	dir           string
	db            *pebble.DB
	po            *pebble.Options
	fs            vfs.FS
	unlisted      *unlistedFS
	fsCloser      io.Closer
	staging       string
	version       atomic.Uint64 // number of commits and ingestions so far
	unsynced      atomic.Bool   // a commit has not been synced to the write-ahead log
	backgroundErr chan error    // passes the error of a failed flush or compaction to Flush

	flushFailed atomic.Bool // a flush or compaction failed and has not been retried yet
	closing     chan struct{}
	closeOnce   sync.Once

	flushDue atomic.Bool // a flush is scheduled; see flushByAge

	sequences *sequences
	// memFilter lets a lookup skip the memtables if they do not contain the key. It is nil if the
	// engine has a write-ahead log, because such an engine rarely looks up missing keys.
	memFilter *memtableFilter
	ids       idFilter
	cache     *Cache
	pacer     pacer

	// mu is read-locked while db is in use. Only Close takes the write lock, so a long flush does
	// not block other operations.
	mu     sync.RWMutex
	closed bool
	// readers counts the open snapshots and iterators, except for the iterators of batches.
	readers atomic.Int64

	failOnce sync.Once
	failed   chan struct{} // closed once the field `failure` has been set
	failure  error
}

var _ engine.Engine = (*Pebble)(nil)

// Open opens the engine in dir, creates the directory if necessary, and removes staged files.
// It fails with fault.Corrupt if a file is corrupt.
func Open(dir string, opts Options) (engine.Engine, error) {
	p := &Pebble{
		opts: opts, backgroundErr: make(chan error, 1), failed: make(chan struct{}), closing: make(chan struct{}),
		sequences: newSequences(), dir: dir,
	}
	if p.opts.FlushAge <= 0 {
		p.opts.FlushAge = defaultFlushAge
	}
	p.fs, p.fsCloser = WatchedFS(opts.FS, opts.Listener)
	p.unlisted = &unlistedFS{FS: p.fs, dir: dir, keep: opts.KeepUnlisted}
	p.fs = tableFS{p.unlisted, p}
	if !opts.WAL {
		p.memFilter = &memtableFilter{}
	}
	if p.cache = opts.Cache; p.cache == nil {
		p.cache = NewCache(cmp.Or(opts.CacheBytes, defaultCache))
		defer p.cache.Unref() // Pebble holds its own reference
	}
	p.ids.minBytes = max(int(p.cache.MaxSize()/minIDFilterShare), 8)
	p.ids.maxBytes = max(int(p.cache.MaxSize()/maxIDFilterShare), 8)
	p.po = p.pebbleOptions(opts)
	var db *pebble.DB
	err := p.checkFiles(dir)
	if err == nil {
		db, err = p.openDB()
	}
	if err == nil {
		p.db = db
		p.staging = p.fs.PathJoin(dir, "staging")
		if err = p.prepare(); err != nil {
			db.Close()
		}
	}
	if err != nil {
		p.closeFS()
		return nil, OpenError(dir, err)
	}
	return p, nil
}

// openDB opens Pebble, and gives up after a fatal error. Pebble expects the process to exit then,
// and may otherwise never return.
func (p *Pebble) openDB() (*pebble.DB, error) {
	type result struct {
		db  *pebble.DB
		err error
	}
	opened := make(chan result)
	go func() {
		db, err := pebble.Open(p.dir, p.po)
		select {
		case opened <- result{db, err}:
		case <-p.closing:
			if err == nil {
				db.Close()
			}
		}
	}()
	for failed, abandon := p.failed, (<-chan time.Time)(nil); ; {
		select {
		case r := <-opened:
			return r.db, r.err
		case <-failed:
			failed, abandon = nil, time.After(time.Second)
		case <-abandon:
			close(p.closing)
			return nil, p.failure
		}
	}
}

func (p *Pebble) prepare() error {
	if err := p.clearStaging(); err != nil {
		return err
	}
	if p.opts.WAL {
		// In a new store, Pebble creates the first write-ahead log in an old file format. In that
		// format, corruption is indistinguishable from a torn write. Flush, so that Pebble switches
		// to a new log in the current format.
		if err := p.Flush(); err != nil {
			return err
		}
	}
	return p.err()
}

// OpenError wraps an error from opening the store in dir, and adds a remedy. It classifies err as
// MapError does, except that a missing file counts as corruption.
func OpenError(dir string, err error) error {
	f := fault.As(MapError(err))
	if errors.Is(err, os.ErrNotExist) {
		f = fault.New(fault.Corrupt, "a file of the store is missing")
	}
	remedy := "check the disk, and restore the store from a copy if its files are corrupt"
	if f.Kind == fault.DiskFull {
		remedy = f.Remedy
	}
	return fault.Wrap(f.Kind, err, "cannot open the store in %s", dir).WithRemedy("%s", remedy)
}

func (p *Pebble) closeFS() {
	if p.fsCloser != nil {
		p.fsCloser.Close()
	}
}

// MapError converts an error from Pebble or the file system to a fault.Error of the matching kind:
// Corrupt, DiskFull, Stopped or Internal. If err is nil or already a fault.Error, MapError returns
// it unchanged.
func MapError(err error) error {
	if err == nil {
		// Return early to avoid an allocation: the variable f below escapes to the heap, and every
		// successful write calls this function.
		return nil
	}
	var f *fault.Error
	switch {
	case errors.As(err, &f):
		return err
	case pebble.IsCorruptionError(err), strings.Contains(err.Error(), "object size mismatch"):
		// Pebble does not classify an SSTable of the wrong size as corruption, so that case has to
		// be detected from the error text.
		if i := pebble.ExtractDataCorruptionInfo(err); i != nil {
			return CorruptFile(i.Path, err)
		}
		return fault.Wrap(fault.Corrupt, err, "stored data is corrupt")
	case strings.Contains(err.Error(), "unknown to the objstorage provider"):
		return fault.Wrap(fault.Corrupt, err, "a file of the store is missing")
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fault.Wrap(fault.DiskFull, err, "the disk is full").WithRemedy("free some disk space, or add a disk")
	case errors.Is(err, pebble.ErrClosed):
		return errPebbleClosed
	}
	return fault.Wrap(fault.Internal, err, "storage error")
}

// CorruptFile returns a Corrupt error that names the file at path and wraps cause.
func CorruptFile(path string, cause error) error {
	return fault.Wrap(fault.Corrupt, cause, "file %s is corrupt", path)
}

var errPebbleClosed = fault.New(fault.Stopped, "the store is closed")

// fail records the first fatal error and reports it to Options.Fatal.
func (p *Pebble) fail(err error) {
	p.failOnce.Do(func() {
		p.failure = err
		close(p.failed)
		if p.opts.Fatal != nil {
			p.opts.Fatal(err)
		}
	})
}

// err returns the error that fail recorded, or nil.
func (p *Pebble) err() error {
	select {
	case <-p.failed:
		return p.failure
	default:
		return nil
	}
}

// acquire prevents the engine from closing until release is called. It fails if the engine is
// already closed.
func (p *Pebble) acquire() error {
	p.mu.RLock()
	if p.closed {
		p.mu.RUnlock()
		return errPebbleClosed
	}
	return nil
}

func (p *Pebble) release() { p.mu.RUnlock() }

type getter interface {
	Get(key []byte) ([]byte, io.Closer, error)
}

func get(r getter, key []byte) ([]byte, bool, error) {
	v, c, err := r.Get(key)
	if err != nil {
		if errors.Is(err, pebble.ErrNotFound) {
			return nil, false, nil
		}
		return nil, false, MapError(err)
	}
	out := append(make([]byte, 0, len(v)), v...)
	return out, true, MapError(c.Close())
}

// Get implements Engine.
func (p *Pebble) Get(key []byte) ([]byte, bool, error) {
	if err := p.acquire(); err != nil {
		return nil, false, err
	}
	defer p.release()
	return get(p.db, key)
}

// NewIter implements Engine.
func (p *Pebble) NewIter(lower, upper []byte) (storage.Iterator, error) {
	if p.opts.Repair {
		return p.newFilteredIter(lower, upper, ownerFilter{bytes.Clone(lower), bytes.Clone(upper)})
	}
	if err := p.acquire(); err != nil {
		return nil, err
	}
	defer p.release()
	return p.readIter(p.db, lower, upper)
}

// Scan implements Engine.
func (p *Pebble) Scan(lower, upper []byte, visit func(key, value []byte) error) error {
	return engine.Scan(p, lower, upper, visit)
}

// NewSnapshot implements Engine.
func (p *Pebble) NewSnapshot() engine.Snapshot {
	if err := p.acquire(); err != nil {
		return closedSnapshot{}
	}
	defer p.release()
	p.readers.Add(1)
	return &pebbleSnapshot{p, p.db.NewSnapshot()}
}

type pebbleSnapshot struct {
	p *Pebble
	s *pebble.Snapshot
}

func (s *pebbleSnapshot) Get(key []byte) ([]byte, bool, error) { return get(s.s, key) }

func (s *pebbleSnapshot) NewIter(lower, upper []byte) (storage.Iterator, error) {
	return s.p.readIter(s.s, lower, upper)
}

func (s *pebbleSnapshot) Close() error {
	defer s.p.readers.Add(-1)
	return MapError(s.s.Close())
}

type closedSnapshot struct{}

func (closedSnapshot) Get([]byte) ([]byte, bool, error)              { return nil, false, errPebbleClosed }
func (closedSnapshot) NewIter(_, _ []byte) (storage.Iterator, error) { return nil, errPebbleClosed }
func (closedSnapshot) Close() error                                  { return nil }

// DurableGet implements Engine. If there is a write-ahead log, it first syncs earlier commits.
func (p *Pebble) DurableGet(key []byte) ([]byte, bool, error) {
	if err := p.acquire(); err != nil {
		return nil, false, err
	}
	defer p.release()
	if p.opts.WAL {
		if p.unsynced.Swap(false) {
			if err := MapError(p.db.LogData(nil, pebble.Sync)); err != nil {
				return nil, false, err
			}
		}
		if err := p.err(); err != nil {
			return nil, false, err
		}
		return get(p.db, key)
	}
	it, err := p.db.NewIter(&pebble.IterOptions{
		LowerBound: key, UpperBound: append(key[:len(key):len(key)], 0),
		OnlyReadGuaranteedDurable: true, UseL6Filters: true,
	})
	if err != nil {
		return nil, false, MapError(err)
	}
	var v []byte
	ok := it.SeekPrefixGE(key)
	if ok {
		var b []byte
		if b, err = it.ValueAndErr(); err == nil {
			v = append(make([]byte, 0, len(b)), b...)
		}
	}
	if err = errors.Join(err, it.Close()); err != nil {
		return nil, false, MapError(err)
	}
	return v, ok, nil
}

// Flush implements Engine. If the flush fails, Pebble retries it in the background.
func (p *Pebble) Flush() error {
	if err := p.acquire(); err != nil {
		return err
	}
	defer p.release()
	if err := p.err(); err != nil {
		return err
	}
	select {
	case <-p.backgroundErr:
	default:
	}
	done, err := p.db.AsyncFlush()
	if err != nil {
		return MapError(err)
	}
	select {
	case <-done:
		return p.err()
	case err := <-p.backgroundErr:
		return err
	case <-p.failed:
		return p.failure
	}
}

// flushByAge schedules a flush after Options.FlushAge, unless one is already scheduled. It is
// called after each commit.
func (p *Pebble) flushByAge() {
	if p.opts.WAL || p.flushDue.Swap(true) {
		return
	}
	time.AfterFunc(p.opts.FlushAge, func() {
		if p.acquire() != nil {
			return
		}
		defer p.release()
		p.flushDue.Store(false)
		if p.err() == nil {
			p.startFlush()
		}
	})
}

// startFlush starts an asynchronous flush and rotates the memtable filter. A failure is reported to
// Listener.BackgroundError.
func (p *Pebble) startFlush() {
	mustReport := p.memFilter.rotate()
	done, err := p.db.AsyncFlush()
	if !mustReport {
		return
	}
	if err != nil {
		p.memFilter.flushed(false)
		return
	}
	go func() {
		select {
		case <-done:
			p.memFilter.flushed(true)
		case <-p.closing:
		}
	}()
}

// DiskUsage implements Engine. It counts only SSTables, not memtables.
func (p *Pebble) DiskUsage(lower, upper []byte) (uint64, error) {
	if err := p.acquire(); err != nil {
		return 0, err
	}
	defer p.release()
	if upper == nil {
		upper = []byte(strings.Repeat("\xff", 16))
	}
	n, err := p.db.EstimateDiskUsage(lower, upper)
	return n, MapError(err)
}

// Compact implements Engine.
func (p *Pebble) Compact(lower, upper []byte) error {
	if err := p.acquire(); err != nil {
		return err
	}
	defer p.release()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		select {
		case <-p.closing:
			cancel()
		case <-ctx.Done():
		}
	}()
	return MapError(p.db.Compact(ctx, lower, upper, false))
}

// MemtableBytes returns the size of the memtables in memory.
func (p *Pebble) MemtableBytes() int64 {
	if p.acquire() != nil {
		return 0
	}
	defer p.release()
	return int64(p.db.Metrics().MemTable.Size)
}

// readerGrace is how long Close waits for readers. It keeps a leaked one from blocking a shutdown.
const readerGrace = 5 * time.Second

// Close implements Engine. Close all batches first. It rejects new reads and waits for the open
// iterators and snapshots, because Pebble panics if they outlive it.
func (p *Pebble) Close() (err error) {
	p.closeOnce.Do(func() { err = p.close() })
	return err
}

func (p *Pebble) close() error {
	close(p.closing)
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.awaitReaders()
	if p.ids.release != nil {
		p.ids.release()
	}
	err := p.db.Close()
	p.closeFS()
	return MapError(err)
}

func (p *Pebble) awaitReaders() {
	expired := time.After(readerGrace)
	for p.readers.Load() > 0 {
		select {
		case <-expired:
			return
		case <-time.After(time.Millisecond):
		}
	}
}
