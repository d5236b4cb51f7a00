package allocator

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Usage is the size of a keyspace's live data: its keys and their newest values.
type Usage struct {
	Keyspace base.KeyspaceID
	Live     uint64
}

// usage keeps a running sum of the live bytes of each keyspace.
//
// A range with a new span must count its bytes again. Until all such ranges of a keyspace have, the
// sum keeps the last values of their predecessors. Otherwise a split would briefly lift a quota, or
// count a half twice.
type usage struct {
	ranges    map[base.RangeID]rangeUsage
	keyspaces map[base.KeyspaceID]*keyspaceUsage
}

type rangeUsage struct {
	keyspace  *keyspaceUsage
	spanEpoch uint64
	live      uint64
	counted   bool
	round     uint64 // the keyspace's round in which the range got its span
}

// keyspaceUsage proceeds in rounds. A round ends when all ranges have been counted.
type keyspaceUsage struct {
	settled   uint64 // the sum over the ranges of earlier rounds
	recounted uint64 // the sum over the ranges of this round
	replaced  uint64 // the last values of the ranges that those have replaced
	uncounted int
	round     uint64
}

// sum returns the part of the keyspace's sum to which the range belongs.
func (r *rangeUsage) sum() *uint64 {
	if r.round == r.keyspace.round {
		return &r.keyspace.recounted
	}
	return &r.keyspace.settled
}

// replace records a change of a range's catalogue record. Either descriptor may be nil.
func (u usage) replace(was, is *base.RangeDescriptor) {
	sameRange := was != nil && is != nil && was.Range == is.Range
	if sameRange && was.SpanEpoch == is.SpanEpoch {
		return
	}
	if was != nil && was.Topic == 0 {
		u.remove(was.Range, was.SpanEpoch)
	}
	if is == nil || is.Topic != 0 {
		return
	}
	u.remove(is.Range, u.ranges[is.Range].spanEpoch) // its new record can precede the removal of the old one
	k := cmp.Or(u.keyspaces[is.Keyspace], &keyspaceUsage{})
	k.uncounted++
	u.keyspaces[is.Keyspace] = k
	u.ranges[is.Range] = rangeUsage{keyspace: k, spanEpoch: is.SpanEpoch, round: k.round}
}

func (u usage) remove(id base.RangeID, spanEpoch uint64) {
	r, ok := u.ranges[id]
	if !ok || r.spanEpoch != spanEpoch {
		return
	}
	delete(u.ranges, id)
	k := r.keyspace
	*r.sum() -= r.live
	if r.round != k.round {
		k.replaced += r.live
	}
	if !r.counted {
		k.uncounted--
	}
}

// update takes a range's live bytes from the most advanced replica that has counted them. It need
// not be the leader, so the sum is complete during elections.
func (u usage) update(id base.RangeID, reports []report) {
	r, ok := u.ranges[id]
	var best *report
	for i := 0; ok && i < len(reports); i++ {
		x := &reports[i]
		counted := !x.Uncounted && x.SpanEpoch == r.spanEpoch
		if counted && (best == nil || x.newerThan(best)) {
			best = x
		}
	}
	if best == nil {
		return
	}
	k := r.keyspace
	// If the range has shrunk, the unsigned difference wraps around, and the sum is still right.
	*r.sum() += best.Live - r.live
	if !r.counted {
		k.uncounted--
	}
	r.live = best.Live
	r.counted = true
	u.ranges[id] = r
}

// newerThan reports whether a replica has a later state than another. Terms cannot tell, because
// they can fall at a switch of protocols (C7). Nor can indexes alone, which fall when an operator
// recovers a chain from a stale replica.
func (r *report) newerThan(other *report) bool {
	return cmp.Or(cmp.Compare(r.ConfigEpoch, other.ConfigEpoch), cmp.Compare(r.Applied, other.Applied)) > 0
}

// endRound ends the current round if all ranges have been counted. It must not run between the
// records of one split, because the sum lacks a half then.
func (k *keyspaceUsage) endRound() {
	if k != nil && k.uncounted == 0 {
		k.settled += k.recounted
		k.recounted = 0
		k.replaced = 0
		k.round++
	}
}

// Live returns the live bytes of a keyspace. `known` is false until every range has been counted
// once in this term, and the result is then only a lower bound.
func (v *View) Live(id base.KeyspaceID) (bytes uint64, known bool) {
	k := v.usage.keyspaces[id]
	if k == nil {
		return 0, false
	}
	k.endRound()
	return k.settled + max(k.recounted, k.replaced), k.round > 0
}

// Usage returns the live bytes of all keyspaces.
func (v *View) Usage() (list []Usage) {
	for _, k := range v.Catalogue.Keyspaces.All() {
		live, _ := v.Live(k.ID)
		list = append(list, Usage{k.ID, live})
	}
	return list
}
