package allocator

import (
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A cluster may have a million ranges, so no look sees all of them. View counts the replicas of
// each node when a record or a report changes. It opens a range that may have something to do. A
// look sees the open ranges, and goes through the others in turn. Once it has seen all since the
// last change, it takes its time.

const (
	// maxScanPerPass is how many ranges a look sees besides the open ones, at most.
	maxScanPerPass = 8 << 10
	// A look sees minIdleScan of them while nothing changes, or more, so that it has seen all after
	// idleScanPasses looks.
	minIdleScan    = 1 << 7
	idleScanPasses = 1 << 4
)

// tally counts the members that ranges have on a node, as the catalogue says.
type tally struct{ replicas, learners, heads, tails int }

// NewView returns the view at the beginning of a term, when placement knows nothing yet.
func NewView(since clock.Mono, deadAfter time.Duration) *View {
	v := &View{
		Catalogue: catalogue.NewMemory(),
		Since:     since,
		DeadAfter: deadAfter,
		Nodes:     make(map[base.NodeID]*Node),
		Moved:     make(map[base.RangeID]Moved),
		Told:      make(map[base.RangeID]*base.RangeDescriptor),
		Leases:    NewLeases(LeaseLength, since),
		Pasts:     make(ChainPasts),
		Passing:   make(map[base.RangeID]ProtocolChange),
		reports:   make(reports),
		tallies:   make(map[base.NodeID]tally),
		dirty:     make(map[base.RangeID]bool),
		scanLimit: maxScanPerPass,
	}
	v.Catalogue.RangeChanged = func(was, is *base.RangeDescriptor) {
		v.tally(was, -1)
		v.tally(is, 1)
		if is != nil && slices.ContainsFunc(is.Replicas, func(r base.ReplicaDescriptor) bool {
			return !r.Role.Settled()
		}) {
			v.dirty[is.Range] = true
		}
		if is == nil || was != nil && was.Protocol != is.Protocol {
			delete(v.Pasts, was.Range)
		}
	}
	return v
}

// tally counts the members of a range that comes or goes. Their nodes may have to create or remove
// replicas.
func (v *View) tally(d *base.RangeDescriptor, by int) {
	if d == nil {
		return
	}
	head, tail := d.Ends()
	for _, r := range d.Replicas {
		t := v.tallies[r.Node]
		if t.replicas += by; r.Role == base.RoleLearner {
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

// report is what a node reports of its replica.
type report struct {
	node base.NodeID
	Replica
}

// reports are what nodes report of each range. Ranges whose keys are side by side often have
// successive ids, so a look, which goes by keys, finds their reports faster on pages than in a map
// of all ranges.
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

// find returns the index of a node's report; -1 if there is none.
func find(list []report, of base.NodeID) int {
	for i := range list {
		if list[i].node == of {
			return i
		}
	}
	return -1
}

// Report takes the replicas that a node reports, and the ranges of which it has none any more. A
// full report lists all replicas, others those that changed.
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
		list[i].Replica = r
		v.nodesChanged = v.nodesChanged || r.IsLeader != was.IsLeader
		if r.IsLeader && v.Split != 0 && r.Bytes > v.Split || r.Active != was.Active || r.WaitsFor != 0 || r.Next != 0 {
			v.dirty[r.Range] = true
		}
	}
	for _, id := range gone {
		v.drop(n, from, id)
	}
	return n
}

// Forget drops all that a node has reported.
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
		v.reports.set(id, slices.Delete(list, i, i+1))
	}
	delete(n.holds, id)
	v.dirty[id] = true
}

// markNodeDirty opens the ranges of a node.
func (v *View) markNodeDirty(of base.NodeID) {
	if n := v.Nodes[of]; n != nil {
		for id := range n.holds {
			v.dirty[id] = true
		}
	}
}

// applyChange notes how a replica has changed.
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
	if was.IsLeader != is.IsLeader || was.Replica != is.Replica || was.SpanEpoch != is.SpanEpoch ||
		was.ConfigEpoch != is.ConfigEpoch || was.Next != is.Next || was.Active != is.Active {
		n.needsReview[is.Range] = true
	}
}

// replica returns what a node reports of its replica of a range. Its id is 0 if there is none.
func (v *View) replica(on base.NodeID, id base.RangeID) Replica {
	list := v.reports.of(id)
	if i := find(list, on); i >= 0 {
		return list[i].Replica
	}
	return Replica{}
}

// Replicas returns the replicas of ranges, by node.
func (v *View) Replicas(of iter.Seq[*base.RangeDescriptor]) map[base.NodeID][]Replica {
	all := make(map[base.NodeID][]Replica)
	for d := range of {
		for _, r := range v.reports.of(d.Range) {
			all[r.node] = append(all[r.node], r.Replica)
		}
	}
	return all
}

// rangesToVisit returns the ranges that the next look sees: the open ones, by id, and then others, by key.
func (v *View) rangesToVisit() (list []*base.RangeDescriptor) {
	v.dirty[base.SystemRange] = true // nothing works without it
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
		v.nodesChanged, v.catalogueChanges, v.fastScanLeft = false, v.Catalogue.Changes, v.Catalogue.Ranges.Len()
	}
	n, atOnce := 0, v.scanLimit
	if v.fastScanLeft <= 0 {
		atOnce = min(atOnce, max(minIdleScan, v.Catalogue.Ranges.Len()/idleScanPasses))
	}
	defer func() { v.fastScanLeft -= n }()
	for d := range v.Catalogue.Ranges.In(others) {
		if n++; n > atOnce {
			v.scanCursor = catalogue.RangeKey(d.Span)
			break
		}
		if !v.dirty[d.Range] {
			list = append(list, d)
		}
	}
	return list
}

// visit returns a range with what its orderer reports. If a member reports no replica, Review will
// look why.
func (v *View) visit(d *base.RangeDescriptor, now clock.Mono) visitedRange {
	list := v.reports.of(d.Range)
	for _, r := range d.Replicas {
		if find(list, r.Node) < 0 && v.Nodes[r.Node] != nil {
			v.Nodes[r.Node].needsReview[d.Range] = true
		}
	}
	return visitedRange{d, v.leaderReport(list, now)}
}

// noLeader stands for the orderer of a range that has none.
var noLeader report

// leaderReport returns the report of the replica that orders its range. If two nodes say for a moment
// that they do, the one with the higher term is right.
func (v *View) leaderReport(of []report, now clock.Mono) *report {
	best := &noLeader
	for i := range of {
		if r := &of[i]; r.IsLeader && r.Term > best.Term && v.Alive(r.node, now) {
			best = r
		}
	}
	return best
}

// Leader returns the node that orders a range, as far as the reports say; 0 if none does.
func (v *View) Leader(id base.RangeID, now clock.Mono) base.NodeID {
	return v.leaderReport(v.reports.of(id), now).node
}
