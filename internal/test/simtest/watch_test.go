package simtest

import (
	"cmp"
	"hash/fnv"
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// watcher checks every replica after each of its turns.
type watcher struct {
	w       *World
	entries map[base.RangeID]map[uint64]seenEntry
	leaders map[rangeTerm]base.NodeID
	cursors map[groupAt]*cursorLine

	catalogueAt base.Timestamp // when the catalogue was last looked at
}

type seenEntry struct {
	term uint64
	sum  uint64
	node base.NodeID
}

type rangeTerm struct {
	r    base.RangeID
	term uint64
}

type groupAt struct {
	r         base.RangeID // whose indexes count
	partition base.PartitionID
	group     base.GroupID
	reset     uint64 // generation of the restless group; 0 for others
}

// progress is what the watcher has seen of a replica since its start.
type progress struct {
	visible *replica.Visible
	learned bool // the range is known like this
	applied uint64
	term    uint64
	first   uint64
	stamp   base.Timestamp
	clock   base.Timestamp
}

func (o *watcher) init(w *World) {
	o.w = w
	o.entries = make(map[base.RangeID]map[uint64]seenEntry)
	o.leaders = make(map[rangeTerm]base.NodeID)
	o.cursors = make(map[groupAt]*cursorLine)
}

// turned checks a node after one of its turns.
func (o *watcher) turned(n *node) {
	all, moved := n.store.Replicas(), false
	for _, v := range all {
		if p := n.seen[v.Descriptor.Range]; p != nil && p.visible == v && p.learned && p.applied == v.Applied.Index {
			continue
		} else if p == nil || p.visible.Descriptor != v.Descriptor || p.visible.Serving != v.Serving {
			defer o.alone(n, v)
			moved = true
		}
		learned := o.w.learn(v.Descriptor)
		o.w.missing.noteState(n, v.Descriptor)
		o.replica(n, v)
		n.seen[v.Descriptor.Range].learned = learned
		if v.Descriptor.Range == base.SystemRange {
			o.covered(n, v)
		}
	}
	if moved {
		o.apart(n, all)
	}
}

func (o *watcher) replica(n *node, v *replica.Visible) {
	r := v.Descriptor.Range
	p := n.seen[r]
	if p == nil || p.visible.Replica != v.Replica { // one that was removed may have voted in a later term
		// Entries that were on disk at the start were applied in an earlier life.
		p = &progress{applied: n.logs.Log(r).First() - 1}
		n.seen[r] = p
	}
	if was := p.visible; was != nil && v.IsLeader && v.Descriptor.Protocol == base.ProtocolChain &&
		v.Place.Epoch > was.Place.Epoch && v.Last > v.Applied.Index+1 {
		o.w.count.Amid++ // there is more than the entry about the record
	}
	if was := p.visible; v.Locks > 0 || was != nil && was.Locks > 0 {
		o.locks(n, v)
	}
	if was := p.visible; was != nil && v.Old < was.Old && v.Descriptor == was.Descriptor {
		o.w.count.Collected++
	}
	if was := p.visible; was != nil && was.Descriptor.Protocol != v.Descriptor.Protocol {
		p.term = was.Applied.Term // Elections after the seal do not bind the next protocol (C7).
	}
	p.visible = v
	if v.IsLeader {
		o.leader(n, r, v.Term)
	}
	if v.Applied.Index < p.applied || v.Term < p.term {
		o.w.violated("range %d on node %d went back from index %d, term %d to %d, %d",
			r, n.id, p.applied, p.term, v.Applied.Index, v.Term)
	}
	p.term = v.Term
	if v.LastTimestamp < p.stamp || v.Clock < p.clock {
		o.w.violated("K3: range %d on node %d fell from stamp %v, clock %v to %v, %v",
			r, n.id, p.stamp, p.clock, v.LastTimestamp, v.Clock)
	}
	p.stamp, p.clock = v.LastTimestamp, v.Clock
	if first := n.logs.Log(r).First(); first > p.first {
		if p.first != 0 {
			o.w.count.Truncations++
		}
		p.first = first
	}
	if v.Applied.Index > p.applied && logHolds(n.logs.Log(r), v.Applied) {
		o.applied(n, r, p.applied+1, v.Applied.Index)
		o.w.count.Applied += int(v.Applied.Index - p.applied)
		p.applied = v.Applied.Index
		o.groups(n, v)
	}
}

// logHolds says whether a log has the applied entry. If the log ends below it or has another
// entry there, it must still be reset for an installed snapshot (S4).
func logHolds(l *logstore.Log, applied base.LogMark) bool {
	if applied.Index > l.Last() || applied.Index+1 < l.First() {
		return false
	}
	term, err := l.Term(applied.Index)
	return err == nil && term == applied.Term
}

// locks compares how many locks of transactions a replica counts with what there is.
func (o *watcher) locks(n *node, v *replica.Visible) {
	count := mvcc.CountLocks
	if v.Descriptor.Topic != 0 {
		count = timeline.CountIntents
	}
	if there, err := count(n.state, v.Descriptor.Span); err != nil || there != v.Locks {
		o.w.violated("K11: node %d at index %d counts %d locks in range %d, which has %d: %v",
			n.id, v.Applied.Index, v.Locks, v.Descriptor.Range, there, err)
	}
}

// leader checks that a term has at most one orderer.
func (o *watcher) leader(n *node, r base.RangeID, term uint64) {
	k := rangeTerm{r, term}
	switch was, ok := o.leaders[k]; {
	case !ok:
		o.leaders[k] = n.id
		o.w.count.Leaders++
	case was != n.id:
		o.w.violated("range %d has two orderers in term %d: nodes %d and %d", r, term, was, n.id)
	}
}

// applied compares the entries that a replica applied with those of the others (invariant 7).
func (o *watcher) applied(n *node, r base.RangeID, from, to uint64) {
	if o.w.gaveUp(r, n) {
		return
	}
	l := n.logs.Log(r)
	from = max(from, l.First())
	known := o.entries[r]
	if known == nil {
		known = make(map[uint64]seenEntry)
		o.entries[r] = known
	}
	for from <= to {
		entries, err := l.Entries(from, to+1, 1<<20)
		if err != nil {
			o.w.violated("node %d cannot read what range %d applied at %d: %v", n.id, r, from, err)
			return
		}
		for i := range entries {
			e := &entries[i]
			s := seenEntry{term: e.Term, sum: sum(byte(e.Type), e.Data), node: n.id}
			was, ok := known[e.Index]
			if ok && (was.term != s.term || was.sum != s.sum) {
				o.w.violated("invariant 7: range %d at %d: node %d applied term %d, %x; node %d term %d, %x",
					r, e.Index, was.node, was.term, was.sum, n.id, s.term, s.sum)
			}
			if !ok {
				known[e.Index] = s
				o.w.trace.note(s.sum)
			}
		}
		from += uint64(len(entries))
	}
}

func sum(t byte, data []byte) uint64 {
	h := fnv.New64a()
	_, _ = h.Write([]byte{t})
	_, _ = h.Write(data)
	return h.Sum64()
}

// groups checks the cursors of all groups (invariant 5).
func (o *watcher) groups(n *node, v *replica.Visible) {
	for _, p := range partitionsIn(v.Descriptor.Span) {
		o.counts(n, v, p)
		o.w.load.guards.look(n, v.Clock.Millis(), p)
		for _, g := range allGroups {
			rec, ok, err := timeline.ReadGroup(n.state, p, g)
			if err != nil {
				o.w.violated("node %d cannot read group %d of partition %v: %v", n.id, g, p, err)
				return
			}
			if !ok {
				continue
			}
			k := groupAt{r: v.Descriptor.Range, partition: p, group: g}
			if g == restless {
				k.reset = rec.Generation
			}
			line := o.cursors[k]
			if line == nil {
				line = &cursorLine{}
				o.cursors[k] = line
			}
			if low, high, ok := line.add(v.Applied.Index, rec.Cursor); !ok {
				o.w.violated("invariant 5: group %d in partition %v: node %d at index %d has its cursor at %v, not "+
					"between %v and %v",
					g, p, n.id, v.Applied.Index, rec.Cursor, low, high)
			}
		}
	}
}

// cursorLine has the known positions of a cursor by applied index.
type cursorLine struct{ points []cursorPoint }

type cursorPoint struct {
	index  uint64
	cursor base.Position
}

// add adds a position. It returns false if the cursor would fall.
func (l *cursorLine) add(index uint64, c base.Position) (low, high base.Position, ok bool) {
	i, found := slices.BinarySearchFunc(l.points, index, func(p cursorPoint, i uint64) int {
		return cmp.Compare(p.index, i)
	})
	if found {
		low = l.points[i].cursor
		return low, low, low == c
	}
	if i > 0 {
		low = l.points[i-1].cursor
	}
	if high = c; i < len(l.points) {
		high = l.points[i].cursor
	}
	if c.Compare(low) < 0 || c.Compare(high) > 0 {
		return low, high, false
	}
	l.points = slices.Insert(l.points, i, cursorPoint{index, c})
	return low, high, true
}
