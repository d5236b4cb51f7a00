package replication

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Start holds what a replication state machine needs at startup: the replica's identity, its
// persisted state and its timing parameters.
type Start struct {
	Range   base.RangeID
	Replica base.ReplicaID

	Config Configuration // the configuration at index Applied
	// HardState is the persisted hard state. Crash recovery has already made it consistent with the
	// applied state (S4).
	HardState HardState
	Applied   uint64 // index of the last entry applied to the range's state
	Log       Log

	// Tick is the interval between Tick notices. If the leader is silent for ElectionTicks ticks,
	// another replica can replace it. Tick and ElectionTicks must be the same on all replicas.
	Tick          time.Duration
	ElectionTicks int

	// Lease describes the read lease that the placement service has granted to this node. The
	// result `sent` is when the node requested the lease in a heartbeat. The result `until` is when
	// the lease expires. Both are 0 if the node has no lease for this range.
	Lease func() (sent, until clock.Mono)
	// Steady detects whether the monotonic clock has paused. A pause invalidates a Raft leader
	// lease, which is measured on that clock.
	Steady clock.Steady
	// DiskSlow reports whether the node's disk is currently too slow to win an election. It may be
	// nil.
	DiskSlow func(now clock.Mono) bool
	// FsyncTime estimates how long the node's next fsync will take. It may be nil.
	FsyncTime func(now clock.Mono) time.Duration
	// Flow is shared by the replicas whose entries share connections. It may be nil.
	Flow Flow
	// FeatureLevel returns the level that all nodes are known to support (K12). It may be nil.
	FeatureLevel func() uint32

	// Restarted is false only for a newly created replica. A restarted replica might have forgotten
	// a vote lease that it granted earlier. A vote lease is a promise not to help elect another
	// leader.
	Restarted bool
	// Started is the start time of the process. Any vote lease that the replica forgot in a restart
	// was granted before this time.
	Started clock.Mono
}

// HasLevel reports whether all nodes support a feature level. Without FeatureLevel, they do.
func (s *Start) HasLevel(level uint32) bool {
	return s.FeatureLevel == nil || s.FeatureLevel() >= level
}

// Flow tracks whether the connections that carry entries to other nodes are moving. One range
// cannot tell by itself, because its entries may wait for seconds behind those of other ranges.
type Flow interface {
	// NoteAck records that a node has acknowledged entries.
	NoteAck(from base.NodeID, now clock.Mono)
	// Moving reports whether a node has recently acknowledged entries of any range.
	Moving(to base.NodeID, now clock.Mono) bool
}

// NoteAck calls Flow.NoteAck, if there is a Flow.
func (s *Start) NoteAck(from base.NodeID, now clock.Mono) {
	if s.Flow != nil {
		s.Flow.NoteAck(from, now)
	}
}

// MayOvertake reports whether a request for a sign of life may overtake the entries for a node. If
// those have stopped moving, it must share their fate, so that the failure is detected (O2).
func (s *Start) MayOvertake(to base.NodeID, now clock.Mono) bool {
	return s.Flow != nil && s.Flow.Moving(to, now)
}

// Limit is the upper bound on terms, epochs and indexes read from the network or disk, so that
// arithmetic on them never overflows.
const Limit = uint64(1) << 62

// CheckLog verifies that the persisted state is consistent with the log. Crash recovery should
// already guarantee this (S4). If no hard state has been saved yet, CheckLog derives it from the
// start of the log.
//
// CheckLog reports an inconsistency as an error of kind Corrupt that names the protocol p. If it
// cannot read the log, it returns that error unchanged.
func (s *Start) CheckLog(p base.Protocol) error {
	first, last := s.Log.First(), s.Log.Last()
	if first == 0 || last+1 < first || last >= Limit || s.HardState.Term >= Limit {
		return s.Corrupt(p, "the log's index range [%d, %d] or the term %d is out of bounds",
			first, last, s.HardState.Term)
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
		return s.Corrupt(p,
			"applied index %d must be between the index before the log's first entry (%d) and the commit index (%d)",
			s.Applied, first-1, commit)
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

// Corrupt returns the error for a replica whose persisted state is inconsistent.
func (s *Start) Corrupt(p base.Protocol, format string, args ...any) error {
	return fault.New(fault.Corrupt, "saved "+p.String()+" state: "+format, args...).OnRange(s.Range)
}

// Log is the durable log. The host (the code that performs the I/O) maintains it. A replication
// state machine reads the log only while one of its own methods is running.
//
// A failure to read the log is fatal (S6). The state machine panics if Entries returns an error, or
// if Term returns an error for a valid index.
type Log interface {
	First() uint64 // the index of the first entry, which follows the last truncated entry
	Last() uint64  // the last index in the log; First − 1 if the log is empty
	// Term returns the term of entry i, which lies in [First − 1, Last].
	Term(i uint64) (uint64, error)
	// Entries returns the entries in [lo, hi). It stops before their total size exceeds maxBytes,
	// but always returns the first entry. The caller owns the slice.
	Entries(lo, hi uint64, maxBytes int) ([]base.Entry, error)
}
