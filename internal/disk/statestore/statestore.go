// Package statestore gives access to a node's state store. The state store is the storage engine
// that holds the data of the replicated state machines. It has no write-ahead log.
//
// Each range has a state record, which holds metadata such as the applied index. This package reads
// those records, and produces and installs range snapshots. It does not interpret the data.
// Commands bypass this package: they write directly to the engine, in the same batch as the range's
// state record (S1).
package statestore

import (
	"bytes"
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
	staged atomic.Uint64 // counts the Installers created so far, to give their files unique names
}

// New returns a state store that keeps its data in the engine e. The caller remains responsible for
// closing the engine.
func New(e engine.Engine) *Store { return &Store{e: e} }

// Record pairs a range ID with that range's state record. The state is in the encoding of
// command.EncodeState.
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

// DurableApplied returns the index and term of the last applied entry whose effects would survive a
// crash. It is safe to truncate the range's log up to that entry, but no further (S1). The second
// result is false if the range has no durable state record.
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
	if len(span.End) > 0 && bytes.Equal(span.Start, span.End) { // the span of a remnant
		return nil
	}
	for _, f := range keys.SpanFamilies {
		lower, upper := keys.FamilySpan(f, span)
		if err := v.DeleteRange(lower, upper); err != nil {
			return err
		}
	}
	return nil
}

// DestroyRange deletes the data and the state record of range r. The caller must pass the range's
// current span.
func DestroyRange(v storage.View, r base.RangeID, span base.Span) error {
	if err := DeleteSpan(v, span); err != nil {
		return err
	}
	return v.Delete(keys.RangeState(r))
}
