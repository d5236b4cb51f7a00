package logstore

import (
	"bytes"
	"encoding/binary"
	"errors"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Reads of an index that is outside the log return these errors.
var (
	ErrCompacted   = fault.New(fault.Compacted, "the requested log entry has been truncated")
	ErrUnavailable = fault.New(fault.Unavailable, "the requested index is beyond the end of the log")
)

// meta is the metadata of a log, which a Log caches in memory.
type meta struct {
	exists        bool // the store has at least one record of the range
	damaged       bool
	protocolEpoch *ProtocolEpoch
	hard          replication.HardState
	truncated     base.LogMark
	last          base.LogMark // index and term of the last entry; the truncation point if the log is empty
}

// truncate advances the log's truncation point to mark. It does nothing if the log has no entry at
// mark.Index.
func (m *meta) truncate(mark base.LogMark) {
	if m.truncated.Index < mark.Index && mark.Index <= m.last.Index {
		m.truncated = mark
	}
}

// Log gives access to the log of one range. A Log is not safe for concurrent use, but the Logs of
// different ranges are independent.
//
// Changes are written in batches. A batch goes through two steps: it is first finalized, and later
// published. Truncated entries disappear from the Log at the first step. All other changes become
// visible at the second step.
type Log struct {
	s         *Store
	r         base.RangeID
	published meta
	next      meta   // what the log's metadata will be once batch b becomes visible
	b         *Batch // the most recent write batch that changes this log and is not visible yet; nil if none

	// pendingTruncation makes a truncation take effect before the rest of its batch becomes
	// visible. It is set to the truncation point when a write batch is finalized. It is reset to
	// zero when that batch is published (made visible), unless a later batch has changed it.
	pendingTruncation base.LogMark
}

// Range returns the ID of the range that the log belongs to.
func (l *Log) Range() base.RangeID { return l.r }

// First returns the first index in the log, which is the truncated index + 1.
func (l *Log) First() uint64 { return l.published.truncated.Index + 1 }

// Last returns the last index in the log. If the log is empty, that is First − 1.
func (l *Log) Last() uint64 { return l.published.last.Index }

// LastMark returns the index and term of the last entry. If the log is empty, it returns the
// truncation point (see Log.Truncated).
func (l *Log) LastMark() base.LogMark { return l.published.last }

// Truncated returns the log's truncation point: the index and term just before the first entry.
// Batch.Truncate and Batch.Reset set it.
func (l *Log) Truncated() base.LogMark { return l.published.truncated }

// HardState returns the saved hard state, or zero if there is none.
func (l *Log) HardState() replication.HardState { return l.published.hard }

// ProtocolEpoch returns the record of the range's latest switch to another replication protocol. It
// returns nil if the range has never switched. The caller must not modify the result.
func (l *Log) ProtocolEpoch() *ProtocolEpoch { return l.published.protocolEpoch }

// Exists reports whether the store has any record of the range.
func (l *Log) Exists() bool { return l.published.exists }

// Damaged reports whether Batch.SetDamaged has recorded that the replica has lost its state.
func (l *Log) Damaged() bool { return l.published.damaged }

// Initial returns the state record that the replica started with when it was created (S3). The
// second result is false if the log does not store one.
func (l *Log) Initial() (record []byte, ok bool, err error) {
	key := appendRecord(nil, l.r, recordInitial)
	v, ok, err := l.s.e.Get(key)
	if err != nil || !ok {
		return nil, false, err
	}
	body, ok := verifyChecksum(key, v)
	if !ok {
		return nil, false, corrupt(l.r, "the record of the range's initial state fails its checksum")
	}
	return body, true, nil
}

// Term returns the term of entry i. If i is not in [First − 1, Last], it fails with
// ErrCompacted or ErrUnavailable.
func (l *Log) Term(i uint64) (uint64, error) {
	switch {
	case i == l.published.last.Index:
		return l.published.last.Term, nil
	case i == l.published.truncated.Index:
		return l.published.truncated.Term, nil
	case i < l.published.truncated.Index:
		return 0, ErrCompacted
	case i > l.published.last.Index:
		return 0, ErrUnavailable
	}
	key := appendEntryKey(make([]byte, 0, 18), l.r, i)
	v, ok, err := l.s.e.Get(key)
	if err != nil {
		return 0, err
	}
	if !ok {
		return 0, corrupt(l.r, "entry %d is missing", i)
	}
	e, err := decodeEntry(l.r, i, key, v)
	return e.Term, err
}

// Entries returns log entries with indexes in [lo, hi), starting at lo. It stops before their total
// size (see base.Entry.Size) exceeds maxBytes, but always returns at least one entry. The caller
// owns the entries.
//
// Entries fails with ErrCompacted or ErrUnavailable if part of [lo, hi) is outside the log. It
// fails with fault.Corrupt if an entry is corrupt or missing.
func (l *Log) Entries(lo, hi uint64, maxBytes int) ([]base.Entry, error) {
	switch {
	case lo >= hi:
		return nil, nil
	case lo < l.First():
		return nil, ErrCompacted
	case hi > l.Last()+1:
		return nil, ErrUnavailable
	}
	entries := make([]base.Entry, 0, min(hi-lo, 64))
	size, want := 0, lo
	err := l.s.e.Scan(appendEntryKey(nil, l.r, lo), appendEntryKey(nil, l.r, hi), func(key, value []byte) error {
		index, err := l.entryIndex(key)
		if err != nil {
			return err
		}
		if index != want {
			return corrupt(l.r, "entry %d is missing", want)
		}
		e, err := decodeEntry(l.r, index, key, value)
		if err != nil {
			return err
		}
		if size += e.Size(); size > maxBytes && len(entries) > 0 {
			return errFull
		}
		e.Data = bytes.Clone(e.Data)
		entries = append(entries, e)
		want++
		return nil
	})
	switch {
	case err == errFull:
		return entries, nil
	case err != nil:
		return nil, err
	case want != hi:
		return nil, corrupt(l.r, "entry %d is missing", want)
	}
	return entries, nil
}

// errFull stops the scan in Entries when maxBytes is reached.
var errFull = errors.New("the log entries read so far have reached the requested maximum size")

func (l *Log) entryIndex(key []byte) (uint64, error) {
	if len(key) != 18 || key[9] != recordEntry {
		return 0, corrupt(l.r, "key %x is not a valid entry key", key)
	}
	return binary.BigEndian.Uint64(key[10:]), nil
}

// load processes one stored record of the log. When the store opens, it calls load for every
// record, in key order. load also verifies each entry, so that corruption is found at startup and
// not when a lagging follower needs the entry.
func (l *Log) load(key, value []byte) (err error) {
	m := &l.published
	switch key[9] {
	case recordHard:
		m.hard, err = decodeHard(l.r, key, value)
	case recordProtocolEpoch:
		m.protocolEpoch, err = decodeProtocolEpoch(l.r, key, value)
	case recordDamaged:
		m.damaged, err = true, decodeNumbers(l.r, "the mark of a damaged replica", key, value)
	case recordTruncated:
		err = decodeNumbers(l.r, "truncated mark", key, value, &m.truncated.Index, &m.truncated.Term)
		m.last = m.truncated
	case recordEntry:
		index, err := l.entryIndex(key)
		switch {
		case err != nil:
			return err
		case index != m.last.Index+1 && m.last == m.truncated:
			return corrupt(l.r,
				"the first entry has index %d, but must directly follow the truncation point at index %d",
				index, m.truncated.Index)
		case index != m.last.Index+1:
			return corrupt(l.r, "entry %d is missing", m.last.Index+1)
		}
		e, err := decodeEntry(l.r, index, key, value)
		m.last = base.LogMark{Index: index, Term: e.Term}
		return err
	}
	return err
}
