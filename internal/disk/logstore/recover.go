package logstore

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Recovery is the state with which a replica starts, by rule S4.
type Recovery struct {
	HardState replication.HardState
	// Reset says that the log must first be reset to the applied mark, because its entries are
	// older than the applied state or differ from it.
	Reset bool
}

// Extent is the part of a log that Recover needs. *Log implements it.
type Extent interface {
	First() uint64
	Last() uint64
	Term(i uint64) (uint64, error)
}

// Recover compares the saved state of a range in the log store with the mark up to which its
// state store has applied, and returns the state to start with. It works after any kind of
// stop. It fails with fault.Corrupt if entries between the two are missing, or with the error
// of reading the log.
func Recover(r base.RangeID, saved replication.HardState, log Extent, applied base.LogMark) (Recovery, error) {
	rec := Recovery{HardState: saved}
	if applied.Term > saved.Term {
		rec.HardState.Term, rec.HardState.Body = applied.Term, ""
	}
	first, last := log.First(), log.Last()
	switch {
	case first > applied.Index+1:
		return rec, corrupt(r, "it starts at index %d but only %d is applied", first, applied.Index)
	case last < applied.Index:
		rec.Reset = true
	default:
		term, err := log.Term(applied.Index)
		if err != nil {
			return rec, err
		}
		rec.Reset = term != applied.Term
	}
	if rec.Reset {
		last = applied.Index
	}
	rec.HardState.Commit = max(applied.Index, min(saved.Commit, last))
	if plant.On(plant.CommitNotRaised) {
		rec.HardState.Commit = saved.Commit
	}
	return rec, nil
}
