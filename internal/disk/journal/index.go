package journal

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sort"

	"github.com/google/btree"
)

// location identifies where a value is stored: its segment, and its offset and length in bytes.
type location struct{ segment, offset, length uint32 }

// run stores the value locations of a series of consecutive keys, such as the keys of log entries.
// Consecutive keys are equal except for their last 8 bytes, which form a big-endian counter that
// increases by 1. A run stores only its first key, so each further key costs just one location.
//
// Clones of an index share runs. Appending to the slice `locations` is safe, but modifying its
// existing elements is not.
type run struct {
	key       []byte // the first key of the run
	locations []location
}

// maxRunLength limits the number of keys in a run. Overwriting a key copies its whole run, so long
// runs would be expensive.
const maxRunLength = 256

// index maps keys to the locations of their values. It is a copy-on-write B-tree, so cloning it is
// cheap. Each item of the tree is a run of consecutive keys.
type index struct{ *btree.BTreeG[run] }

func newIndex() index {
	return index{btree.NewG(16, func(a, b run) bool { return bytes.Compare(a.key, b.key) < 0 })}
}

// keyDistance returns how many steps the second key lies after the first. It reads the last 8 bytes
// of each key as a big-endian counter. The caller must pass the keys in ascending order. The second
// result is false if the keys differ in length, or differ before the counter.
func keyDistance(from, to []byte) (n uint64, ok bool) {
	if bytes.Equal(from, to) {
		return 0, true
	}
	prefix := len(from) - 8
	if prefix < 0 || len(to) != len(from) || !bytes.Equal(from[:prefix], to[:prefix]) {
		return 0, false
	}
	return binary.BigEndian.Uint64(to[prefix:]) - binary.BigEndian.Uint64(from[prefix:]), true
}

// appendKey appends the i-th key of the run to b.
func (r *run) appendKey(b []byte, i int) []byte {
	b = append(b, r.key...)
	if i > 0 {
		n := b[len(b)-8:]
		binary.BigEndian.PutUint64(n, binary.BigEndian.Uint64(n)+uint64(i))
	}
	return b
}

// lowerBound returns the position of the first key in the run that is greater than or equal to key.
func (r *run) lowerBound(key []byte) int {
	var b []byte
	return sort.Search(len(r.locations), func(i int) bool {
		b = r.appendKey(b[:0], i)
		return bytes.Compare(b, key) >= 0
	})
}

// findRun returns the run that contains key, and the key's index in that run. It also finds a run
// that the key would extend by one. In that case, the index is the run's length.
func (x index) findRun(key []byte) (r run, i int, ok bool) {
	x.DescendLessOrEqual(run{key: key}, func(it run) bool {
		if n, related := keyDistance(it.key, key); related && n <= uint64(len(it.locations)) {
			r, i, ok = it, int(n), true
		}
		return false
	})
	return r, i, ok
}

func (x index) get(key []byte) (location, bool) {
	if r, i, ok := x.findRun(key); ok && i < len(r.locations) {
		return r.locations[i], true
	}
	return location{}, false
}

// set stores the location of key, and returns its previous location, if any.
func (x index) set(key []byte, p location) (old location, had bool) {
	r, i, ok := x.findRun(key)
	switch {
	case ok && i < len(r.locations):
		old, had = r.locations[i], true
		r.locations = slices.Clone(r.locations)
		r.locations[i] = p
	case ok && i < maxRunLength:
		r.locations = append(r.locations, p)
	default:
		r = run{bytes.Clone(key), []location{p}}
	}
	x.ReplaceOrInsert(r)
	return old, had
}

// remove removes the keys in [lower, upper). It passes each removed key's location to the callback
// `forget`.
func (x index) remove(lower, upper []byte, forget func(location)) {
	var hit []run
	x.DescendLessOrEqual(run{key: lower}, func(r run) bool {
		hit = append(hit, r)
		return false
	})
	x.AscendRange(run{key: lower}, run{key: upper}, func(r run) bool {
		if len(hit) == 0 || !bytes.Equal(r.key, hit[0].key) {
			hit = append(hit, r)
		}
		return true
	})
	for _, r := range hit {
		from, to := r.lowerBound(lower), r.lowerBound(upper)
		if from >= to {
			continue
		}
		for _, p := range r.locations[from:to] {
			forget(p)
		}
		if from > 0 {
			x.ReplaceOrInsert(run{r.key, r.locations[:from:from]})
		} else {
			x.Delete(r)
		}
		if to < len(r.locations) {
			x.ReplaceOrInsert(run{r.appendKey(nil, to), r.locations[to:]})
		}
	}
}

// each calls visit for the keys in [lower, upper), in order, until visit returns false. A nil bound
// means unbounded. The key is valid only during the call.
func (x index) each(lower, upper []byte, visit func(key []byte, p location) bool) {
	first := lower
	x.DescendLessOrEqual(run{key: lower}, func(r run) bool {
		first = r.key
		return false
	})
	var key []byte
	x.AscendGreaterOrEqual(run{key: first}, func(r run) bool {
		for i := r.lowerBound(lower); i < len(r.locations); i++ {
			key = r.appendKey(key[:0], i)
			if upper != nil && bytes.Compare(key, upper) >= 0 || !visit(key, r.locations[i]) {
				return false
			}
		}
		return true
	})
}
