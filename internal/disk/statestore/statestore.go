// Package statestore gives access to a node's state store. The state store is the storage engine
// that holds the data of the replicated state machines. It has no write-ahead log.
//
// The package reads the state record of each range, and produces and installs range snapshots. It
// does not interpret the data. Commands do not write through this package. Their writes go directly
// to the engine, in the same batch as the range's state record (S1).
package statestore

import (
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Store is the state store of a node. It is safe for concurrent use.
type Store struct {
	e      engine.Engine
	staged atomic.Uint64 // number of installers created so far; makes their file names unique
}

// New returns the state store on an engine. The caller closes the engine.
func New(e engine.Engine) *Store { return &Store{e: e} }

// Record is the state record of a range, as command.EncodeState encoded it.
type Record struct {
	Range base.RangeID
	State []byte
}

// Records returns all state records, sorted by range ID.
func (s *Store) Records() ([]Record, error) {
	it, err := s.e.NewIter([]byte{byte(keys.FamilyRangeState)}, []byte{byte(keys.FamilyRangeState) + 1})
	if err != nil {
		return nil, err
	}
	defer it.Close()
	var rs []Record
	for ok := it.First(); ok; ok = it.Next() {
		r, err := keys.DecodeRangeState(it.Key())
		if err != nil {
			return nil, corruptKey(err)
		}
		v, err := it.Value()
		if err != nil {
			return nil, err
		}
		rs = append(rs, Record{Range: r, State: append([]byte(nil), v...)})
	}
	return rs, it.Error()
}

// Record returns the state record of a range. ok is false if there is none.
func (s *Store) Record(r base.RangeID) (state []byte, ok bool, err error) {
	return s.e.Get(keys.RangeState(r))
}

// DurableApplied returns the index and term of the range's last entry whose effects would survive a
// crash. The range's log may be truncated up to that entry, but no further (S1). ok is false if the
// range has no durable state record.
func (s *Store) DurableApplied(r base.RangeID) (mark base.LogMark, ok bool, err error) {
	b, ok, err := s.e.DurableGet(keys.RangeState(r))
	if err != nil || !ok {
		return base.LogMark{}, false, err
	}
	st, err := command.DecodeState(b)
	if err != nil {
		return base.LogMark{}, false, err
	}
	return st.Applied, true, nil
}

// DeleteSpan deletes all data of a span.
func DeleteSpan(v storage.View, span base.Span) error {
	for _, f := range keys.SpanFamilies {
		lower, upper := keys.FamilySpan(f, span)
		if err := v.DeleteRange(lower, upper); err != nil {
			return err
		}
	}
	return nil
}

// DestroyRange deletes the data and the state record of a range. span is its current span.
func DestroyRange(v storage.View, r base.RangeID, span base.Span) error {
	if err := DeleteSpan(v, span); err != nil {
		return err
	}
	return v.Delete(keys.RangeState(r))
}
