package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// maxPrefetchedBytes limits the values that one command reads ahead.
const maxPrefetchedBytes = 4 << 20

// prefetchedView is a view that has read some keys ahead, and otherwise behaves like the view that
// it wraps. A point lookup searches every level of the engine from the top, whereas an iterator
// that visits the keys in order continues from the previous one.
type prefetchedView struct {
	storage.View
	values    map[string]prefetchedValue
	bytesLeft int
}

type prefetchedValue struct {
	value  []byte
	exists bool
}

func newPrefetchedView(v storage.View, expectedKeys int) *prefetchedView {
	return &prefetchedView{
		View: v, values: make(map[string]prefetchedValue, expectedKeys), bytesLeft: maxPrefetchedBytes,
	}
}

// prefetch reads keys of one family and partition, as far as its memory allows. It sorts the list.
func (v *prefetchedView) prefetch(list [][]byte) (err error) {
	if len(list) == 0 {
		return nil
	}
	slices.SortFunc(list, bytes.Compare)
	it, err := v.NewIter(list[0], append(bytes.Clone(list[len(list)-1]), 0))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for _, key := range list {
		if v.bytesLeft <= 0 {
			return nil
		}
		exists := it.SeekPrefixGE(key) && bytes.Equal(it.Key(), key)
		if err := it.Error(); err != nil {
			return err
		}
		var value []byte
		if exists {
			value, err = it.Value()
			if err != nil {
				return err
			}
		}
		v.bytesLeft -= len(value)
		v.values[string(key)] = prefetchedValue{bytes.Clone(value), exists}
	}
	return nil
}

// Get implements storage.View. It returns a prefetched value only once, because the caller owns it.
func (v *prefetchedView) Get(key []byte) ([]byte, bool, error) {
	known, ok := v.values[string(key)]
	if !ok {
		return v.View.Get(key)
	}
	delete(v.values, string(key))
	return known.value, known.exists, nil
}

// Set implements storage.View.
func (v *prefetchedView) Set(key, value []byte) error {
	delete(v.values, string(key))
	return v.View.Set(key, value)
}

// Delete implements storage.View.
func (v *prefetchedView) Delete(key []byte) error {
	delete(v.values, string(key))
	return v.View.Delete(key)
}

// DeleteRange implements storage.View.
func (v *prefetchedView) DeleteRange(lower, upper []byte) error {
	clear(v.values)
	return v.View.DeleteRange(lower, upper)
}
