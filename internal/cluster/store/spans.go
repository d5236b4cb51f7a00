package store

import (
	"bytes"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// spanTable indexes a node's replicas by range ID and by key span. It also manages exclusive locks
// called claims. Before an operation creates or destroys a local replica, it must claim the
// replica's range and span. This guarantees that no two local replicas own the same key (R4).
type spanTable struct {
	mu     sync.RWMutex
	ranges map[base.RangeID]*replica.Replica
	// ordered holds the same replicas as the field `ranges`, sorted by start key. It never needs
	// re-sorting, because a range's start key never changes.
	ordered []*replica.Replica
	claims  map[base.RangeID]claim
	// replays has an entry for each replica that is replaying its log after a restart. The value is
	// the log index at which the replay ends.
	replays map[base.RangeID]uint64
	closed  bool // once set, no range can be claimed any more
	changes ChangeSet
}

// claim is an exclusive lock on a range ID and its key spans, local to this node.
type claim struct {
	spans []base.Span
	// begins is nil unless a split has just created the range and its replica is about to start. It
	// then holds the new range's descriptor. While the field is set, requests can already be queued
	// for the new replica.
	begins *base.RangeDescriptor
}

// get returns the replica of a range, or nil if there is none.
func (t *spanTable) get(r base.RangeID) *replica.Replica {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.ranges[r]
}

func (t *spanTable) count() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return len(t.ordered)
}

// all returns the replicas in the order of their spans.
func (t *spanTable) all() []*replica.Replica {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Clone(t.ordered)
}

// in returns the replicas whose spans overlap s.
func (t *spanTable) in(s base.Span) []*replica.Replica {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Clone(t.over(s))
}

// over returns the replicas whose spans overlap s. The caller must hold mu.
func (t *spanTable) over(s base.Span) []*replica.Replica {
	from, _ := t.search(s.Start)
	if from > 0 && spanOf(t.ordered[from-1]).Overlaps(s) {
		from--
	}
	to := from
	for to < len(t.ordered) && spanOf(t.ordered[to]).Overlaps(s) {
		to++
	}
	return t.ordered[from:to]
}

// search looks in t.ordered for the replica whose span begins at the given key. It returns the
// replica's index and true, or the insertion index and false.
func (t *spanTable) search(start []byte) (int, bool) {
	return slices.BinarySearchFunc(t.ordered, start, func(rep *replica.Replica, start []byte) int {
		return bytes.Compare(spanOf(rep).Start, start)
	})
}

func spanOf(rep *replica.Replica) base.Span { return rep.Visible().Descriptor.Span }

// claim takes an exclusive local lock on a range, until spanTable.release is called. It also locks
// the given spans, and the span of the range's local replica if there is one. It fails if the range
// is already claimed, or if another local range owns or has claimed any of those keys.
func (t *spanTable) claim(r base.RangeID, spans ...base.Span) error {
	return t.claimFrom(r, r, spans...)
}

// claimFrom is like claim, but claims a new range r that a split is creating. The argument `owner`
// is the range that is being split. The claimed spans are allowed to overlap that range.
func (t *spanTable) claimFrom(owner, r base.RangeID, spans ...base.Span) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, taken := t.claims[r]; taken || t.closed {
		return fault.New(fault.Busy,
			"another operation is creating, splitting or removing the replica of range %d on this node", r).OnRange(r)
	}
	if rep := t.ranges[r]; rep != nil {
		spans = append(spans, spanOf(rep))
	}
	for _, s := range spans {
		for _, rep := range t.over(s) {
			if rep.Range() != r && rep.Range() != owner {
				return overlap(r, rep.Range())
			}
		}
		if other := t.claimant(s); other != 0 {
			return overlap(r, other)
		}
	}
	t.claims[r] = claim{spans: spans}
	return nil
}

// claimant returns a range that has claimed keys of the span, or 0. The caller must hold mu.
func (t *spanTable) claimant(s base.Span) base.RangeID {
	for r, claimed := range t.claims {
		if slices.ContainsFunc(claimed.spans, s.Overlaps) {
			return r
		}
	}
	return 0
}

// begins records that a split has created the range d, which is already claimed, and that its
// replica is about to start.
func (t *spanTable) begins(d *base.RangeDescriptor) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.claims[d.Range] = claim{t.claims[d.Range].spans, d}
}

// acceptsItems reports whether this node has a replica of range r, or a split is about to create
// one.
func (t *spanTable) acceptsItems(r base.RangeID) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.ranges[r] != nil || t.claims[r].begins != nil
}

func overlap(r, other base.RangeID) error {
	return fault.New(fault.Busy,
		"on this node, the replica of range %d still owns keys that now belong to range %d",
		other, r).OnRange(r)
}

func (t *spanTable) release(r base.RangeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.claims, r)
}

func (t *spanTable) add(rep *replica.Replica) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ranges[rep.Range()] = rep
	if v := rep.Visible(); v.Applied.Index < v.Commit {
		t.replays[rep.Range()] = v.Commit
	}
	i, _ := t.search(spanOf(rep).Start)
	t.ordered = slices.Insert(t.ordered, i, rep)
	t.changes.add(rep.Range(), false)
}

// replaying reports whether a replica is still replaying its log after a restart. During the
// replay, the replica's span may be out of date, because the rest of the log may contain a split.
func (t *spanTable) replaying(rep *replica.Replica) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	v := rep.Visible()
	return v.Applied.Index < t.replays[rep.Range()] && v.Next == 0
}

func (t *spanTable) remove(r base.RangeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	rep := t.ranges[r]
	delete(t.ranges, r)
	delete(t.replays, r)
	t.ordered = slices.DeleteFunc(t.ordered, func(other *replica.Replica) bool { return other == rep })
	t.changes.add(r, false)
}

func (t *spanTable) isClosed() bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.closed
}

// close rejects all further claims. It returns false if the table was already closed.
func (t *spanTable) close() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	first := !t.closed
	t.closed = true
	return first
}
