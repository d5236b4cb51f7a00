package simtest

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// Some events have a guard (E9), which looks at lists that other clients write and delete all the
// time. The nodes decide about them as real ones do. guardBook looks at each replica for what was
// decided, and reads the lists as they were at that revision.
type guardBook struct {
	w       *World
	all     map[string]*guarded
	watched [partitions][]*guarded
	reading int // guards whose lists are being read
}

// guarded is an event with a guard.
type guarded struct {
	id        string
	partition base.Partition
	asked     clock.Mono // when somebody began to publish it
	lists     []int      // that must exist, or be absent
	exist     []bool
	shop      base.KeyspaceID // whose order it looks at instead of lists, and which is deleted under way; 0: none
	at        base.Position   // where it was seen
	decided   base.Timestamp  // 0: not yet, as far as anybody has seen
	skipped   bool
	refuted   bool       // a node has found the guard false, but may not have committed that
	seen      clock.Mono // when the first replica had decided
}

func (b *guardBook) idle() bool     { return b.reading == 0 }
func (b *guardBook) String() string { return "the client that reads what guards have looked at" }

// guard gives an event a guard.
func (b *guardBook) guard(e *timeline.NewEvent, p base.Partition) {
	w := b.w
	g := &guarded{id: e.MessageID, partition: p, asked: w.mono()}
	only := mvcc.Guard{Keyspace: base.DefaultKeyspace}
	for _, i := range w.rng.Perm(lists)[:1+w.rng.IntN(2)] {
		c, exists := mvcc.Compare{Span: base.PointSpan(logical(list(i))), Target: mvcc.TargetVersion}, w.chance(0.7)
		if exists {
			c.Relation = mvcc.Greater
		}
		only.Compares, g.lists, g.exist = append(only.Compares, c), append(g.lists, i), append(g.exist, exists)
	}
	if shop := w.load.shop; shop != nil && shop.open && shop.keyspace != 0 && w.chance(0.3) {
		only.Keyspace, only.Compares, g.shop, g.lists, g.exist = shop.keyspace, only.Compares[:1], shop.keyspace, nil,
			g.exist[:1]
		only.Compares[0].Span = base.PointSpan(keys.User(shop.keyspace, []byte("order")))
	}
	e.OnlyIf = only.Append(nil)
	b.all[g.id] = g
	b.watched[p] = append(b.watched[p], g)
}

// look looks what a replica says of the guards in a partition.
func (b *guardBook) look(n *node, clockMS int64, p base.PartitionID) {
	w := b.w
	b.watched[p.Partition] = slices.DeleteFunc(b.watched[p.Partition], func(g *guarded) bool {
		e, ok, err := timeline.ReadEvent(n.state, p, g.at)
		if !ok && err == nil { // it may have moved
			var f timeline.Found
			if f, ok, err = timeline.Find(n.state, p, clockMS, new(refTo(g.id))); ok {
				e, g.at = f.Event, f.Position
			}
		}
		if err != nil {
			w.violated("node %d cannot read the event %s: %v", n.id, g.id, err)
		}
		if ok {
			b.decides(g, &e)
		}
		// One batch of entries can skip an old event and delete it, so no replica shows the
		// decision.
		if !ok && g.refuted && g.decided == 0 && g.at.DueMS+topicPolicy.RetentionMS <= clockMS {
			b.noteSkipped(g, g.at)
			return true
		}
		if g.decided != 0 { // if anybody decides again, he does so soon
			return w.mono().Sub(g.seen) > 5*time.Second
		}
		// it was not published, as far as anybody knows, or is cancelled
		never := !w.load.events.owed[eventFor{g.id, groups[0]}]
		return !ok && never && w.mono().Sub(g.asked) > 20*time.Second
	})
}

// decides takes note of what a replica or a delivery says of an event.
func (b *guardBook) decides(g *guarded, e *timeline.Event) {
	w, skipped := b.w, e.Flags&timeline.FlagSkipped != 0
	switch {
	case e.Undecided():
	case g.decided == 0:
		g.decided, g.skipped, g.seen = e.Decided, skipped, w.mono()
		w.tracef("the guard of %s was decided at %v, skipped %v", g.id, g.decided, skipped)
		w.count.Guards++
		if e.Decided.Millis() < e.Position.DueMS {
			w.violated("E9: the guard of %s was decided at %v, and the event is due at %v", g.id, e.Decided, e.Position)
		}
		if skipped {
			b.noteSkipped(g, e.Position)
		}
		if g.shop == 0 {
			b.reading++
			b.judge(g)
		} else if gone, ok := w.load.shop.gone[g.shop]; ok && g.decided > gone {
			w.count.GuardsOfGone++
			if g.exist[0] != skipped {
				w.violated("E9: the guard of %s was decided at %v, skipped %v, and its keyspace was gone at %v",
					g.id, g.decided, skipped, gone)
			}
		}
	case g.decided != e.Decided || g.skipped != skipped:
		w.violated("E9: the guard of %s was decided at %v, skipped %v, and also at %v, skipped %v",
			g.id, g.decided, g.skipped, e.Decided, skipped)
	}
}

// noteSkipped records that no group may receive an event.
func (b *guardBook) noteSkipped(g *guarded, at base.Position) {
	w := b.w
	g.skipped = true
	w.count.Skipped++
	w.load.events.cancelled(g.id)
	w.rec.Cancelled(lincheck.Cancel{EventID: eventID(g.id)})
	w.load.events.order.changes(knownEvent{g.id, g.partition, at})
	w.load.restless.changes(g.id)
}

// noteEvaluated records the decisions that a node is about to commit.
func (b *guardBook) noteEvaluated(items []timeline.Item) {
	for _, it := range items {
		if it.Partition.Topic != topic || !it.Decide.Skip {
			continue
		}
		for _, g := range b.watched[it.Partition.Partition] {
			g.refuted = g.refuted || g.at == it.Decide.Position
		}
	}
}

// judge reads the lists at the revision that decided.
func (b *guardBook) judge(g *guarded) {
	w := b.w
	reads := make([]mvcc.Op, len(g.lists))
	for i, l := range g.lists {
		reads[i] = mvcc.Op{Kind: mvcc.OpRange, Span: base.PointSpan(logical(list(l)))}
	}
	within(w, w.anyNode(), func(s *waiting) ([]mvcc.RangeResult, error) {
		found, _, err := s.Range(context.Background(), reads, g.decided)
		return found, err
	}, func(found []mvcc.RangeResult, err error) {
		if err != nil && fault.KindOf(err) != fault.Compacted {
			w.after(w.backoff(), func() { b.judge(g) })
			return
		}
		b.reading--
		holds := true
		for i := range found {
			holds = holds && g.exist[i] == (len(found[i].KVs) > 0)
		}
		if err == nil && holds == g.skipped {
			w.violated("E9: the guard of %s was decided at %v, skipped %v, and then the lists %v that should exist "+
				"as %v were %+v",
				g.id, g.decided, g.skipped, g.lists, g.exist, found)
		}
	})
}

// delivered checks that a group may have an event.
func (b *guardBook) delivered(d *wire.Delivery) {
	g := b.all[d.Event.MessageID]
	if g == nil {
		return
	}
	if b.decides(g, &d.Event); d.Event.Undecided() || g.skipped {
		b.w.violated("E9: %s was delivered, its guard was decided at %v, skipped %v", g.id, g.decided, g.skipped)
	}
}

// skipped says whether an event was skipped, as somebody has seen.
func (b *guardBook) skipped(id string) bool { return b.all[id] != nil && b.all[id].skipped }

// amidDecision has the next node that has evaluated a guard die before it commits what follows. Or
// the range gets another orderer, which decides too, and the first one commits a moment later.
func (m *nemesis) amidDecision(*node) { m.w.undecided = true }

// amid is called between the evaluation of guards and the commit of what follows.
func (s *waiting) amid(items []timeline.Item) {
	w := s.w
	if len(items) == 0 || items[0].Decide == nil {
		return
	}
	w.load.guards.noteEvaluated(items)
	if w.undecided && w.harm {
		w.undecided = false
		w.count.AmidDecisions++
		d := w.owner(keys.Partition(items[0].Partition))
		if len(d.Replicas) < 2 || w.chance(0.5) {
			s.armed, s.armedAt, s.survive = 1, "decide", w.partly
		} else {
			to := w.other(&d, s.node)
			w.tracef("nemesis: node %d decides late about guards of range %d, which goes to node %d",
				s.id, d.Range, to.Node)
			s.store.TransferLeadership(d.Range, to.Replica)
			s.Pause(context.Background(), w.between(100*time.Millisecond, 3*time.Second))
		}
	}
	s.point("decide")
}
