package logstore

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Recovery is the state with which a replica restarts (S4).
type Recovery struct {
	HardState replication.HardState
	// Reset is set if the log does not match the applied state. Either the log ends before the
	// applied index, or it has a different term at that index. The caller must then empty the log
	// and restart it after the last applied entry.
	Reset bool
}

// Extent is the subset of Log's methods that Recover needs.
type Extent interface {
	First() uint64
	Last() uint64
	Term(i uint64) (uint64, error)
}

// Recover computes the state with which a replica restarts, after a clean shutdown or a crash. It
// reconciles the saved hard state and the log with the state store. The parameter `applied`
// identifies the last entry that the state store has applied.
//
// Recover fails with fault.Corrupt if entries are missing between the applied index and the start
// of the log. It also returns any error from reading the log.
func Recover(r base.RangeID, saved replication.HardState, log Extent, applied base.LogMark) (Recovery, error) {
	rec := Recovery{HardState: saved}
	if applied.Term > saved.Term {
		rec.HardState.Term, rec.HardState.Body = applied.Term, ""
	}
	first, last := log.First(), log.Last()
	switch {
	case first > applied.Index+1:
		return rec, corrupt(r, "entries are missing: the log starts at index %d, but the applied index is only %d",
			first, applied.Index)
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
	return rec, nil
}
