package mvcc

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// reader reads keys at a timestamp. It reuses its buffer across reads.
type reader struct {
	r            storage.Reader
	buf          []byte
	reserveBytes func(bytes int) error // accounts for the result's memory; see Range

	shared    []byte     // backing memory for the copies that clone makes
	deletedBy []SpanLock // the committed span locks that a range read must respect

	// redo is nonzero while a committed transaction is being replayed to recompute its result. It
	// holds that transaction's commit timestamp. The reader hides each of the transaction's writes
	// until the replay has reached that write. The field `redone` lists the spans of the writes
	// that the replay has reached.
	redo   base.Timestamp
	redone []base.Span
}

// hides reports whether the reader must ignore the version of a key at timestamp ts. That is
// possible only while a committed transaction is being replayed to recompute its result. The reader
// then ignores each of that transaction's writes until the replay has reached it.
func (r *reader) hides(key []byte, ts base.Timestamp) bool {
	return r.redo != 0 && ts == r.redo && !covered(key, r.redone)
}

// redid records that a replayed transaction has reached the operation that wrote the given span.
// From then on, the reader sees the versions that this operation created.
func (r *reader) redid(span base.Span) {
	if r.redo != 0 {
		r.redone = append(r.redone, span)
	}
}

// visit calls f for each key in the span, in key order, until f returns false. It passes the
// version that is visible at the timestamp `at`. That version is valid only until f returns.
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

// visitPoint implements visit for a single key.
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

// versions returns iterator bounds that select the versions of a key with timestamps up to `at`.
// The bounds are valid until the next read. All versions of the key share a prefix, whose length
// equals len(upper).
func (r *reader) versions(key []byte, at base.Timestamp) (lower, upper []byte) {
	r.buf = keys.AppendVersion(r.buf[:0], key, at)
	n := len(r.buf)
	r.buf = append(r.buf, r.buf[:keys.Split(r.buf)]...)
	r.buf[len(r.buf)-1]++
	return r.buf[:n:n], r.buf[n:]
}

// find returns the newest version of a key with a timestamp up to `at`. That version may be a
// tombstone. The result `suffix` is the timestamp part of the version's physical key, or nil if
// there is no such version. The result `value` is the encoded version.
//
// find tries the version cache first, and then a prefix seek, which can use a Bloom filter. If the
// returned iterator is not nil, the caller must close it after using `suffix` and `value`.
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
		first = seek[:prefix] // seek to the key's newest version first, to fill the version cache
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
				continue // the newest version is above the read timestamp; seek to an older one
			}
		}
		return k[prefix:], value, it, nil
	}
}

// visitVersion decodes a stored version and passes it to f, unless it is a tombstone.
func visitVersion(key, suffix, value []byte, f func(*KeyValue) bool) error {
	ts, err := keys.VersionTimestamp(suffix)
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
	}
	kv := KeyValue{Key: key}
	if live, err := decodeVersion(value, ts, &kv); err != nil || !live {
		return err
	}
	f(&kv)
	return nil
}

// CopyVersion decodes a stored version, given the timestamp suffix of its physical key, into memory
// of its own. The result shares `key`, and is nil for a tombstone.
func CopyVersion(key, suffix, value []byte) (copied *KeyValue, err error) {
	err = visitVersion(key, suffix, value, func(kv *KeyValue) bool {
		copied = new(*kv)
		copied.Value = bytes.Clone(kv.Value)
		return true
	})
	return copied, err
}

// visitSpan implements visit for a span with any number of keys.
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
			return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
		}
		hidden := false
		if ts == r.redo {
			_, key, _, err := keys.Decode(k)
			if err != nil {
				return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
			}
			hidden = r.hides(key, ts)
		}
		if ts > at || hidden {
			// Seek to the version of this key that the read can see. If there is none, the seek
			// lands on the next key.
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
				return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
			}
			if !f(&kv) {
				return nil
			}
		}
		ok = it.NextPrefix()
	}
	return it.Error()
}

// visitBack is like visit, but goes through the keys in descending order. It must not be used
// inside a transaction.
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
			continue // the key has no version at or below the timestamp
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		_, key, suffix, err := keys.Decode(it.Key())
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
		}
		more := true
		if err := visitVersion(key, suffix, value, func(kv *KeyValue) bool { more = f(kv); return more }); err != nil ||
			!more {
			return err
		}
	}
	return it.Error()
}

// closeIter closes the iterator. If that fails and *err is nil, it stores the error in *err.
func closeIter(it storage.Iterator, err *error) {
	if e := it.Close(); *err == nil {
		*err = e
	}
}

// get reads one key. If the parameter `value` is true, kv.Value is a copy of the stored value;
// otherwise it is nil. kv.Key shares memory with the argument `key`. The second result, `size`, is
// the length of the key plus its value, or 0 if the key does not exist.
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

// maxSharedBuffer is the maximum size in bytes of the buffers into which reader.clone copies keys
// and values.
const maxSharedBuffer = 32 << 10

// clone copies kv, so that the copy stays valid after the callback of visit returns. It copies
// kv.Value only if the parameter `value` is true.
//
// All copies for one read share a series of buffers. The first buffer is small, so that a small
// result wastes little memory. Each further buffer doubles in size, up to maxSharedBuffer.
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
