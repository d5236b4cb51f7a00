package allocator

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// MaxMerges is the maximum number of concurrent merges.
const MaxMerges = 4

// smallPair records since when a range and its left neighbour have been small enough to merge.
type smallPair struct {
	left      base.RangeID
	leftEpoch uint64
	since     clock.Mono
}

// Mergeable returns the merges that should start now, among the ranges that this pass has visited
// (R3). It also tracks how long each pair of neighbours has been small and quiet.
func (p *Pass) Mergeable() (list []catalogue.Merge) {
	if p.MergeAfter == 0 || p.Catalogue.Automatic.Len() == 0 {
		clear(p.small)
		return nil
	}
	taken := make(map[base.RangeID]bool)
	for _, right := range p.steady {
		left := p.smallNeighbour(right)
		if left == nil {
			delete(p.small, right.Range)
			continue
		}
		pair := p.small[right.Range]
		if pair.left != left.Range || pair.leftEpoch != left.SpanEpoch {
			pair = smallPair{left.Range, left.SpanEpoch, p.now}
			p.small[right.Range] = pair
		}
		due := p.now.Sub(pair.since) >= p.MergeAfter
		overlaps := taken[left.Range] || taken[right.Range]
		if !due || overlaps || len(list)+p.Catalogue.Merges.Len() >= MaxMerges {
			continue
		}
		wait, err := p.MayMerge(left, right.RangeDescriptor)
		if err != nil {
			continue
		}
		if wait == "" {
			taken[left.Range] = true
			taken[right.Range] = true
			list = append(list, MergeOf(left, right.RangeDescriptor))
		}
	}
	if len(list) > 0 { // more merges are probably due, so do not slow the scan down
		p.fastScanLeft = p.Catalogue.Ranges.Len()
	}
	return list
}

// MergeOf returns the record of a merge of two adjacent ranges.
func MergeOf(left, right *base.RangeDescriptor) catalogue.Merge {
	return catalogue.Merge{Left: left.Range, Right: right.Range, LeftEpoch: left.SpanEpoch, RightEpoch: right.SpanEpoch}
}

// smallNeighbour returns the left neighbour of a range if the boundary between them is automatic,
// and if the merged range would be far from splitting again. Otherwise it returns nil.
func (p *Pass) smallNeighbour(right visitedRange) *base.RangeDescriptor {
	if right.Topic != 0 || p.Catalogue.Automatic.Get(catalogue.AutomaticKey(right.Span.Start)) == nil {
		return nil
	}
	d := p.Catalogue.LeftOf(right.RangeDescriptor)
	if d == nil {
		return nil
	}
	limit := p.SplitBytes(d)
	var data, disk, load uint64
	for _, x := range [...]visitedRange{p.visit(d, p.now), right} {
		if x.leader.SpanEpoch != x.SpanEpoch || x.leader.Uncounted {
			return nil
		}
		data += x.leader.Live + x.leader.Old
		disk += x.leader.Bytes
		load += x.leader.Load
	}
	// Splits go by the size on disk, which includes deleted data until a compaction drops it.
	large := data >= limit/4 || disk >= limit
	busy := p.SplitLoad != 0 && load >= p.SplitLoad/4
	if large || busy {
		return nil
	}
	return d
}

// MayMerge returns an error if two adjacent ranges cannot merge. Otherwise `wait` says why the
// merge cannot start yet, and is empty if it can.
func (p *Pass) MayMerge(left, right *base.RangeDescriptor) (wait string, err error) {
	if err := p.mergeObstacle(left, right); err != nil {
		return "", err
	}
	var disk, data uint64
	for _, d := range [...]*base.RangeDescriptor{left, right} {
		if p.Catalogue.MergeOf(d.Range) != nil {
			return fmt.Sprintf("range %d is part of another merge", d.Range), nil
		}
		leader := p.visit(d, p.now).leader
		disk += leader.Bytes
		data += leader.Live + leader.Old
		wait = cmp.Or(wait, p.unsettled(d))
	}
	if limit := p.SplitBytes(left); limit != 0 && max(disk, data) > limit {
		return "", fault.New(fault.Invalid,
			"ranges %d and %d have %d MiB together, which is above the split size of their keyspace, %d MiB",
			left.Range, right.Range, (max(disk, data)+1<<20-1)>>20, limit>>20).
			WithRemedy("raise the split size first: almanac keyspace alter NAME --split-size SIZE")
	}
	if wait == "" && p.Catalogue.Merges.Len() >= MaxMerges {
		wait = fmt.Sprintf("%d merges are already in progress", MaxMerges)
	}
	return wait, nil
}

// mergeObstacle returns an error if something prevents a merge, and will not pass within moments.
func (p *Pass) mergeObstacle(left, right *base.RangeDescriptor) error {
	k := p.Catalogue.Keyspace(left.Keyspace)
	switch {
	case k == nil || p.Catalogue.Deleting(catalogue.Deletion{Keyspace: k.ID}):
		return fault.New(fault.Invalid, "the keyspace is being deleted")
	case strings.HasSuffix(k.Name, catalogue.InterimSuffix):
		return fault.New(fault.Invalid, "keyspace %q is being restored from a backup", k.Name).
			WithRemedy("retry when the restore has finished")
	}
	for _, d := range [...]*base.RangeDescriptor{left, right} {
		if d.Protocol != base.ProtocolRaft || p.Catalogue.Protocol(d) != base.ProtocolRaft {
			return fault.New(fault.Invalid,
				"range %d is replicated by a chain, and only Raft ranges can merge", d.Range).OnRange(d.Range).
				WithRemedy("switch the keyspace to Raft first: almanac keyspace alter %s --protocol raft",
					fault.ShellQuote(k.Name))
		}
		if err := p.CheckNotRestoring(d.Range, p.now); err != nil {
			return err
		}
		if cause := p.absentReplica(d); cause != "" {
			return fault.New(fault.Invalid, "a merge needs every replica of range %d, but %s", d.Range, cause).
				OnRange(d.Range).WithRemedy("retry once `almanac cluster status` shows no problems")
		}
	}
	return nil
}

// unsettled returns the reason why a range cannot be frozen or absorb another now, or "".
func (p *Pass) unsettled(d *base.RangeDescriptor) string {
	if _, switches := p.Switching[d.Range]; switches {
		return fmt.Sprintf("range %d is changing its protocol", d.Range)
	}
	if reason := p.switchBlocker(d); reason != "" {
		return fmt.Sprintf("range %d is not ready: %s", d.Range, reason)
	}
	if len(d.Replicas) != p.wanted(d) {
		return fmt.Sprintf("range %d has %d of %d replicas", d.Range, len(d.Replicas), p.wanted(d))
	}
	return ""
}

// Aligned reports whether the ranges of a merge have caught up on the same nodes, so that the right
// one can be frozen. An error means that the merge must be given up.
func (p *Pass) Aligned(m *catalogue.Merge) (bool, error) {
	left := p.Catalogue.Range(m.Left)
	right := p.Catalogue.Range(m.Right)
	exist := left != nil && right != nil
	sameSpans := exist && left.SpanEpoch <= m.LeftEpoch && right.SpanEpoch <= m.RightEpoch
	if !sameSpans || p.Catalogue.LeftOf(right) != left {
		return false, fault.New(fault.Unavailable, "the boundaries of the ranges have changed")
	}
	if err := p.mergeObstacle(left, right); err != nil {
		return false, err
	}
	if left.SpanEpoch < m.LeftEpoch || right.SpanEpoch < m.RightEpoch {
		return false, nil // the catalogue has yet to learn of an abort
	}
	move, moves := alignment(left, right)
	if n := p.Nodes[move.To]; moves && n != nil && n.Capacity.LowDisk() {
		return false, fault.New(fault.Invalid, "node %d needs a replica of range %d, but is low on disk space",
			move.To, m.Right)
	}
	return !moves && len(left.Replicas) == len(right.Replicas) && p.unsettled(left)+p.unsettled(right) == "", nil
}

// alignment returns the next move that brings a replica of the right range to a node of the left
// range. The result `moves` is false if there is none.
func alignment(left, right *base.RangeDescriptor) (m catalogue.Move, moves bool) {
	m.Range = right.Range
	for _, r := range left.Replicas {
		own, there := right.ReplicaOn(r.Node)
		firstMissing := !there && m.To == 0
		// A learner shows which move is in progress.
		if own.Role == base.RoleLearner || firstMissing {
			m.To = r.Node
		}
	}
	if i := slices.IndexFunc(right.Replicas, func(r base.ReplicaDescriptor) bool {
		_, there := left.ReplicaOn(r.Node)
		return !there && r.Role == base.RoleVoter
	}); i >= 0 {
		m.From = right.Replicas[i].Node
	}
	return m, m.From != 0 && m.To != 0
}

// addAlignments adds the moves that merges need to those that users have requested.
func (p *Pass) addAlignments() {
	for _, m := range p.Catalogue.Merges.All() {
		if left, right := p.Catalogue.Range(m.Left), p.Catalogue.Range(m.Right); left != nil && right != nil {
			if move, moves := alignment(left, right); moves {
				p.moves[m.Right] = move
				p.dirty[m.Right] = true
			}
		}
	}
}

func (p *Pass) mergeOperator(m *catalogue.Merge) Operator {
	o := Operator{Range: m.Right, Kind: KindMerge, Ordered: m.Requested, Runs: true, Step: 2}
	o.Reason = fmt.Sprintf("it is small and quiet enough to merge into range %d", m.Left)
	if m.Requested {
		o.Reason = fmt.Sprintf("a user requested that it merge into range %d", m.Left)
	}
	_, moves := p.moves[m.Right]
	d := p.Catalogue.Range(m.Right)
	changesMembers := d != nil && !d.OnlyVoters()
	if moves || changesMembers {
		o.Step = 1
	}
	return o
}
