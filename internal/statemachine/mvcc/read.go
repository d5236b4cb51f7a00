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

	shared []byte // backing memory for the copies that clone makes

	// redo is the commit timestamp of a transaction that is being replayed to recompute its result,
	// or 0 if there is no replay. The reader ignores each version that the transaction wrote until
	// the replay reaches the operation that wrote it. The field redone lists the spans of the
	// writes replayed so far.
	redo   base.Timestamp
	redone []base.Span
}

// hides reports whether the reader must ignore a key's version at timestamp ts. This happens only
// while a committed transaction is replayed to recompute its result. A version is ignored if that
// transaction wrote it in an operation that the replay has not reached yet.
func (r *reader) hides(key []byte, ts base.Timestamp) bool {
	return r.redo != 0 && ts == r.redo && !covered(key, r.redone)
}

// redid records that the replay of a transaction has reached its write to span. Later reads then
// see the versions that this write created.
func (r *reader) redid(span base.Span) {
	if r.redo != 0 {
		r.redone = append(r.redone, span)
	}
}

// visit calls f, in key order, with the version of each key in span that is visible at the
// timestamp, until f returns false. The version is valid only until f returns.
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

// versions returns the iterator bounds for the versions of a key at or below a timestamp. The
// bounds are valid until the next read. len(upper) is the length of the prefix that all versions of
// the key share.
func (r *reader) versions(key []byte, at base.Timestamp) (lower, upper []byte) {
	r.buf = keys.AppendVersion(r.buf[:0], key, at)
	n := len(r.buf)
	r.buf = append(r.buf, r.buf[:keys.Split(r.buf)]...)
	r.buf[len(r.buf)-1]++
	return r.buf[:n:n], r.buf[n:]
}

// find returns the newest version of a key at or below a timestamp, which may be a tombstone. The
// result suffix is the timestamp part of the version's physical key, or nil if there is no such
// version. value is the encoded version.
//
// find tries the version cache first, and then a prefix seek, which can use a Bloom filter. If the
// returned iterator is not nil, the caller must close it after using suffix and value.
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
			// The seek lands on the version that is visible to the read, or on the next key.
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

// visitBack is like visit, but in descending key order. It is only for reads outside transactions.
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

// closeIter closes the iterator and stores any error in *err, unless that is already set.
func closeIter(it storage.Iterator, err *error) {
	if e := it.Close(); *err == nil {
		*err = e
	}
}

// get reads one key. If the parameter `value` is true, kv.Value is a copy of the stored value;
// otherwise it is nil. kv.Key aliases the key argument. The result `size` is the combined length of
// the key and its value, or 0 if the key does not exist.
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

// maxSharedBuffer is the maximum size, in bytes, of a buffer that several keys and values of a
// result share.
const maxSharedBuffer = 32 << 10

// clone copies a version, so that it stays valid after the visit callback returns. kv.Value is
// copied only if the parameter `value` is true. The copies for one read result are allocated from
// shared buffers. The first buffer is small and each further one is twice as large, so that a small
// result wastes little memory.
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
