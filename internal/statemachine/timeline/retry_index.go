package timeline

import (
	"bytes"
	"cmp"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A long retry list has two indexes, so that the leader need not keep it in memory. They follow the
// group's entries in keys.FamilyRetry. Each maps a number and a position to another number.
const (
	byTime = 0xfe // maps the retry time and the position to the hash of the ordering key
	byKey  = 0xff // maps that hash and the position to the retry time; omits events without a key
)

// These indexes cover short lists too. Their values are 0.
const (
	byID     = 0xfd // has the hash of the message ID, for entries with an IDHash
	byHandle = 0xfc // has the original sequence number, for moved events that retention has copied
)

// LongList returns the number of entries from which a retry list is indexed. The list then stays
// indexed until it is empty, so a group with few failures never pays for the indexes. The
// number is small, because the unindexed lists of all partitions must fit into a leader's memory.
func (p *Policy) LongList() int { return min(int(p.Window)/4+1, 64) }

// RetryTurn is the place of a retry entry in the order of retry times.
type RetryTurn struct {
	NotBeforeMS int64
	Position    base.Position
}

// Compare orders turns by time, and then by position.
func (t RetryTurn) Compare(o RetryTurn) int {
	return cmp.Or(cmp.Compare(t.NotBeforeMS, o.NotBeforeMS), t.Position.Compare(o.Position))
}

func (p *partition) retryIndexKey(g base.GroupID, index byte, number uint64, pos base.Position) []byte {
	p.buf = binary.BigEndian.AppendUint64(append(p.groupPrefix(keys.FamilyRetry, g), index), number)
	p.buf = keys.AppendPosition(p.buf, pos)
	return p.buf
}

func (s *settler) index(e *Retry) error {
	ms := uint64(e.NotBeforeMS)
	err := s.v.Set(s.p.retryIndexKey(s.g.Group, byTime, ms, e.Position), binary.BigEndian.AppendUint64(nil, e.KeyHash))
	if err != nil {
		return err
	}
	if e.KeyHash == 0 {
		return nil
	}
	return s.v.Set(s.p.retryIndexKey(s.g.Group, byKey, e.KeyHash, e.Position), binary.BigEndian.AppendUint64(nil, ms))
}

// eachAlias calls fn with the keys of an entry in the indexes byID and byHandle.
func (s *settler) eachAlias(e *Retry, fn func(key []byte) error) error {
	if e.IDHash != 0 {
		if err := fn(s.p.retryIndexKey(s.g.Group, byID, e.IDHash, e.Position)); err != nil {
			return err
		}
	}
	if !e.Kept {
		return nil
	}
	event, err := decodeEvent(e.Position, []byte(e.Event))
	if err != nil {
		return err
	}
	if event.Handle == e.Position {
		return nil
	}
	return fn(s.p.retryIndexKey(s.g.Group, byHandle, event.Handle.Seq, e.Position))
}

// unindex removes the stored entry of an event from all indexes, and from Group.KeptBytes.
func (s *settler) unindex(pos base.Position) error {
	e, _, err := s.p.readRetry(s.v, s.g.Group, pos)
	if err != nil {
		return err
	}
	s.g.KeptBytes -= e.keptBytes()
	if err := s.eachAlias(&e, s.v.Delete); err != nil {
		return err
	}
	if !s.g.Indexed {
		return nil
	}
	err = s.v.Delete(s.p.retryIndexKey(s.g.Group, byTime, uint64(e.NotBeforeMS), pos))
	if err != nil {
		return err
	}
	if e.KeyHash == 0 {
		return nil
	}
	return s.v.Delete(s.p.retryIndexKey(s.g.Group, byKey, e.KeyHash, pos))
}

// ScanRetriesByTime passes the entries of an indexed retry list that follow the given turn to fn,
// in order, until fn returns false.
func ScanRetriesByTime(
	r storage.Reader, id base.PartitionID, g base.GroupID, after RetryTurn, fn func(t RetryTurn, key uint64) bool,
) error {
	p := newPartition(id)
	lower := append(bytes.Clone(p.retryIndexKey(g, byTime, uint64(after.NotBeforeMS), after.Position)), 0)
	upper := append(p.groupPrefix(keys.FamilyRetry, g), byTime+1)
	return scanRetryIndex(r, lower, upper, func(ms uint64, pos base.Position, key uint64) bool {
		return fn(RetryTurn{int64(ms), pos}, key)
	})
}

// ScanRetriesOfKey passes the entries of an indexed retry list that have an ordering key to fn, in
// order of position from the given one, until fn returns false.
func ScanRetriesOfKey(
	r storage.Reader, id base.PartitionID, g base.GroupID, key uint64, from base.Position, fn func(RetryTurn) bool,
) error {
	lower := newPartition(id).retryIndexKey(g, byKey, key, from)
	upper := base.PrefixEnd(lower[:len(lower)-positionBytes])
	return scanRetryIndex(r, lower, upper, func(_ uint64, pos base.Position, ms uint64) bool {
		return fn(RetryTurn{int64(ms), pos})
	})
}

// retryIndexSuffix is the length of the number and the position at the end of an index key.
const retryIndexSuffix = 8 + positionBytes

const positionBytes = 16

func scanRetryIndex(r storage.Reader, lower, upper []byte, fn func(uint64, base.Position, uint64) bool) (err error) {
	it, err := r.NewIter(lower, upper)
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		key := it.Key()
		value, err := it.Value()
		if err != nil {
			return err
		}
		if len(key) < retryIndexSuffix || len(value) != 8 {
			return fault.New(fault.Corrupt, "the record with the key %x is not part of a retry list's index", key)
		}
		key = key[len(key)-retryIndexSuffix:]
		pos, _, _ := keys.DecodePosition(key[8:])
		if !fn(binary.BigEndian.Uint64(key), pos, binary.BigEndian.Uint64(value)) {
			return nil
		}
	}
	return it.Error()
}

// isRetryIndex reports whether a key of keys.FamilyRetry belongs to an index. `rest` is the part of
// the key after the group ID.
func isRetryIndex(rest []byte) bool { return len(rest) == 1+retryIndexSuffix && rest[0] >= byHandle }
