package memengine

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// memBatch is a list of writes. An indexed batch also has merged, a tree with the state of
// version base and the writes so far. So reading costs no more than from the engine, and Commit
// can simply swap the trees if nothing else has changed. If the engine has changed, the next
// read builds merged again.
type memBatch struct {
	m       *Engine
	indexed bool
	done    bool
	ops     []op
	merged  *tree
	base    uint64
	merging int      // number of ops that are in merged
	open    int      // iterators over merged, which must not change under them
	idle    *memIter // one that was closed, for the next
}

// NewBatch implements Engine.
func (m *Engine) NewBatch(indexed bool) engine.Batch { return &memBatch{m: m, indexed: indexed} }

func (b *memBatch) add(o op) error {
	if b.done {
		return engine.ErrBatchDone
	}
	b.ops = append(b.ops, o)
	return nil
}

func (b *memBatch) Set(key, value []byte) error {
	buf := make([]byte, len(key)+len(value))
	n := copy(buf, key)
	copy(buf[n:], value)
	return b.add(op{key: buf[:n:n], value: buf[n:]})
}

func (b *memBatch) Delete(key []byte) error {
	return b.add(op{key: bytes.Clone(key)})
}

func (b *memBatch) DeleteRange(lower, upper []byte) error {
	if bytes.Compare(lower, upper) >= 0 {
		return nil
	}
	return b.add(op{key: bytes.Clone(lower), upper: bytes.Clone(upper)})
}

// view returns merged, brought up to date.
func (b *memBatch) view() (*tree, error) {
	if b.done {
		return nil, engine.ErrBatchDone
	}
	if !b.indexed {
		return nil, fault.New(fault.Internal, "read through a batch that is not indexed")
	}
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	if b.m.closed {
		return nil, errMemClosed
	}
	switch {
	case b.merged == nil || b.base != b.m.version:
		b.merged, b.base, b.merging, b.open = b.m.current.Clone(), b.m.version, 0, 0
	case b.merging < len(b.ops):
		b.leave()
	}
	for ; b.merging < len(b.ops); b.merging++ {
		applyOp(b.merged, b.ops[b.merging])
	}
	return b.merged, nil
}

// leave leaves merged to the iterators that read it, if there are any, and goes on with a copy.
func (b *memBatch) leave() {
	if b.open > 0 {
		b.merged, b.open = b.merged.Clone(), 0
	}
}

func (b *memBatch) Get(key []byte) ([]byte, bool, error) {
	t, err := b.view()
	if err != nil {
		return nil, false, err
	}
	v, ok := getFrom(t, key)
	return v, ok, nil
}

func (b *memBatch) NewIter(lower, upper []byte) (storage.Iterator, error) {
	t, err := b.view()
	if err != nil {
		return nil, err
	}
	it := b.idle
	if b.idle = nil; it == nil {
		it = &memIter{of: b}
	}
	it.begin(t, lower, upper)
	b.open++
	return it, nil
}

// closed takes back an iterator.
func (b *memBatch) closed(it *memIter) {
	if it.t == b.merged {
		b.open--
	}
	b.idle = it
}

func (b *memBatch) Empty() bool { return len(b.ops) == 0 }

func (b *memBatch) Commit(sync bool) error {
	if b.done {
		return engine.ErrBatchDone
	}
	b.done = true
	b.leave()
	merged := b.merged
	if b.merging != len(b.ops) {
		merged = nil
	}
	return b.m.commit(b.ops, merged, b.base, sync)
}

func (b *memBatch) Close() error {
	b.done = true
	return nil
}
