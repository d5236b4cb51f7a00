package memengine

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// memIter iterates over a tree that nobody writes to. It reads items in chunks of growing size.
// So a seek is cheap, and a scan does not search the tree again for every key.
type memIter struct {
	t            *tree
	lower, upper []byte
	prefix       []byte // set by SeekPrefixGE
	chunk        []item // in the order of the iteration
	pos          int    // the current item is chunk[pos], if that exists
	want         int    // size of the next chunk
	backward     bool   // chunk is in descending order
	skip         []byte // key from which the next chunk continues, without that key
	err          error
	of           *memBatch // gets the iterator back; nil: nobody does
}

const (
	firstChunk = 2
	maxChunk   = 64
)

func newMemIter(t *tree, lower, upper []byte) *memIter {
	it := &memIter{}
	it.begin(t, lower, upper)
	return it
}

// begin makes an iterator start anew, in the memory that it has.
func (it *memIter) begin(t *tree, lower, upper []byte) {
	*it = memIter{t: t, lower: own(it.lower, lower), upper: own(it.upper, upper), chunk: it.chunk[:0], of: it.of}
}

// own copies a bound into the memory of an earlier one. What is nil stays so.
func own(old, bound []byte) []byte {
	if bound == nil || old == nil {
		return bytes.Clone(bound)
	}
	return append(old[:0], bound...)
}

func (it *memIter) collect(x item) bool {
	if it.backward {
		if it.lower != nil && bytes.Compare(x.key, it.lower) < 0 {
			return false
		}
		if it.upper != nil && bytes.Compare(x.key, it.upper) >= 0 {
			return true // only the first key can be the excluded bound
		}
	} else if it.upper != nil && bytes.Compare(x.key, it.upper) >= 0 {
		return false
	}
	if it.skip != nil && bytes.Equal(x.key, it.skip) {
		return true
	}
	it.chunk = append(it.chunk, x)
	return len(it.chunk) < it.want
}

func (it *memIter) reset() {
	it.chunk, it.pos = it.chunk[:0], 0
	it.want = min(max(it.want*2, firstChunk), maxChunk)
}

func (it *memIter) ascend(from, skip []byte) bool {
	it.reset()
	it.backward, it.skip = false, skip
	if it.lower != nil && bytes.Compare(from, it.lower) < 0 {
		from = it.lower
	}
	it.t.AscendGreaterOrEqual(item{key: from}, it.collect)
	return it.Valid()
}

// descend reads a chunk of items at or below from, in descending order. nil means from the end.
func (it *memIter) descend(from, skip []byte) bool {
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

func (it *memIter) First() bool { return it.SeekGE(nil) }

func (it *memIter) Last() bool {
	it.prefix, it.want = nil, 0
	return it.descend(nil, nil)
}

func (it *memIter) SeekGE(key []byte) bool {
	it.prefix, it.want = nil, 0
	return it.ascend(key, nil)
}

func (it *memIter) SeekLT(key []byte) bool {
	it.prefix, it.want = nil, 0
	if key == nil {
		key = []byte{}
	}
	return it.descend(key, key)
}

func (it *memIter) SeekPrefixGE(key []byte) bool {
	if bytes.Compare(key, it.lower) < 0 || it.upper != nil && bytes.Compare(key, it.upper) >= 0 {
		it.err = fault.New(fault.Internal, "prefix seek to %x, outside of the iterator's bounds", key)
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

func (it *memIter) Next() bool {
	if it.pos >= len(it.chunk) { // the chunk is used up
		if it.backward {
			return it.First()
		}
		return false
	}
	if it.backward {
		cur := it.chunk[it.pos].key
		return it.ascend(cur, cur)
	}
	if it.pos++; it.pos == len(it.chunk) && len(it.chunk) == it.want {
		last := it.chunk[it.pos-1].key
		it.ascend(last, last)
	}
	return it.Valid()
}

func (it *memIter) Prev() bool {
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
	if it.pos++; it.pos == len(it.chunk) && len(it.chunk) == it.want {
		last := it.chunk[it.pos-1].key
		it.descend(last, last)
	}
	return it.Valid()
}

func (it *memIter) NextPrefix() bool {
	if it.prefix != nil || !it.Valid() {
		it.chunk, it.pos = it.chunk[:0], 0
		return false
	}
	if it.upper != nil && keys.Split(it.upper) != len(it.upper) {
		it.err = fault.New(fault.Internal, "NextPrefix with an upper bound that has a suffix: %x", it.upper)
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

func (it *memIter) Valid() bool {
	if it.pos >= len(it.chunk) {
		return false
	}
	if it.prefix == nil {
		return true
	}
	k := it.chunk[it.pos].key
	return bytes.Equal(k[:keys.Split(k)], it.prefix)
}

func (it *memIter) Key() []byte            { return it.chunk[it.pos].key }
func (it *memIter) Value() ([]byte, error) { return it.chunk[it.pos].value, nil }
func (it *memIter) Error() error           { return it.err }

func (it *memIter) Close() error {
	if it.of != nil && it.t != nil {
		it.of.closed(it)
		it.t = nil
	}
	return it.err
}
