// Package memengine is an in-memory implementation of engine.Engine for tests. The test or the
// simulator controls its flushes, syncs and crashes (S5).
package memengine

import (
	"bytes"
	"sync"

	"github.com/google/btree"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Op identifies an operation at which a test can inject a failure.
type Op string

// These are the operations for which the engine calls Options.Fail.
const (
	OpCommit Op = "commit" // any commit, before its writes are visible
	OpSync   Op = "sync"   // a synced commit, when its writes are visible but not durable yet
	OpFlush  Op = "flush"
	OpStage  Op = "stage"
	OpIngest Op = "ingest"
)

// Options configure an Engine.
type Options struct {
	// WAL simulates a write-ahead log, so that synced commits are durable. Without it, only Flush
	// and Ingest make data durable.
	WAL bool
	// Fail, if set, injects failures: an operation fails with the error that Fail returns for it.
	// After a failed commit or sync, all later writes fail too, as they do when a real write-ahead
	// log cannot be written (S6). A failed flush, staging or ingestion changes nothing.
	Fail func(Op) error
}

// Engine is the in-memory engine. It starts no goroutines, so only Commit, Flush and Ingest make
// data durable. Crash returns the state that a power loss would leave.
type Engine struct {
	opts Options

	mu      sync.Mutex
	version uint64 // number of changes to current
	current *tree
	durable *tree
	pending [][]op // commits that are not durable yet, oldest first
	staged  map[string]*stagedFile
	damaged []damage
	failed  error // set by the first failed write; all later ones return it
	closed  bool
}

var _ engine.Engine = (*Engine)(nil)

// New returns an empty in-memory engine.
func New(opts Options) *Engine {
	t := newTree()
	return &Engine{opts: opts, current: t, durable: t.Clone(), staged: map[string]*stagedFile{}}
}

type item struct{ key, value []byte }

// tree is a copy-on-write B-tree. Cloning it is cheap, and a tree that is no longer modified can be
// read without a lock.
type tree = btree.BTreeG[item]

func newTree() *tree {
	return btree.NewG(16, func(a, b item) bool { return bytes.Compare(a.key, b.key) < 0 })
}

// op is one write of a batch. If upper is set, it deletes [key, upper). Otherwise it sets key to
// value, or deletes key if value is nil.
type op struct{ key, value, upper []byte }

func applyOp(t *tree, o op) {
	switch {
	case o.upper != nil:
		deleteSpan(t, o.key, o.upper)
	case o.value == nil:
		t.Delete(item{key: o.key})
	default:
		t.ReplaceOrInsert(item{o.key, o.value})
	}
}

func deleteSpan(t *tree, lower, upper []byte) {
	var dead []item
	t.AscendRange(item{key: lower}, item{key: upper}, func(it item) bool {
		dead = append(dead, it)
		return true
	})
	for _, it := range dead {
		t.Delete(it)
	}
}

func getFrom(t *tree, key []byte) ([]byte, bool) {
	it, ok := t.Get(item{key: key})
	if !ok {
		return nil, false
	}
	return append(make([]byte, 0, len(it.value)), it.value...), true
}

var errClosed = fault.New(fault.Stopped, "the in-memory engine is closed")

func (m *Engine) fail(o Op) error {
	if m.opts.Fail == nil {
		return nil
	}
	return m.opts.Fail(o)
}

func (m *Engine) writable() error {
	if m.closed {
		return errClosed
	}
	return m.failed
}

// Get implements engine.Engine.
func (m *Engine) Get(key []byte) ([]byte, bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed || len(m.damaged) > 0 {
		if err := m.readable(key, append(bytes.Clone(key), 0)); err != nil {
			return nil, false, err
		}
	}
	v, ok := getFrom(m.current, key)
	return v, ok, nil
}

// NewIter implements engine.Engine.
func (m *Engine) NewIter(lower, upper []byte) (storage.Iterator, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.readable(lower, upper); err != nil {
		return nil, err
	}
	return newIterator(m.current.Clone(), lower, upper), nil
}

// Scan implements engine.Engine.
func (m *Engine) Scan(lower, upper []byte, visit func(key, value []byte) error) error {
	return engine.Scan(m, lower, upper, visit)
}

// NewSnapshot implements engine.Engine.
func (m *Engine) NewSnapshot() engine.Snapshot {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &snapshot{t: m.current.Clone()}
}

type snapshot struct{ t *tree }

func (s *snapshot) Get(key []byte) ([]byte, bool, error) {
	v, ok := getFrom(s.t, key)
	return v, ok, nil
}

func (s *snapshot) NewIter(lower, upper []byte) (storage.Iterator, error) {
	return newIterator(s.t, lower, upper), nil
}

func (s *snapshot) Close() error { return nil }

// DurableGet implements engine.Engine.
func (m *Engine) DurableGet(key []byte) ([]byte, bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return nil, false, errClosed
	}
	v, ok := getFrom(m.durable, key)
	return v, ok, nil
}

// Flush implements engine.Engine.
func (m *Engine) Flush() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.writable(); err != nil {
		return err
	}
	if err := m.fail(OpFlush); err != nil {
		return err
	}
	m.persist()
	return nil
}

// persist makes all commits durable.
func (m *Engine) persist() {
	if len(m.pending) == 0 {
		return
	}
	m.durable, m.pending = m.current.Clone(), nil
}

// commit applies ops. If merged is not nil, it is the tree at version base with ops already
// applied, and commit adopts it if the engine is still at that version.
func (m *Engine) commit(ops []op, merged *tree, base uint64, sync bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.writable(); err != nil {
		return err
	}
	if sync && !m.opts.WAL {
		return fault.New(fault.Internal, "cannot sync a commit: the engine has no write-ahead log")
	}
	if err := m.fail(OpCommit); err != nil {
		m.failed = err
		return err
	}
	if len(ops) > 0 {
		if merged != nil && base == m.version {
			m.current = merged
		} else {
			for _, o := range ops {
				applyOp(m.current, o)
			}
		}
		m.version++
		m.pending = append(m.pending, ops)
	}
	if !sync {
		return nil
	}
	if err := m.fail(OpSync); err != nil {
		m.failed = err
		return err
	}
	m.persist()
	return nil
}

// DiskUsage implements engine.Engine. It returns the exact size of the keys and values.
func (m *Engine) DiskUsage(lower, upper []byte) (uint64, error) {
	it, err := m.NewIter(lower, upper)
	if err != nil {
		return 0, err
	}
	var n uint64
	for ok := it.First(); ok; ok = it.Next() {
		v, _ := it.Value()
		n += uint64(len(it.Key()) + len(v))
	}
	return n, it.Close()
}

// Compact implements engine.Engine. It does nothing, because deletions free their memory
// immediately.
func (m *Engine) Compact(_, _ []byte) error { return nil }

// Yield implements engine.Engine. It does nothing, because there is no background work.
func (m *Engine) Yield() {}

// Close implements engine.Engine.
func (m *Engine) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closed = true
	return nil
}

// Crash closes the engine and returns a new one with the state that a power loss would leave. If
// the engine has a write-ahead log, some of its n unsynced commits may have reached the disk:
// survive(n) returns how many, counted from the oldest. If survive is nil, none of them survives.
// Staged files are lost. The new engine has the same options, and does not inherit a write failure.
func (m *Engine) Crash(survive func(n int) int) *Engine {
	c := m.CrashClone(survive)
	m.Close()
	return c
}

// CrashClone is like Crash, but leaves this engine open.
func (m *Engine) CrashClone(survive func(n int) int) *Engine {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := &Engine{opts: m.opts, current: m.durable.Clone(), staged: map[string]*stagedFile{}, damaged: m.damaged}
	if m.opts.WAL && survive != nil && len(m.pending) > 0 {
		for _, ops := range m.pending[:min(survive(len(m.pending)), len(m.pending))] {
			for _, o := range ops {
				applyOp(c.current, o)
			}
		}
	}
	c.durable = c.current.Clone()
	return c
}

// WithoutFailures removes the callback Options.Fail, and returns the engine.
func (m *Engine) WithoutFailures() *Engine {
	m.opts.Fail = nil
	return m
}

// NewVersionIter implements storage.VersionFilter. It omits no version.
func (e *Engine) NewVersionIter(lower, upper []byte, _, _ base.Timestamp) (storage.Iterator, error) {
	return e.NewIter(lower, upper)
}
