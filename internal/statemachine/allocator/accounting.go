package allocator

import (
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A cluster may have a million ranges, so a planning pass cannot visit all of them. Instead, the
// View works incrementally. Whenever a catalogue record or a report changes, it updates the replica
// count of each affected node. It also marks the ranges that may need work as dirty.
//
// Each pass visits all dirty ranges, and a round-robin batch of the other ranges. The batches get
// smaller once every range has been visited since the cluster last changed.

const (
	// maxScanPerPass limits how many ranges a planning pass checks. Ranges that are marked as dirty
	// do not count against the limit.
	maxScanPerPass = 8 << 10
	// While the cluster is unchanged, each planning pass checks fewer ranges. The number is chosen
	// so that a full scan takes idleScanPasses passes. It is always between minIdleScan and
	// maxScanPerPass.
	minIdleScan    = 1 << 7
	idleScanPasses = 1 << 4
)

// tally counts the replicas that the catalogue assigns to one node.
type tally struct {
	replicas, learners, heads, tails int
	memory                           int64 // see ReplicaMemory
}

// NewView returns an empty View for a new leader of the placement service. The argument `since` is
// when that leader's term began. The argument `deadAfter` is how long a node can stay silent before
// it counts as dead.
func NewView(since clock.Mono, deadAfter time.Duration) *View {
	v := &View{
		Catalogue: catalogue.NewMemory(),
		Since:     since,
		DeadAfter: deadAfter,
		Nodes:     make(map[base.NodeID]*Node),
		Moved:     make(map[base.RangeID]Moved),
		Reported:  make(map[base.RangeID]*base.RangeDescriptor),
		Queued:    make(map[base.RangeID]base.NodeID),
		Leases:    NewLeases(LeaseLength, since),
		Pasts:     make(ChainPasts),
		Switching: make(map[base.RangeID]ProtocolChange),
		small:     make(map[base.RangeID]smallPair),
		activity:  make(map[base.TopicID]activity),
		swaps:     make(map[base.RangeID]pendingSwap),
		reports:   make(reports),
		usage:     usage{make(map[base.RangeID]rangeUsage), make(map[base.KeyspaceID]*keyspaceUsage)},
		tallies:   make(map[base.NodeID]tally),
		owners:    make(map[owner]*ownerTally),
		dirty:     make(map[base.RangeID]bool),
		scanLimit: maxScanPerPass,
	}
	v.Catalogue.RangeChanged = func(was, is *base.RangeDescriptor) {
		v.tally(was, -1)
		v.tally(is, 1)
		v.usage.replace(was, is)
		if is != nil {
			v.usage.update(is.Range, v.reports.of(is.Range))
		}
		if is != nil && slices.ContainsFunc(is.Replicas, func(r base.ReplicaDescriptor) bool {
			return !r.Role.Settled()
		}) {
			v.dirty[is.Range] = true
		}
		switched := is != nil && was != nil && was.Protocol != is.Protocol
		if is == nil || switched {
			delete(v.Pasts, was.Range)
		}
		if was != nil {
			delete(v.small, was.Range)
		}
	}
	return v
}

// tally adds the replicas of range d to the per-node replica counts, or subtracts them. The
// argument `by` is 1 to add and -1 to subtract. The affected nodes may have to create or remove a
// replica, so tally also marks the range for View.Review to check on each of them.
func (v *View) tally(d *base.RangeDescriptor, by int) {
	if d == nil {
		return
	}
	v.tallyOwner(d, by)
	head, tail := d.Ends()
	memory := int64(by) * memoryOf(d)
	for _, r := range d.Replicas {
		t := v.tallies[r.Node]
		t.replicas += by
		t.memory += memory
		if r.Role == base.RoleLearner {
			t.learners += by
		}
		if r.Node == head {
			t.heads += by
		}
		if r.Node == tail {
			t.tails += by
		}
		v.tallies[r.Node] = t
		if n := v.Nodes[r.Node]; n != nil {
			n.needsReview[d.Range] = true
		}
	}
}

// report is the state of one replica, together with the node that reported it.
type report struct {
	node base.NodeID
	Replica
}

// reports holds the replica reports of each range, in fixed-size pages that are indexed by range
// ID. This is faster than one large map. A planning pass visits ranges in key order, and adjacent
// ranges often have consecutive IDs, so successive lookups tend to hit the same page.
type reports map[base.RangeID]*[pageSize][]report

const pageSize = 256

func (all reports) of(id base.RangeID) []report {
	if page := all[id/pageSize]; page != nil {
		return page[id%pageSize]
	}
	return nil
}

func (all reports) set(id base.RangeID, list []report) {
	if all[id/pageSize] == nil {
		all[id/pageSize] = new([pageSize][]report)
	}
	all[id/pageSize][id%pageSize] = list
}

// find returns the index of a node's report in list, or -1 if there is none.
func find(list []report, of base.NodeID) int {
	for i := range list {
		if list[i].node == of {
			return i
		}
	}
	return -1
}

// Report records a node's heartbeat, and returns the View's entry for that node. If `full` is true,
// `replicas` lists all of the node's replicas. Otherwise it lists only those that changed. `gone`
// lists the ranges for which the node no longer has a replica.
func (v *View) Report(from base.NodeID, full bool, replicas []Replica, gone []base.RangeID) *Node {
	n := v.Nodes[from]
	if full || n == nil {
		v.Forget(from)
		n = &Node{holds: make(map[base.RangeID]bool, len(replicas)), needsReview: make(map[base.RangeID]bool)}
		v.Nodes[from] = n
	}
	for _, r := range replicas {
		list := v.reports.of(r.Range)
		i := find(list, from)
		if i < 0 {
			i = len(list)
			list = slices.Concat(list, []report{{node: from}})
			v.reports.set(r.Range, list)
			n.holds[r.Range] = true
		}
		was := list[i].Replica
		n.applyChange(was, r)
		v.tallyLeader(from, was, r)
		list[i].Replica = r
		v.usage.update(r.Range, list)
		v.usage.ranges[r.Range].keyspace.endRound()
		v.nodesChanged = v.nodesChanged || r.IsLeader != was.IsLeader
		if v.mayNeedWork(&was, &r) {
			v.dirty[r.Range] = true
		}
		if r.Load != 0 && was.Load == 0 {
			v.dirty[r.Range] = true // The scan could miss a short burst, which Pass.Growing must see.
		}
	}
	for _, id := range gone {
		v.drop(n, from, id)
	}
	return n
}

// mayNeedWork reports whether the next planning pass should visit a range, because the report of
// one of its replicas has changed from `was` to `is`.
func (v *View) mayNeedWork(was, is *Replica) bool {
	large := is.IsLeader && v.Split != 0 && is.Bytes > v.Split
	busy := v.SplitLoad != 0 && is.Load >= v.SplitLoad/4
	if large || busy {
		return true
	}
	chainDisturbed := is.Active != was.Active || is.WaitsFor != 0
	fellAsleep := is.Asleep && !was.Asleep
	sealed := is.Next != 0
	return chainDisturbed || fellAsleep || sealed
}

// Forget drops everything that a node has reported.
func (v *View) Forget(id base.NodeID) {
	if n := v.Nodes[id]; n != nil {
		for r := range n.holds {
			v.drop(n, id, r)
		}
		delete(v.Nodes, id)
	}
}

func (v *View) drop(n *Node, from base.NodeID, id base.RangeID) {
	list := v.reports.of(id)
	if i := find(list, from); i >= 0 {
		n.applyChange(list[i].Replica, Replica{Range: id})
		v.tallyLeader(from, list[i].Replica, Replica{Range: id})
		v.reports.set(id, slices.Delete(list, i, i+1))
	}
	delete(n.holds, id)
	v.dirty[id] = true
}

// markNodeDirty makes the next planning pass visit every range that has a replica on the given
// node.
func (v *View) markNodeDirty(of base.NodeID) {
	if n := v.Nodes[of]; n != nil {
		for id := range n.holds {
			v.dirty[id] = true
		}
	}
}

// applyChange updates the node's counters after the node has reported a new state for one replica.
// `was` is the old state, and `is` is the new one. If the node may need an instruction as a result,
// applyChange also marks the range for View.Review. That method compares the node's replicas with
// the catalogue.
func (n *Node) applyChange(was, is Replica) {
	if was.IsLeader {
		n.leaders--
	}
	if is.IsLeader {
		n.leaders++
	}
	if was.Active {
		n.active--
	}
	if is.Active {
		n.active++
	}
	n.bytes += is.Bytes - was.Bytes
	n.load += is.Load - was.Load
	roleChanged := was.IsLeader != is.IsLeader || was.Active != is.Active
	recordChanged := was.SpanEpoch != is.SpanEpoch || was.ConfigEpoch != is.ConfigEpoch || was.Next != is.Next
	if was.Replica != is.Replica || roleChanged || recordChanged {
		n.needsReview[is.Range] = true
	}
}

// replica returns the reported state of a range's replica on a node, or the zero Replica if the
// node has reported none.
func (v *View) replica(on base.NodeID, id base.RangeID) Replica {
	list := v.reports.of(id)
	if i := find(list, on); i >= 0 {
		return list[i].Replica
	}
	return Replica{}
}

// Replicas returns the reported replicas of the given ranges, grouped by node.
func (v *View) Replicas(of iter.Seq[*base.RangeDescriptor]) map[base.NodeID][]Replica {
	all := make(map[base.NodeID][]Replica)
	for d := range of {
		for _, r := range v.reports.of(d.Range) {
			all[r.node] = append(all[r.node], r.Replica)
		}
	}
	return all
}

// rangesToVisit returns the ranges for the next planning pass. The list starts with the ranges that
// are marked as dirty, in ID order. It continues with a batch of the other ranges, in key order.
// Successive calls cycle through those other ranges.
func (v *View) rangesToVisit() (list []*base.RangeDescriptor) {
	v.dirty[base.SystemRange] = true // always visited, because the whole cluster depends on it
	for _, m := range v.Catalogue.Moves.All() {
		v.dirty[m.Range] = true
	}
	for _, id := range slices.Sorted(maps.Keys(v.dirty)) {
		if d := v.Catalogue.Range(id); d != nil {
			list = append(list, d)
		} else {
			delete(v.dirty, id)
		}
	}
	others := catalogue.RangesSpan()
	if v.scanCursor != nil {
		others.Start = v.scanCursor
	}
	v.scanCursor = nil
	if v.nodesChanged || v.catalogueChanges != v.Catalogue.Changes {
		// The change may affect any range, so all of them are scanned once at the full rate.
		v.nodesChanged = false
		v.catalogueChanges = v.Catalogue.Changes
		v.fastScanLeft = v.Catalogue.Ranges.Len()
	}
	n := 0
	atOnce := v.scanLimit
	if v.fastScanLeft <= 0 {
		atOnce = min(atOnce, max(minIdleScan, v.Catalogue.Ranges.Len()/idleScanPasses))
	}
	defer func() { v.fastScanLeft -= n }()
	for d := range v.Catalogue.Ranges.In(others) {
		n++
		if n > atOnce {
			v.scanCursor = catalogue.RangeKey(d.Span)
			break
		}
		if !v.dirty[d.Range] {
			list = append(list, d)
		}
	}
	return list
}

// visit pairs a range with the report of its leader. It also checks that each node has reported the
// replica that the catalogue assigns to it. If a node has not, visit marks the range for the next
// View.Review of that node.
func (v *View) visit(d *base.RangeDescriptor, now clock.Mono) visitedRange {
	list := v.reports.of(d.Range)
	for _, r := range d.Replicas {
		if find(list, r.Node) < 0 && v.Nodes[r.Node] != nil {
			v.Nodes[r.Node].needsReview[d.Range] = true
		}
	}
	return visitedRange{d, v.leaderReport(list, now), v.domains(d), v.siblings(d)}
}

// noLeader is an empty report. It is used in place of the leader's report if a range has no leader.
var noLeader report

// leaderReport returns the report of the range's leader, or noLeader if no live node reports one.
// If two nodes briefly both claim leadership, the higher term wins.
func (v *View) leaderReport(of []report, now clock.Mono) *report {
	best := &noLeader
	for i := range of {
		if r := &of[i]; r.IsLeader && r.Term > best.Term && v.Alive(r.node, now) {
			best = r
		}
	}
	return best
}

// Leader returns the node that leads a range according to the latest reports, or 0 if there is
// none.
func (v *View) Leader(id base.RangeID, now clock.Mono) base.NodeID {
	return v.leaderReport(v.reports.of(id), now).node
}

// CheckNotRestoring returns an error if a range's leader has reported a restore in progress.
func (v *View) CheckNotRestoring(id base.RangeID, now clock.Mono) error {
	if !v.leaderReport(v.reports.of(id), now).Restoring {
		return nil
	}
	return fault.New(fault.Invalid, "range %d is being restored from a backup", id).OnRange(id).
		WithRemedy("retry when the restore has finished; if it failed, see `almanac restore --help`")
}
