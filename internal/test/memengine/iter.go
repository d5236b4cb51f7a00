package memengine

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// iterator iterates over a tree that is no longer modified. It reads items in chunks of growing
// size, so that a seek is cheap and a scan does not search the tree again for every key.
type iterator struct {
	t            *tree
	lower, upper []byte
	prefix       []byte // set by SeekPrefixGE
	chunk        []item // buffered items, in the order of iteration
	pos          int    // the current item is chunk[pos], if that exists
	chunkSize    int    // size of the next chunk
	backward     bool   // chunk is in descending order
	skip         []byte // a key to exclude from the chunk, such as the last key of the previous chunk
	err          error
	owner        *batch // the batch that reuses the iterator after Close, or nil
}

const (
	firstChunk = 2
	maxChunk   = 64
)

func newIterator(t *tree, lower, upper []byte) *iterator {
	it := &iterator{}
	it.begin(t, lower, upper)
	return it
}

// begin reinitializes the iterator, and reuses its buffers.
func (it *iterator) begin(t *tree, lower, upper []byte) {
	*it = iterator{
		t:     t,
		lower: copyBound(it.lower, lower),
		upper: copyBound(it.upper, upper),
		chunk: it.chunk[:0],
		owner: it.owner,
	}
}

// copyBound copies bound into the buffer old. A nil bound stays nil.
func copyBound(old, bound []byte) []byte {
	if bound == nil || old == nil {
		return bytes.Clone(bound)
	}
	return append(old[:0], bound...)
}

func (it *iterator) collect(x item) bool {
	if it.backward {
		if it.lower != nil && bytes.Compare(x.key, it.lower) < 0 {
			return false
		}
		if it.upper != nil && bytes.Compare(x.key, it.upper) >= 0 {
			return true // only the first key visited can equal the exclusive upper bound
		}
	} else if it.upper != nil && bytes.Compare(x.key, it.upper) >= 0 {
		return false
	}
	if it.skip != nil && bytes.Equal(x.key, it.skip) {
		return true
	}
	it.chunk = append(it.chunk, x)
	return len(it.chunk) < it.chunkSize
}

func (it *iterator) reset() {
	it.chunk, it.pos = it.chunk[:0], 0
	it.chunkSize = min(max(it.chunkSize*2, firstChunk), maxChunk)
}

func (it *iterator) ascend(from, skip []byte) bool {
	it.reset()
	it.backward, it.skip = false, skip
	if it.lower != nil && bytes.Compare(from, it.lower) < 0 {
		from = it.lower
	}
	it.t.AscendGreaterOrEqual(item{key: from}, it.collect)
	return it.Valid()
}

// descend reads a chunk of items at or below from, in descending order. nil means from the end.
func (it *iterator) descend(from, skip []byte) bool {
	it.reset()
	it.backward, it.skip = true, skip
	if it.upper != nil && (from == nil || bytes.Compare(from, it.upper) > 0) {
		from = it.upper
	}
	if from == nil {
		it.t.Descend(it.collect)
	} else {
		it.t.DescendLessOrEqual(item{key: from}, it.collect)
	}
	return it.Valid()
}

func (it *iterator) First() bool { return it.SeekGE(nil) }

func (it *iterator) Last() bool {
	it.prefix, it.chunkSize = nil, 0
	return it.descend(nil, nil)
}

func (it *iterator) SeekGE(key []byte) bool {
	it.prefix, it.chunkSize = nil, 0
	return it.ascend(key, nil)
}

func (it *iterator) SeekLT(key []byte) bool {
	it.prefix, it.chunkSize = nil, 0
	if key == nil {
		key = []byte{}
	}
	return it.descend(key, key)
}

func (it *iterator) SeekPrefixGE(key []byte) bool {
	if bytes.Compare(key, it.lower) < 0 || it.upper != nil && bytes.Compare(key, it.upper) >= 0 {
		it.err = fault.New(fault.Internal, "SeekPrefixGE key %x is outside the iterator's bounds", key)
		it.chunk, it.pos = it.chunk[:0], 0
		return false
	}
	prefix := key[:keys.Split(key)]
	if it.SeekGE(key); it.Valid() {
		if k := it.Key(); bytes.Equal(k[:keys.Split(k)], prefix) {
			it.prefix = k[:len(prefix)]
			return true
		}
	}
	it.chunk, it.pos = it.chunk[:0], 0
	return false
}

func (it *iterator) Next() bool {
	if it.pos >= len(it.chunk) { // the iterator is exhausted
		if it.backward {
			return it.First()
		}
		return false
	}
	if it.backward {
		cur := it.chunk[it.pos].key
		return it.ascend(cur, cur)
	}
	if it.pos++; it.pos == len(it.chunk) && len(it.chunk) == it.chunkSize {
		last := it.chunk[it.pos-1].key
		it.ascend(last, last)
	}
	return it.Valid()
}

func (it *iterator) Prev() bool {
	if it.pos >= len(it.chunk) {
		if !it.backward {
			return it.Last()
		}
		return false
	}
	if !it.backward {
		cur := it.chunk[it.pos].key
		return it.descend(cur, cur)
	}
	if it.pos++; it.pos == len(it.chunk) && len(it.chunk) == it.chunkSize {
		last := it.chunk[it.pos-1].key
		it.descend(last, last)
	}
	return it.Valid()
}

func (it *iterator) NextPrefix() bool {
	if it.prefix != nil || !it.Valid() {
		it.chunk, it.pos = it.chunk[:0], 0
		return false
	}
	if it.upper != nil && keys.Split(it.upper) != len(it.upper) {
		it.err = fault.New(fault.Internal, "NextPrefix requires an upper bound without a suffix, but the bound is %x",
			it.upper)
		it.chunk, it.pos = it.chunk[:0], 0
		return false
	}
	cur := it.Key()
	cur = cur[:keys.Split(cur)]
	for it.Next() {
		if k := it.Key(); !bytes.Equal(k[:keys.Split(k)], cur) {
			return true
		}
	}
	return false
}

func (it *iterator) Valid() bool {
	if it.pos >= len(it.chunk) {
		return false
	}
	if it.prefix == nil {
		return true
	}
	k := it.chunk[it.pos].key
	return bytes.Equal(k[:keys.Split(k)], it.prefix)
}

func (it *iterator) Key() []byte            { return it.chunk[it.pos].key }
func (it *iterator) Value() ([]byte, error) { return it.chunk[it.pos].value, nil }
func (it *iterator) Error() error           { return it.err }

func (it *iterator) Close() error {
	if it.owner != nil && it.t != nil {
		it.owner.recycle(it)
		it.t = nil
	}
	return it.err
}
