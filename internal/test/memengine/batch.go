package memengine

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// batch is a list of writes. An indexed batch also maintains merged, a copy-on-write clone of the
// engine's tree at version base, with the batch's writes applied. Reads from the batch thus cost no
// more than reads from the engine, and Commit can simply swap the trees if the engine has not
// changed. If it has, the next read rebuilds merged.
type batch struct {
	m         *Engine
	indexed   bool
	done      bool
	ops       []op
	merged    *tree
	base      uint64
	mergedOps int       // number of ops that have been applied to merged
	openIters int       // number of open iterators over merged, which must not change while they read it
	idle      *iterator // a closed iterator that the next NewIter reuses
}

// NewBatch implements engine.Engine.
func (m *Engine) NewBatch(indexed bool) engine.Batch { return &batch{m: m, indexed: indexed} }

func (b *batch) add(o op) error {
	if b.done {
		return engine.ErrBatchDone
	}
	b.ops = append(b.ops, o)
	return nil
}

func (b *batch) Set(key, value []byte) error {
	buf := make([]byte, len(key)+len(value))
	n := copy(buf, key)
	copy(buf[n:], value)
	return b.add(op{key: buf[:n:n], value: buf[n:]})
}

func (b *batch) Delete(key []byte) error {
	return b.add(op{key: bytes.Clone(key)})
}

func (b *batch) DeleteRange(lower, upper []byte) error {
	if bytes.Compare(lower, upper) >= 0 {
		return nil
	}
	return b.add(op{key: bytes.Clone(lower), upper: bytes.Clone(upper)})
}

// view applies any outstanding writes to merged, and returns it.
func (b *batch) view() (*tree, error) {
	if b.done {
		return nil, engine.ErrBatchDone
	}
	if !b.indexed {
		return nil, fault.New(fault.Internal, "cannot read from a batch that is not indexed")
	}
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	if b.m.closed {
		return nil, errClosed
	}
	switch {
	case b.merged == nil || b.base != b.m.version:
		b.merged, b.base, b.mergedOps, b.openIters = b.m.current.Clone(), b.m.version, 0, 0
	case b.mergedOps < len(b.ops):
		b.detach()
	}
	for ; b.mergedOps < len(b.ops); b.mergedOps++ {
		applyOp(b.merged, b.ops[b.mergedOps])
	}
	return b.merged, nil
}

// detach replaces merged with a clone if iterators are still reading it, so that they do not see
// later writes.
func (b *batch) detach() {
	if b.openIters > 0 {
		b.merged, b.openIters = b.merged.Clone(), 0
	}
}

func (b *batch) Get(key []byte) ([]byte, bool, error) {
	t, err := b.view()
	if err != nil {
		return nil, false, err
	}
	v, ok := getFrom(t, key)
	return v, ok, nil
}

func (b *batch) NewIter(lower, upper []byte) (storage.Iterator, error) {
	t, err := b.view()
	if err != nil {
		return nil, err
	}
	it := b.idle
	if b.idle = nil; it == nil {
		it = &iterator{owner: b}
	}
	it.begin(t, lower, upper)
	b.openIters++
	return it, nil
}

// recycle keeps a closed iterator for reuse.
func (b *batch) recycle(it *iterator) {
	if it.t == b.merged {
		b.openIters--
	}
	b.idle = it
}

func (b *batch) Empty() bool { return len(b.ops) == 0 }

func (b *batch) Commit(sync bool) error {
	if b.done {
		return engine.ErrBatchDone
	}
	b.done = true
	b.detach()
	merged := b.merged
	if b.mergedOps != len(b.ops) {
		merged = nil
	}
	return b.m.commit(b.ops, merged, b.base, sync)
}

func (b *batch) Close() error {
	b.done = true
	return nil
}
