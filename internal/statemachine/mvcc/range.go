package mvcc

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Range reads the keys of a span at the timestamp o.At. If o.At is 0, it reads their newest
// versions. The caller must first check o.At against the GC threshold and the clock. The caller
// owns the result. The result's Count field counts all keys in the span, regardless of the filters
// and the limit.
//
// Range copies only the values that it returns. An unsorted read holds at most o.Limit keys in
// memory. A sorted read holds every matching key. If it sorts by value, it holds the values too.
//
// The optional callback `reserve` reserves memory. Before the result grows, Range passes it the
// number of additional bytes. If the callback returns an error, Range stops. Any other error from
// Range is a storage failure or fault.Corrupt.
func Range(r storage.Reader, span base.Span, o RangeOptions, reserve func(bytes int) error) (RangeResult, error) {
	return SpanLocks{}.Range(r, span, o, reserve)
}

func (r *reader) query(span base.Span, o *RangeOptions) (RangeResult, error) {
	switch {
	case o.History:
		return r.history(span.Start, o)
	case o.Writer != (base.RequestID{}):
		return oneVersion(r.writtenBy(span, o.Writer))
	case o.Changed:
		return oneVersion(r.changed(span, max(o.MinMod, 1)-1, cmp.Or(o.At, base.MaxTimestamp)))
	case o.CountOnly && o.NoCount && o.Limit > 0:
		if chunk, err := Chunk(r.r, span, int(o.Limit), math.MaxInt); err != nil || !chunk.Contains(span) {
			return RangeResult{More: true}, err
		}
	}
	return r.rangeRead(span, o)
}

// oneVersion builds a RangeResult that holds a single version of a key. If the key is nil, the
// search found no version, and the result is empty.
func oneVersion(key []byte, at base.Timestamp, err error) (RangeResult, error) {
	if key == nil || err != nil {
		return RangeResult{}, err
	}
	return RangeResult{KVs: []KeyValue{{Key: key, ModRevision: at}}, Count: 1}, nil
}

// keyOverhead is the approximate memory overhead of each entry in a read result, in bytes. It
// excludes the key and the value.
const keyOverhead = 96

func (r *reader) rangeRead(span base.Span, o *RangeOptions) (RangeResult, error) {
	at := o.At
	if at == 0 {
		at = base.MaxTimestamp
	}
	sorted := o.sorted()
	byValue := sorted && o.Sort == SortValue
	// A sorted read with a limit may discard most of the keys. In that case, fetch the values only
	// after the limit has been applied.
	later := sorted && o.Limit > 0 && !o.KeysOnly && !byValue
	values := byValue || !o.KeysOnly && !later
	var res RangeResult
	var full error
	bytes := int64(0)
	add := func(kv *KeyValue) bool {
		if r.deleted(kv) {
			return true
		}
		if o.Bytes > 0 && bytes >= o.Bytes {
			res.More = true
			return false
		}
		res.Count++
		switch {
		case o.CountOnly || !o.admits(kv):
		case !sorted && o.Limit > 0 && int64(len(res.KVs)) >= o.Limit:
			res.More = true
			return !o.NoCount
		default:
			size := keyOverhead + len(kv.Key)
			if values {
				size += len(kv.Value)
			}
			if full = r.reserve(size); full != nil {
				return false
			}
			bytes += int64(size)
			if res.KVs == nil && o.Bytes > 0 {
				// Assume that all entries have this size.
				res.KVs = make([]KeyValue, 0, min(o.Bytes/int64(size)+1, cmp.Or(o.Limit, math.MaxInt64)))
			}
			res.KVs = append(res.KVs, r.clone(kv, values))
		}
		return true
	}
	var err error
	if o.Reverse {
		err = r.visitBack(span, at, add)
	} else {
		err = r.visit(span, at, add)
	}
	if err == nil {
		err = full
	}
	if err != nil {
		return RangeResult{}, err
	}
	if sorted {
		o.sort(res.KVs)
		if o.Limit > 0 && int64(len(res.KVs)) > o.Limit {
			res.KVs, res.More = slices.Clone(res.KVs[:o.Limit]), true
		}
	}
	for i := 0; later && i < len(res.KVs); i++ {
		if err := r.fetch(&res.KVs[i], at); err != nil {
			return RangeResult{}, err
		}
	}
	if o.KeysOnly && values {
		for i := range res.KVs {
			res.KVs[i].Value = nil
		}
	}
	return res, nil
}

// reserve reserves the given number of additional bytes for the read's result.
func (r *reader) reserve(bytes int) error {
	if r.reserveBytes == nil {
		return nil
	}
	return r.reserveBytes(bytes)
}

// fetch loads the value of a key that was read without its value.
func (r *reader) fetch(kv *KeyValue, at base.Timestamp) error {
	var full error
	err := r.visitPoint(kv.Key, at, func(k *KeyValue) bool {
		if full = r.reserve(len(k.Value)); full == nil {
			kv.Value = append([]byte{}, k.Value...)
		}
		return true
	})
	if err != nil {
		return err
	}
	return full
}

// sorted reports whether the order of the result differs from key order.
func (o *RangeOptions) sorted() bool {
	return !o.CountOnly && (o.Order == SortDescend || o.Order == SortAscend && o.Sort != SortKey)
}

// admits reports whether a key passes the revision filters.
func (o *RangeOptions) admits(kv *KeyValue) bool {
	return (o.MinMod == 0 || kv.ModRevision >= o.MinMod) &&
		(o.MaxMod == 0 || kv.ModRevision <= o.MaxMod) &&
		(o.MinCreate == 0 || kv.CreateRevision >= o.MinCreate) &&
		(o.MaxCreate == 0 || kv.CreateRevision <= o.MaxCreate)
}

// sort sorts kvs by the field that o.Sort selects. Entries that compare equal stay in key order.
func (o *RangeOptions) sort(kvs []KeyValue) {
	slices.SortStableFunc(kvs, func(a, b KeyValue) int {
		c := 0
		switch o.Sort {
		case SortKey:
			c = bytes.Compare(a.Key, b.Key)
		case SortVersion:
			c = cmp.Compare(a.Version, b.Version)
		case SortCreate:
			c = cmp.Compare(a.CreateRevision, b.CreateRevision)
		case SortMod:
			c = cmp.Compare(a.ModRevision, b.ModRevision)
		case SortValue:
			c = bytes.Compare(a.Value, b.Value)
		}
		if o.Order == SortDescend {
			return -c
		}
		return c
	})
}
