package replication

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Start identifies the replica that a machine is for, and holds its saved state.
type Start struct {
	Range   base.RangeID
	Replica base.ReplicaID

	Config    Configuration // as of Applied
	HardState HardState     // as saved, after rule S4
	Applied   uint64        // index of the last entry that the state machine holds
	Log       Log

	// Tick is the time between the host's notices that one passed. Once ElectionTicks passed
	// without a word of the orderer, another replica may take its place. Both are the same for
	// all replicas.
	Tick          time.Duration
	ElectionTicks int

	// Lease returns the node's lease, as far as it covers the range: when the report was sent that
	// it answers, and when it ends. Both are 0 if there is none.
	Lease func() (sent, until clock.Mono)
	// Steady judges other leases: those that the group's replicas grant each other.
	Steady clock.Steady

	// Restarted says that the replica may have made promises in an earlier life, which it no
	// longer knows. It is true unless the replica was just created.
	Restarted bool
	// Started is when the process started. No promise of an earlier life is younger.
	Started clock.Mono
}

// Limit bounds terms, epochs and indexes from outside, so that arithmetic on them never wraps.
const Limit = uint64(1) << 62

// CheckLog checks that saved state and log fit together, as rule S4 leaves them, and fills in the
// hard state of a log that starts above zero with nothing saved yet. Its errors name the protocol.
// They are faults of kind Corrupt, or those of the log.
func (s *Start) CheckLog(p base.Protocol) error {
	first, last := s.Log.First(), s.Log.Last()
	if first == 0 || last+1 < first || last >= Limit || s.HardState.Term >= Limit {
		return s.Corrupt(p, "log [%d, %d], term %d is out of bounds", first, last, s.HardState.Term)
	}
	if s.HardState == (HardState{}) {
		t, err := s.Log.Term(first - 1)
		if err != nil {
			return err
		}
		s.HardState = HardState{Term: t, Commit: first - 1}
	}
	commit := s.HardState.Commit
	if commit+1 < first || commit > last {
		return s.Corrupt(p, "commit index %d is outside the log [%d, %d]", commit, first, last)
	}
	if s.Applied+1 < first || s.Applied > commit {
		return s.Corrupt(p, "applied index %d is outside [%d, %d]", s.Applied, first-1, commit)
	}
	t, err := s.Log.Term(last)
	if err != nil {
		return err
	}
	if t > s.HardState.Term {
		return s.Corrupt(p, "the log ends in term %d, above the saved term %d", t, s.HardState.Term)
	}
	return nil
}

// Corrupt returns the fault of a replica whose saved state contradicts itself.
func (s *Start) Corrupt(p base.Protocol, format string, args ...any) error {
	return fault.New(fault.Corrupt, "saved "+p.String()+" state: "+format, args...).OnRange(s.Range)
}

// Log is the durable log that the host keeps. A machine reads it from within its own methods
// only. An error from Entries, or from Term within bounds, leaves the machine unable to go on:
// it panics with the error, as for every failure of the log (S6).
type Log interface {
	First() uint64 // first index held: the truncated index + 1
	Last() uint64  // last index held; First − 1 if there is none
	// Term returns the term of entry i, which lies in [First − 1, Last].
	Term(i uint64) (uint64, error)
	// Entries returns consecutive entries of [lo, hi) from lo on: at least one, and no
	// more than maxBytes of them otherwise. The caller owns the slice.
	Entries(lo, hi uint64, maxBytes int) ([]base.Entry, error)
}
