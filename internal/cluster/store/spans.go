package store

import (
	"bytes"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// spanTable finds the replicas of a node by range and by span. It also holds the claims of those
// who are changing them: whoever creates or destroys a replica on this node claims its range and
// span first. So no two replicas here own the same key.
type spanTable struct {
	mu     sync.RWMutex
	ranges map[base.RangeID]*replica.Replica
	// ordered has the same replicas in the order of their spans. A range may lose and win keys at
	// the end of its span, but the start never changes.
	ordered []*replica.Replica
	claims  map[base.RangeID]claim
	// replays says up to where replicas apply entries again that they had applied before a crash.
	replays map[base.RangeID]uint64
	closed  bool // it takes no more claims
	changes ChangeSet
}

// claim reserves a range on this node.
type claim struct {
	spans []base.Span
	// begins describes a range that was split off and whose replica begins in a moment: its worker
	// already takes mail for it. Nil for other claims.
	begins *base.RangeDescriptor
}

// get returns the replica of a range; nil if there is none.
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

// in returns the replicas that own a key in s.
func (t *spanTable) in(s base.Span) []*replica.Replica {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Clone(t.over(s))
}

// over returns the replicas that own a key in s. mu is held.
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

// search returns where a replica whose span starts at a key stands in ordered, or would stand.
func (t *spanTable) search(start []byte) (int, bool) {
	return slices.BinarySearchFunc(t.ordered, start, func(rep *replica.Replica, start []byte) int {
		return bytes.Compare(spanOf(rep).Start, start)
	})
}

func spanOf(rep *replica.Replica) base.Span { return rep.Visible().Descriptor.Span }

// claim reserves a range until release, with the spans and with what its replica here owns. It
// fails if someone else has claimed the range or a key of all that, or if the replica of another
// range owns such a key.
func (t *spanTable) claim(r base.RangeID, spans ...base.Span) error {
	return t.claimFrom(r, r, spans...)
}

// claimFrom is claim for a range that takes the spans from another one here.
func (t *spanTable) claimFrom(owner, r base.RangeID, spans ...base.Span) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, taken := t.claims[r]; taken || t.closed {
		return fault.New(fault.Busy, "range %d is being changed on this node", r).OnRange(r)
	}
	if rep := t.ranges[r]; rep != nil {
		spans = append(spans, spanOf(rep))
	}
	for _, s := range spans {
		for _, rep := range t.over(s) {
			if rep.Range() != r && rep.Range() != owner && !plant.On(plant.SnapshotOverRange) {
				return overlap(r, rep.Range())
			}
		}
		for other, claimed := range t.claims {
			if slices.ContainsFunc(claimed.spans, s.Overlaps) {
				return overlap(r, other)
			}
		}
	}
	t.claims[r] = claim{spans: spans}
	return nil
}

// begins says that the replica of a claimed range begins in a moment.
func (t *spanTable) begins(d *base.RangeDescriptor) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.claims[d.Range] = claim{t.claims[d.Range].spans, d}
}

// acceptsItems says whether a range has a replica here, or gets one in a moment.
func (t *spanTable) acceptsItems(r base.RangeID) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.ranges[r] != nil || t.claims[r].begins != nil
}

func overlap(r, other base.RangeID) error {
	return fault.New(fault.Busy, "range %d still owns keys of range %d on this node", other, r).OnRange(r)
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

// replaying says whether a replica may yet learn that it was split before a crash.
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

// close refuses all claims from now on. It returns false if it was called before.
func (t *spanTable) close() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	first := !t.closed
	t.closed = true
	return first
}
