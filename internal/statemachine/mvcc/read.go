package mvcc

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// reader reads keys at a timestamp. Its buffer is reused from read to read.
type reader struct {
	r            storage.Reader
	buf          []byte
	reserveBytes func(bytes int) error // see Range

	shared []byte // see keep

	// While a transaction that was committed before is evaluated again, redo is its commit
	// timestamp, and its versions are hidden but for those of the spans that it has redone.
	redo   base.Timestamp
	redone []base.Span
}

// hides says whether the version of a logical key at ts is still to be redone.
func (r *reader) hides(key []byte, ts base.Timestamp) bool {
	return r.redo != 0 && ts == r.redo && !covered(key, r.redone)
}

// redid shows the versions in a span that was hidden until the transaction had written it again.
func (r *reader) redid(span base.Span) {
	if r.redo != 0 {
		r.redone = append(r.redone, span)
	}
}

// visit calls f, in key order, with the version of each key in span that a read at a
// timestamp sees, until f returns false. The version is valid until f returns.
func (r *reader) visit(span base.Span, at base.Timestamp, f func(*KeyValue) bool) error {
	switch {
	case span.IsPoint():
		return r.visitPoint(span.Start, at, f)
	case empty(span):
		return nil
	}
	return r.visitSpan(span, at, f)
}

func empty(s base.Span) bool { return len(s.End) != 0 && bytes.Compare(s.Start, s.End) >= 0 }

// visitPoint is visit of one key.
func (r *reader) visitPoint(key []byte, at base.Timestamp, f func(*KeyValue) bool) error {
	if r.hides(key, at) {
		at--
	}
	suffix, value, it, err := r.find(key, at)
	if err == nil && suffix != nil {
		err = visitVersion(key, suffix, value, f)
	}
	if it != nil {
		closeIter(it, &err)
	}
	return err
}

// versions returns the bounds of a key's versions at or below a timestamp, until the next read.
// upper is as long as the prefix of all versions.
func (r *reader) versions(key []byte, at base.Timestamp) (lower, upper []byte) {
	r.buf = keys.AppendVersion(r.buf[:0], key, at)
	n := len(r.buf)
	r.buf = append(r.buf, r.buf[:keys.Split(r.buf)]...)
	r.buf[len(r.buf)-1]++
	return r.buf[:n:n], r.buf[n:]
}

// find returns the suffix and the value on disk of the newest version of a key at or below a
// timestamp, be it a tombstone; no suffix if there is none. The newest version of all is often
// known; else it takes a single seek that a filter can answer. The caller closes the iterator, if
// there is one, when it no longer needs suffix and value.
func (r *reader) find(key []byte, at base.Timestamp) (suffix, value []byte, it storage.Iterator, err error) {
	seek, upper := r.versions(key, at)
	n, prefix := len(seek), len(upper)
	heads, _ := r.r.(storage.VersionCache)
	var ticket storage.HeadTicket
	if heads != nil {
		suffix, value, t, ok := heads.Head(seek[:prefix])
		if ok && bytes.Compare(suffix, seek[prefix:]) >= 0 {
			return suffix, value, nil, nil
		}
		ticket = t
	}
	first := seek
	if ticket != (storage.HeadTicket{}) {
		first = seek[:prefix] // the newest, to be learned
	}
	it, err = r.r.NewIter(first, upper)
	if err != nil {
		return nil, nil, nil, err
	}
	for {
		if !it.SeekPrefixGE(first) {
			return nil, nil, it, it.Error()
		}
		k := it.Key()
		if !bytes.HasPrefix(k, seek[:prefix]) {
			return nil, nil, it, nil
		}
		value, err := it.Value()
		if err != nil {
			return nil, nil, it, err
		}
		if len(first) < n {
			heads.Learn(ticket, seek[:prefix], k[prefix:], value)
			if first = seek; bytes.Compare(k, seek) < 0 {
				continue // newer than the version at the timestamp
			}
		}
		return k[prefix:], value, it, nil
	}
}

// visitVersion gives f a stored version of a key, unless it is a tombstone.
func visitVersion(key, suffix, value []byte, f func(*KeyValue) bool) error {
	ts, err := keys.VersionTimestamp(suffix)
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
	}
	kv := KeyValue{Key: key}
	if live, err := decodeVersion(value, ts, &kv); err != nil || !live {
		return err
	}
	f(&kv)
	return nil
}

// visitSpan is visit of a span with any number of keys.
func (r *reader) visitSpan(span base.Span, at base.Timestamp, f func(*KeyValue) bool) (err error) {
	it, err := r.r.NewIter(keys.FamilySpan(keys.FamilyVersion, span))
	if err != nil {
		return err
	}
	defer closeIter(it, &err)
	var kv KeyValue
	for ok := it.First(); ok; {
		k := it.Key()
		prefix := keys.Split(k)
		ts, err := keys.VersionTimestamp(k[prefix:])
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
		}
		hidden := false
		if ts == r.redo {
			_, key, _, err := keys.Decode(k)
			if err != nil {
				return fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
			}
			hidden = r.hides(key, ts)
		}
		if ts > at || hidden {
			// Lands on the version that the read sees, or on the next key.
			r.buf = keys.AppendVersionSuffix(append(r.buf[:0], k[:prefix]...), min(at, ts-1))
			ok = it.SeekGE(r.buf)
			continue
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		live, err := decodeVersion(value, ts, &kv)
		if err != nil {
			return err
		}
		if live {
			if _, kv.Key, _, err = keys.Decode(k); err != nil {
				return fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
			}
			if !f(&kv) {
				return nil
			}
		}
		ok = it.NextPrefix()
	}
	return it.Error()
}

// visitBack is visit from the last key to the first. It is for reads outside transactions.
func (r *reader) visitBack(span base.Span, at base.Timestamp, f func(*KeyValue) bool) (err error) {
	it, err := r.r.NewIter(keys.FamilySpan(keys.FamilyVersion, span))
	if err != nil {
		return err
	}
	defer closeIter(it, &err)
	var prefix []byte
	for ok := it.Last(); ok; ok = it.SeekLT(prefix) {
		k := it.Key()
		prefix = append(prefix[:0], k[:keys.Split(k)]...)
		r.buf = keys.AppendVersionSuffix(append(r.buf[:0], prefix...), at)
		if !it.SeekGE(r.buf) || !bytes.HasPrefix(it.Key(), prefix) {
			continue // no version is that old
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		_, key, suffix, err := keys.Decode(it.Key())
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
		}
		more := true
		if err := visitVersion(key, suffix, value, func(kv *KeyValue) bool { more = f(kv); return more }); err != nil ||
			!more {
			return err
		}
	}
	return it.Error()
}

// closeIter closes it and reports a failure to close, unless there was one before.
func closeIter(it storage.Iterator, err *error) {
	if e := it.Close(); *err == nil {
		*err = e
	}
}

// get reads one key; the value is copied only on demand, and nil otherwise. The
// result's key is the caller's. size is that of key and value, and 0 if there is no such key.
func (r *reader) get(key []byte, at base.Timestamp, value bool) (kv KeyValue, size int, err error) {
	err = r.visitPoint(key, at, func(k *KeyValue) bool {
		kv, size = *k, k.size()
		if value {
			kv.Value = bytes.Clone(k.Value)
		} else {
			kv.Value = nil
		}
		return true
	})
	return kv, size, err
}

// maxSharedBuffer is the size of the largest piece of memory that keys and values of an answer share.
const maxSharedBuffer = 32 << 10

// clone copies a version that a visit lent. It leaves the value out unless value is set. The copies
// of an answer share memory. A small answer takes little more than its bytes.
func (r *reader) clone(kv *KeyValue, value bool) KeyValue {
	c, n := *kv, len(kv.Key)
	size := n
	if value {
		size += len(kv.Value)
	}
	if size > cap(r.shared)-len(r.shared) {
		r.shared = make([]byte, 0, max(size, min(2*cap(r.shared), maxSharedBuffer)))
	}
	buf := r.shared[len(r.shared):][:size:size]
	r.shared = r.shared[:len(r.shared)+size]
	copy(buf, kv.Key)
	c.Key, c.Value = buf[:n:n], nil
	if value {
		c.Value = buf[n:]
		copy(c.Value, kv.Value)
	}
	return c
}
