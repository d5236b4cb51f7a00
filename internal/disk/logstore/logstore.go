// Package logstore stores the replication logs of all of a node's ranges in one storage engine, and
// defines that engine's key layout.
//
// Next to each log, it stores the replica's hard state, the log's truncation point, the range's
// initial state and the protocol epoch. It also stores the tombstones of removed replicas, and the
// node record, which holds the node's identity.
//
// The package does not interpret log entries, and is independent of the replication protocol.
package logstore

import (
	"cmp"
	"encoding/binary"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// Store is the log store of a node. It is safe for concurrent use. Log and Batch have their own
// concurrency rules.
type Store struct {
	e engine.KV

	mu     sync.Mutex
	logs   map[base.RangeID]*Log
	failed error // error of the first failed write; all later writes return it (S6)
}

// Open opens the log store on the engine e, and verifies the checksum of every log entry. The
// engine must guarantee that synced commits are durable. The caller remains responsible for closing
// e.
func Open(e engine.KV) (*Store, error) {
	s := &Store{e: e, logs: map[base.RangeID]*Log{}}
	var l *Log
	err := s.e.Scan([]byte{keyRange}, []byte{keyRange + 1}, func(key, value []byte) error {
		if len(key) < 10 {
			return fault.New(fault.Corrupt, "log store: key %x is too short to be the key of a range's record", key)
		}
		if r := base.RangeID(binary.BigEndian.Uint64(key[1:])); l == nil || l.r != r {
			l = &Log{s: s, r: r, published: meta{exists: true}}
			s.logs[r] = l
		}
		return l.load(key, value)
	})
	return s, err
}

// Log returns the Log object of a range. Calls for the same range return the same object. The log
// may be empty.
func (s *Store) Log(r base.RangeID) *Log {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.logs[r]
	if l == nil {
		l = &Log{s: s, r: r}
		s.logs[r] = l
	}
	return l
}

// Has reports whether the store holds any data for a range. It must not be called while a worker is
// using the range's log.
func (s *Store) Has(r base.RangeID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.logs[r]
	return l != nil && l.published.exists
}

// release removes a deleted log from the store's map of Log objects. Otherwise the map would keep
// an entry for every range that the node has ever held.
func (s *Store) release(l *Log) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.logs[l.r] == l {
		delete(s.logs, l.r)
	}
}

// Ranges returns the IDs of the ranges that have any record in the store, in ascending order. It
// must not be called concurrently with Batch.Commit.
func (s *Store) Ranges() []base.RangeID {
	s.mu.Lock()
	defer s.mu.Unlock()
	var rs []base.RangeID
	for r, l := range s.logs {
		if l.published.exists {
			rs = append(rs, r)
		}
	}
	slices.Sort(rs)
	return rs
}

// Failed returns the error of the first failed write, if there is one.
func (s *Store) Failed() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.failed
}

func (s *Store) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failed == nil {
		s.failed = err
	}
}

// Node returns the node record. ok is false if there is none.
func (s *Store) Node() (record []byte, ok bool, err error) {
	key := []byte{keyNode}
	v, ok, err := s.e.Get(key)
	if err != nil || !ok {
		return nil, false, err
	}
	body, ok := verifyChecksum(key, v)
	if !ok {
		return nil, false, fault.New(fault.Corrupt, "log store: the node record fails its checksum")
	}
	return body, true, nil
}

// Tombstone records that a replica was permanently removed from this node.
type Tombstone struct {
	Range   base.RangeID
	Replica base.ReplicaID
}

// HasTombstone reports whether the store has a tombstone for the replica.
func (s *Store) HasTombstone(t Tombstone) (bool, error) {
	_, ok, err := s.e.Get(appendTombstone(nil, t.Range, t.Replica))
	return ok, err
}

// Forgotten returns the timestamp that was passed to the most recent call of
// Batch.ForgetTombstones, or 0 if there has been no such call.
func (s *Store) Forgotten() (asOf base.Timestamp, err error) {
	key := []byte{keyForgotten}
	v, ok, err := s.e.Get(key)
	if err != nil || !ok {
		return 0, err
	}
	var n uint64
	err = decodeNumbers(0, "the timestamp of the last tombstone deletion", key, v, &n)
	return base.Timestamp(n), err
}

// Tombstones returns all tombstones, sorted by range and replica.
func (s *Store) Tombstones() ([]Tombstone, error) {
	var ts []Tombstone
	err := s.e.Scan([]byte{keyTombstone}, []byte{keyTombstone + 1}, func(key, _ []byte) error {
		if len(key) != 17 {
			return fault.New(fault.Corrupt, "log store: key %x is not a valid tombstone key", key)
		}
		ts = append(ts, Tombstone{
			Range:   base.RangeID(binary.BigEndian.Uint64(key[1:])),
			Replica: base.ReplicaID(binary.BigEndian.Uint64(key[9:])),
		})
		return nil
	})
	return ts, err
}

// Compare orders tombstones by range and replica.
func (t Tombstone) Compare(u Tombstone) int {
	return cmp.Or(cmp.Compare(t.Range, u.Range), cmp.Compare(t.Replica, u.Replica))
}
