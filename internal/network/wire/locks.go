package wire

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// LocksRequest asks a node to list the transaction locks in the ranges that it leads. Its fields
// are filters.
type LocksRequest struct {
	Spans  []base.Span    // only locks in these spans
	Range  base.RangeID   // only locks in this range; 0 means any range
	Before base.Timestamp // only locks that were acquired before this timestamp
	Limit  uint32         // return at most this many locks, starting with the oldest
}

// Locks is the response to a LocksRequest.
type Locks struct {
	List  []Lock // the oldest first
	Total uint64 // the number of matching locks, regardless of the limit
}

// Lock describes one lock that a transaction holds.
type Lock struct {
	Range base.RangeID
	Kind  LockKind
	base.Holder
}

// LockKind specifies what a lock protects. The values are sent on the wire; never renumber them.
type LockKind uint8

// These are the kinds of locks.
const (
	KeyLock   LockKind = 1
	EventLock LockKind = 2 // locks the events that a transaction changes in one partition
)

// Oldest sorts the locks in place by age and returns the n oldest.
func Oldest(list []Lock, n int) []Lock {
	slices.SortFunc(list, func(a, b Lock) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Range, b.Range), bytes.Compare(a.Key, b.Key))
	})
	return list[:min(n, len(list))]
}

// PartsRequest asks a node for the state of some transaction parts. A part is the set of writes
// that a transaction prewrites in one range. The node answers only for ranges that it leads. The
// twophase.Probe values serve only to identify the parts. The request changes nothing and appends
// no log entries.
type PartsRequest struct{ Parts []twophase.Probe }

// Parts is the response to a PartsRequest. It has one entry for each requested part.
type Parts struct{ List []Part }

// Part describes the state of one transaction part. A part is the set of writes that a transaction
// makes in one range.
type Part struct {
	Range base.RangeID   // the range that holds the part's lowest key; 0 if this node is not that range's leader
	State twophase.State // 0 if the range has no record of the part
	Parts []twophase.Part
}
