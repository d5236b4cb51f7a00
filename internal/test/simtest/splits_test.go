package simtest

import (
	"bytes"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

const (
	// mostSplits bounds the splits by command in a run.
	mostSplits = 8
	// mostRanges bounds the ranges of a growing cluster.
	mostRanges = 28
	// splitBytes is the size above which ranges split by themselves.
	splitBytes = 30_000
	// firstHalved is the id of the first range that placement splits off.
	firstHalved = base.RangeID(1000)
)

// learn takes note of a range as one of its replicas describes it. Replicas that lag behind tell
// nothing new. It returns false if it must look again.
func (w *World) learn(d *base.RangeDescriptor) bool {
	if d.Keyspace > base.DefaultKeyspace || d.Topic > topic {
		return true // it will be deleted, see shopClient
	}
	if last, gone := w.absorbed[d.Range]; gone {
		if d.SpanEpoch > last.SpanEpoch {
			w.violated("invariant 8: range %d has thawed although its neighbour has absorbed it", d.Range)
		}
		return true
	}
	w.learnMerges(d)
	i := slices.IndexFunc(w.ranges, func(known base.RangeDescriptor) bool { return known.Range == d.Range })
	switch {
	case i < 0:
		w.tracef("range %d is new", d.Range)
		w.ranges = append(w.ranges, *d)
		w.count.Splits++
		if d.Range >= firstHalved {
			w.count.Halved++
		}
		if d.Topic != 0 && !w.cfg.SchedulesOnly && !w.cfg.Leases && w.cfg.Jobs == 0 {
			w.load.startMembers(d.Range)
		}
	case d.SpanEpoch == w.ranges[i].SpanEpoch && d.ConfigEpoch > w.ranges[i].ConfigEpoch:
		w.tracef("range %d has members %v at epoch %d", d.Range, d.Replicas, d.ConfigEpoch)
		w.count.Changes += int(d.ConfigEpoch - w.ranges[i].ConfigEpoch)
		if d.Protocol == base.ProtocolChain {
			w.count.Records += int(d.ConfigEpoch - w.ranges[i].ConfigEpoch)
		}
		if d.Protocol != w.ranges[i].Protocol {
			w.count.Switches++
		}
		w.ranges[i] = *d
	case d.SpanEpoch > w.ranges[i].SpanEpoch:
		if !w.follows(d) {
			return false
		}
		w.past = w.ranges[i]
		w.ranges[i] = *d
	}
	return true
}

// follows says whether the range behind d is known. The new range of a split is known a moment
// after the old one, which the clients ask until then.
func (w *World) follows(d *base.RangeDescriptor) bool {
	return slices.ContainsFunc(w.ranges, func(other base.RangeDescriptor) bool {
		return bytes.Equal(other.Span.Start, d.Span.End) ||
			other.Range == d.Range && bytes.Equal(other.Span.End, d.Span.End)
	})
}

// owner returns the range that owns a logical key.
func (w *World) owner(key []byte) base.RangeDescriptor {
	var d base.RangeDescriptor
	for i := range w.ranges {
		if w.ranges[i].Span.ContainsKey(key) && w.ranges[i].SpanEpoch > d.SpanEpoch {
			d = w.ranges[i]
		}
	}
	return d
}

// route returns the range that a client believes to own a logical key. Some clients are late to
// learn of the last split.
func (w *World) route(key []byte) base.RangeDescriptor {
	if w.past.Span.ContainsKey(key) && w.past.Range != 0 && w.chance(0.1) {
		return w.past
	}
	return w.owner(key)
}

// partitionsOf returns the partitions in a range. Only ranges of the topic have any.
func (w *World) partitionsOf(r base.RangeID) []base.PartitionID {
	for i := range w.ranges {
		if w.ranges[i].Range == r {
			return partitionsIn(w.ranges[i].Span)
		}
	}
	return nil
}

func partitionsIn(s base.Span) []base.PartitionID {
	var ids []base.PartitionID
	for p := range base.Partition(partitions) {
		if id := partition(p); s.ContainsKey(keys.Partition(id)) {
			ids = append(ids, id)
		}
	}
	return ids
}

func partition(p base.Partition) base.PartitionID {
	return base.PartitionID{Topic: topic, Partition: p}
}

// splitLater splits a range now and then.
func (m *nemesis) splitLater() {
	longest := 6 * time.Second
	if m.w.cfg.Grow {
		longest = 500 * time.Millisecond
	}
	m.later(longest/12, longest, func() {
		m.split()
		m.splitLater()
	})
}

// split splits a range where both sides have something to do.
func (m *nemesis) split() {
	w := m.w
	if w.splits == mostSplits && !w.cfg.Grow || len(w.ranges) == mostRanges || !w.load.events.started {
		return
	}
	if w.hasPlacement() && !w.catalogued {
		return // The first records would omit the range, and placement would drop it.
	}
	part := keys.Partition(partition(base.Partition(w.rng.IntN(partitions))))
	last := w.keysSoFar() - 1
	switch {
	case w.cfg.Grow && (w.chance(0.9) || bytes.Equal(w.owner(part).Span.Start, part)):
		w.split(logical(keyName(w.rng.IntN(last))))
	case w.chance(0.6):
		w.split(logical(keyName(last - w.rng.IntN(keysAtOnce))))
	default:
		w.split(part)
	}
}

// split splits the range that owns a key there.
func (w *World) split(key []byte) {
	d := w.owner(key)
	if bytes.Equal(d.Span.Start, key) {
		return
	}
	w.splits++
	right := base.RangeID(100 + w.splits)
	w.tracef("nemesis: range %d is to be split at %q, for range %d", d.Range, key, right)
	body := &command.Split{Key: key, Right: right, ConfigEpoch: d.ConfigEpoch}
	w.propose(make(leaders), key, command.Header{Kind: command.KindSplit}, body, 3*time.Second,
		func(*command.Result, error) {})
}

// apart checks that no two replicas on a node own the same key (invariant 8).
func (o *watcher) apart(n *node, all []*replica.Visible) {
	slices.SortFunc(all, func(a, b *replica.Visible) int {
		return bytes.Compare(a.Descriptor.Span.Start, b.Descriptor.Span.Start)
	})
	for i := 1; i < len(all); i++ {
		if a, b := all[i-1].Descriptor, all[i].Descriptor; a.Span.Overlaps(b.Span) {
			o.w.violated("invariant 8: on node %d range %d at span epoch %d and range %d at %d own the same key",
				n.id, a.Range, a.SpanEpoch, b.Range, b.SpanEpoch)
		}
	}
}

// alone checks that of all replicas that could serve, only this one owns its keys (invariant 8).
func (o *watcher) alone(n *node, v *replica.Visible) {
	if !o.serves(v) {
		return
	}
	for _, other := range o.w.nodes {
		for _, p := range other.seen {
			if u := p.visible; other != n && other.up && u.Descriptor.Span.Overlaps(v.Descriptor.Span) && o.serves(u) {
				o.w.violated("invariant 8: node %d serves %+v, and node %d %+v",
					n.id, *v.Descriptor, other.id, *u.Descriptor)
			}
		}
	}
}

// serves says whether a replica could serve: it leads, has applied all that it knows to be
// committed, and a majority is still in its term.
func (o *watcher) serves(v *replica.Visible) bool {
	if !v.Serving || v.Applied.Index < v.Commit || v.FrozenFor != 0 {
		return false
	}
	voters, with := 0, 0
	for _, r := range v.Descriptor.Replicas {
		if !r.Role.IsNewVoter() {
			continue
		}
		voters++
		if p := o.w.node(r.Node).seen[v.Descriptor.Range]; p != nil && o.w.node(r.Node).up && p.term == v.Term {
			with++
		}
	}
	return with > voters/2
}

// expected says whether a command may be answered with an error that means no harm: another try did
// the same before.
func expected(k command.Kind, err error) bool {
	switch k {
	case command.KindSplit:
		return fault.KindOf(err) == fault.Invalid
	case command.KindSetGCThreshold:
		return fault.KindOf(err) == fault.Compacted
	case command.KindUpdate:
		return fault.KindOf(err) == fault.Conflict || fault.KindOf(err) == fault.Compacted
	}
	return false
}
