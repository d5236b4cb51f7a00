package mvcc

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// The prewrite of a two-phase commit locks the keys that it will write. The lock record is a write
// intent: it contains the write that takes effect if the attempt commits. A key has at most one
// lock.

// Lock is the lock on a key, together with the write that its holder intends.
type Lock struct {
	base.Holder
	Value  []byte
	Delete bool
	Trace  bool // the write only records the request ID; see Write.Trace
}

// Flags of a lock record. They are stored on disk and must never be renumbered.
const (
	lockDeletes = 1 << iota
	lockTraces
)

func appendLock(b []byte, l *Lock) []byte {
	holder := l.Holder
	holder.Key = nil // omitted because it is part of the record's storage key
	b = append(b, codec.Flag(lockDeletes, l.Delete)|codec.Flag(lockTraces, l.Trace))
	return append(codec.AppendHolder(b, &holder), l.Value...)
}

// decodeLock decodes a lock record into l, which then aliases b.
func decodeLock(b []byte, l *Lock) error {
	r := codec.NewReader(b)
	flags := r.Byte()
	r.Holder(&l.Holder)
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

// Locked returns an error of kind Locked if the spans contain a lock whose transaction may commit
// at or below the timestamp `at`. The error identifies the transaction that holds the first such
// lock.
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

// AlreadyApplied returns the timestamp at which an earlier attempt of the request committed the
// update, or 0 if none did.
func AlreadyApplied(v storage.View, u *Update, c Commit) (base.Timestamp, error) {
	a := c.applier(v)
	defer a.end()
	return a.alreadyApplied(u)
}

// LockUpdate validates an update in the same way as ApplyUpdate, but then locks the keys instead of
// writing them. The parameter by identifies the holder of the locks; by.Key is ignored.
func LockUpdate(v storage.View, u *Update, by base.Holder, c Commit) error {
	a := c.applier(v)
	defer a.end()
	if err := a.admit(u); err != nil {
		return err
	}
	for i := range u.Writes {
		w := &u.Writes[i]
		a.key = keys.AppendPrefix(a.key[:0], keys.FamilyLock, w.Key)
		a.val = appendLock(a.val[:0], &Lock{Holder: by, Value: w.Value, Delete: w.Delete, Trace: w.Trace})
		if err := v.Set(a.key, a.val); err != nil {
			return err
		}
	}
	return nil
}

// Unlock releases the locks that a commit attempt holds in a span, and returns how many it
// released.
//
// If committed is true, the write in each lock becomes a version at the commit timestamp, c.At. As
// with ApplyUpdate, the version carries the request ID. Locks with a timestamp above c.At then stay
// in place, because an attempt cannot commit below the timestamp of its own locks.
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
	return a.setOrDelete(&Write{Key: l.Key, Value: l.Value, Delete: l.Delete, Trace: l.Trace})
}
