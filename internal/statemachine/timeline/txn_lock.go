package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// The following methods return newly allocated lock keys, which the caller may retain.

func (p *partition) eventLockKey(pos base.Position) []byte {
	return bytes.Clone(keys.AppendPosition(p.intentPrefix(kindEvent), pos))
}

func (p *partition) ackLockKey(g base.GroupID, pos base.Position) []byte {
	return bytes.Clone(keys.AppendPosition(keys.AppendOrdered(p.intentPrefix(kindAck), uint64(g)), pos))
}

func (p *partition) orderingLockKey(key []byte) []byte {
	return append(bytes.Clone(p.intentPrefix(kindKey)), key...)
}

func (p *partition) idLockKey(id string) []byte {
	return append(bytes.Clone(p.intentPrefix(kindMessageID)), id...)
}

// requestLockKeys returns the lock key for a request ID, as a list with one element. It returns nil
// for the zero ID, because a request without an ID is never retried and needs no lock.
func (p *partition) requestLockKeys(id base.RequestID) [][]byte {
	if id == (base.RequestID{}) {
		return nil
	}
	return [][]byte{codec.AppendRequest(bytes.Clone(p.intentPrefix(kindRequest)), id)}
}

// appendLock appends the stored value of a lock. The value consists of the format version, the
// `void` flag, and the transaction attempt that holds the lock. A void lock has no effect. A lock
// on an ack becomes void when the consumer group is reset or deleted.
func appendLock(b []byte, of base.Attempt, void bool) []byte {
	return codec.AppendAttempt(codec.AppendBool(append(b, lockFormat), void), of)
}

func decodeLock(value []byte) (of base.Attempt, void bool, err error) {
	r := codec.NewReader(value)
	r.Format(lockFormat, "a lock")
	void = r.Bool()
	of = r.Attempt()
	if err := r.End("a lock"); err != nil {
		return of, false, corruptRecord(err, "cannot decode the lock on an event")
	}
	return of, void, nil
}

// readLock returns the transaction attempt that holds a lock. ok is false if the lock does not
// exist or is void. A lock on an ack becomes void when the consumer group is reset or deleted.
func (p *partition) readLock(r storage.Reader, key []byte) (of base.Attempt, ok bool, err error) {
	value, ok, err := r.Get(key)
	if err != nil {
		return of, false, err
	}
	if !ok {
		return of, false, nil
	}
	of, void, err := decodeLock(value)
	if err != nil {
		return of, false, err
	}
	return of, !void, nil
}

// locked checks the locks that are stored under the given keys. It returns a fault.Locked error if
// a transaction holds any of them.
func (p *partition) locked(r storage.Reader, marks ...[]byte) error {
	for _, key := range marks {
		of, ok, err := p.readLock(r, key)
		if err != nil {
			return err
		}
		if ok {
			return p.lockedBy(r, of)
		}
	}
	return nil
}

// lockedBy returns the fault.Locked error for a command that ran into a lock of the given attempt.
func (p *partition) lockedBy(r storage.Reader, of base.Attempt) error {
	in, ok, err := p.readIntent(r, of)
	if err != nil {
		return err
	}
	if !ok {
		return fault.New(fault.Corrupt,
			"partition %v has a lock, but no intent (record of pending changes) for the transaction that holds "+
				"the lock",
			p.id)
	}
	return in.lockedError()
}

// lockedFor is the lock check for non-transactional commands. It returns a fault.Locked error if a
// transaction holds a lock that one of the items needs. Every other error is fatal.
func lockedFor(env Env, items []Item) error {
	t, err := Prepare(env, items)
	if err != nil {
		return err
	}
	err = t.Locked(base.RequestID{})
	if fault.KindOf(err) == fault.Locked {
		return err
	}
	return fatal(err)
}

// Held reports whether a transaction prevents the delivery of the event at pos to group g. That is
// the case if the transaction has locked the event, or is acking it for that group.
func Held(r storage.Reader, p base.PartitionID, g base.GroupID, pos base.Position) (bool, error) {
	return newPartition(p).held(r, g, pos)
}

func (p *partition) held(r storage.Reader, g base.GroupID, pos base.Position) (bool, error) {
	_, marked, err := p.readLock(r, p.eventLockKey(pos))
	if err != nil {
		return false, err
	}
	if marked {
		return true, nil
	}
	_, marked, err = p.readLock(r, p.ackLockKey(g, pos))
	return marked, err
}

// immutableUpTo returns the position just before the first event that can still change, or upTo if
// that is lower. Due events up to the result can no longer be removed by a cancel or a reschedule.
// An event can still change if a transaction has locked it, or if its guard has not been evaluated.
// A guard is an event's condition on keys.
func (p *partition) immutableUpTo(r storage.Reader, upTo base.Position) (base.Position, error) {
	w, err := p.guards(r, base.Position{}, upTo)
	if err != nil {
		return upTo, err
	}
	if w.ok {
		upTo = before(w.at)
	}
	if err := w.Close(); err != nil {
		return upTo, err
	}
	suffix, err := firstUnder(r, p.intentPrefix(kindEvent))
	if err != nil {
		return upTo, err
	}
	if suffix == nil {
		return upTo, nil
	}
	first, _, err := keys.DecodePosition(suffix)
	if err != nil {
		return upTo, err
	}
	if upTo.Compare(first) < 0 {
		return upTo, nil
	}
	return before(first), nil
}

// voidAcks invalidates the acks that uncommitted transactions have prepared for a group. It marks
// their locks as void, so that the acks have no effect when the transactions commit.
func (p *partition) voidAcks(v storage.View, g base.GroupID) error {
	holders, err := p.ackLocks(v, g)
	if err != nil {
		return err
	}
	for key, of := range holders {
		if err := v.Set([]byte(key), appendLock(nil, of, true)); err != nil {
			return err
		}
	}
	return nil
}

// ackLocks maps the key of each lock on an ack of a group to the attempt that holds it.
func (p *partition) ackLocks(r storage.Reader, g base.GroupID) (holders map[string]base.Attempt, err error) {
	lower := bytes.Clone(keys.AppendOrdered(p.intentPrefix(kindAck), uint64(g)))
	it, err := r.NewIter(lower, base.PrefixEnd(lower))
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	holders = make(map[string]base.Attempt)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			return nil, err
		}
		of, _, err := decodeLock(value)
		if err != nil {
			return nil, err
		}
		holders[string(it.Key())] = of
	}
	return holders, it.Error()
}
