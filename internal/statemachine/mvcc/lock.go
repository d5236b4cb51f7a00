package mvcc

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In the first phase of a two-phase commit, a transaction locks the keys that it will write. Each
// lock is a write intent: it contains the write that takes effect if the transaction commits. A key
// has at most one lock.

// Lock is a transaction's lock on a key. It also holds the write to apply if the transaction
// commits.
type Lock struct {
	base.Holder
	Value  []byte
	Lease  int64
	Delete bool
	Trace  bool // the write only records the request ID; see Write.Trace
}

// Flags of a lock record. They are stored on disk and must never be renumbered.
const (
	lockDeletes = 1 << iota
	lockTraces
	lockLeased // the ID of a key lease follows the holder
)

func appendLock(b []byte, l *Lock) []byte {
	holder := l.Holder
	holder.Key = nil // omitted because it is part of the record's storage key
	b = append(b, codec.Flag(lockDeletes, l.Delete)|codec.Flag(lockTraces, l.Trace)|
		codec.Flag(lockLeased, l.Lease != 0))
	if b = codec.AppendHolder(b, &holder); l.Lease != 0 {
		b = binary.AppendVarint(b, l.Lease)
	}
	return append(b, l.Value...)
}

// decodeLock decodes a lock record into l. The slices in l then share memory with b.
func decodeLock(b []byte, l *Lock) error {
	r := codec.NewReader(b)
	flags := r.Byte()
	r.Holder(&l.Holder)
	if l.Lease = 0; flags == lockLeased {
		if l.Lease = r.Varint(); l.Lease != 0 {
			flags = 0
		}
	}
	l.Delete, l.Trace, l.Value = flags == lockDeletes, flags == lockTraces, r.Take(uint64(r.Len()))
	if flags > lockTraces || flags != 0 && len(l.Value) > 0 || l.Key != nil {
		r.Fail("invalid combination of flags %#x, key %q and a value of %d bytes", flags, l.Key, len(l.Value))
	}
	return r.End("a lock")
}

// VisitLocks calls f for each lock in a span, in key order, until f returns false. The lock is
// valid only until f returns.
func VisitLocks(r storage.Reader, span base.Span, f func(*Lock) bool) (err error) {
	if empty(span) {
		return nil
	}
	if span.IsPoint() { // the common case; a Get is several times cheaper than an iterator
		value, ok, err := r.Get(keys.AppendPrefix(nil, keys.FamilyLock, span.Start))
		if err != nil || !ok {
			return err
		}
		var l Lock
		if err := decodeLock(value, &l); err != nil {
			return err
		}
		l.Key = span.Start
		f(&l)
		return nil
	}
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyLock, span))
	if err != nil {
		return err
	}
	defer closeIter(it, &err)
	var l Lock
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err == nil {
			err = decodeLock(value, &l)
		}
		if err != nil {
			return err
		}
		if _, l.Key, _, err = keys.Decode(it.Key()); err != nil {
			return fault.Wrap(fault.Corrupt, err, "cannot decode the key of a lock record")
		}
		if !f(&l) {
			return nil
		}
	}
	return it.Error()
}

// Locked checks whether a lock in the spans blocks a read at the timestamp `at`. A lock blocks the
// read if its transaction could still commit at or below that timestamp. For the first such lock,
// Locked returns a fault.Locked error that identifies the transaction.
func Locked(r storage.Reader, spans []base.Span, at base.Timestamp) error {
	for _, span := range spans {
		var by *base.Holder
		err := VisitLocks(r, span, func(l *Lock) bool {
			if l.At <= at {
				own := l.Holder.Clone()
				by = &own
			}
			return by == nil
		})
		if err != nil {
			return err
		}
		if by != nil {
			f := fault.New(fault.Locked, "key %q is locked by another transaction",
				keys.UserKey(by.Key)).WithRemedy("retry shortly")
			f.Holder = by
			return f
		}
	}
	return nil
}

// CountLocks returns the number of locks in a span.
func CountLocks(r storage.Reader, span base.Span) (n uint64, err error) {
	err = VisitLocks(r, span, func(*Lock) bool { n++; return true })
	return n, err
}

// AlreadyApplied checks whether an earlier attempt of the same request has committed the update. It
// returns that attempt's commit timestamp, or 0 if there is none.
func AlreadyApplied(v storage.View, u *Update, c Commit) (base.Timestamp, error) {
	a := c.applier(v)
	defer a.end()
	return a.alreadyApplied(u)
}

// LockUpdate validates an update as ApplyUpdate does, but then locks the keys instead of writing
// them. The argument `by` identifies the transaction that holds the locks. Its Key field is
// ignored.
func LockUpdate(v storage.View, u *Update, by base.Holder, c Commit) error {
	a := c.applier(v)
	defer a.end()
	if err := a.admit(u); err != nil {
		return err
	}
	if err := a.lockSpans(u.Writes, &by); err != nil {
		return err
	}
	for i := range u.Writes {
		w := &u.Writes[i]
		a.key = keys.AppendPrefix(a.key[:0], keys.FamilyLock, w.Key)
		a.val = appendLock(a.val[:0],
			&Lock{Holder: by, Value: w.Value, Lease: w.Lease, Delete: w.Delete, Trace: w.Trace})
		if err := v.Set(a.key, a.val); err != nil {
			return err
		}
	}
	return nil
}

// Unlock releases the locks that a commit attempt holds in a span, and returns how many it
// released.
//
// If `committed` is true, each lock's pending write becomes a version at the commit timestamp,
// c.At. The version carries the request ID, as in ApplyUpdate. A commit skips any lock whose
// timestamp is above c.At, because an attempt cannot commit below the timestamp of its own locks.
func Unlock(v storage.View, span base.Span, of base.Attempt, committed bool, c Commit) (n uint64, err error) {
	var locks []Lock
	err = VisitLocks(v, span, func(l *Lock) bool {
		if l.Attempt == of && (!committed || l.At <= c.At) {
			own := *l
			own.Key, own.Value = bytes.Clone(l.Key), bytes.Clone(l.Value)
			locks = append(locks, own)
		}
		return true
	})
	if err != nil {
		return 0, err
	}
	for i := range locks {
		l := &locks[i]
		c.SpanLocks.resolve(l.Key, committed, c.At)
		if committed {
			c.Request = l.Request
			if err := commitLock(v, l, c); err != nil {
				return 0, err
			}
		}
		if err := v.Delete(keys.AppendPrefix(nil, keys.FamilyLock, l.Key)); err != nil {
			return 0, err
		}
	}
	return uint64(len(locks)), nil
}

// commitLock turns the pending write in a lock into a committed version.
func commitLock(v storage.View, l *Lock, c Commit) error {
	if c.Request != (base.RequestID{}) {
		c.RequestLog.add(c.Request, c.At)
	}
	a := c.applier(v)
	defer a.end()
	return a.setOrDelete(&Write{Key: l.Key, Value: l.Value, Lease: l.Lease, Delete: l.Delete, Trace: l.Trace})
}
