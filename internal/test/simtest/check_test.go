package simtest

import (
	"bytes"
	"fmt"
	"hash/fnv"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// check checks the history and the final state against the invariants.
func (w *World) check() {
	if len(w.broken) > 0 {
		return
	}
	w.checkReplicas()
	w.checkAcked()
	w.checkSnapshots()
	w.checkTransfers()
	w.checkEvents()
	w.checkDead()
	w.checkRestless()
	w.checkKeys()
	w.checkTransactions()
	w.checkEffects()
	w.checkWorkflows()
	w.checkWatches()
	w.checkLeases()
}

// checkDead checks that each event that a group gave up is in its dead letters once, and no other
// one (invariant 12).
func (w *World) checkDead() {
	found := make(map[eventFor]int)
	for i := range w.ranges {
		d := &w.ranges[i]
		if d.Topic == 0 {
			continue
		}
		for _, p := range w.partitionsOf(d.Range) {
			for _, g := range groups {
				err := timeline.ScanDead(w.node(d.Replicas[0].Node).state, p, g, 0, func(l timeline.DeadLetter) bool {
					found[eventFor{l.Event.MessageID, g}]++
					return true
				})
				if err != nil {
					w.violated("the dead letters of partition %v: %v", p, err)
				}
			}
		}
	}
	for k := range w.load.events.dead {
		if found[k] != 1 {
			w.violated("invariant 12: %s is %d times in the dead letters of group %d", k.id, found[k], k.group)
		}
	}
	for k, n := range found {
		mayBeDead := poisonous(k.id, k.group) || w.mayStayDead(k)
		if n != 1 || !mayBeDead {
			w.violated("invariant 12: %s is %d times in the dead letters of group %d, wrongly", k.id, n, k.group)
		}
	}
}

// checkReplicas checks that at rest all replicas of a range have the same state (invariant 7).
func (w *World) checkReplicas() {
	for i := range w.ranges {
		d := &w.ranges[i]
		var first *node
		var sum uint64
		limit := w.collectable(d)
		for _, rep := range d.Replicas {
			n := w.node(rep.Node)
			v := n.store.Replica(d.Range)
			s, err := stateSum(n, d, limit)
			switch {
			case err != nil:
				w.violated("node %d cannot read range %d: %v", n.id, d.Range, err)
			case first == nil:
				first, sum = n, s
			case v.LastTimestamp != first.store.Replica(d.Range).LastTimestamp || s != sum:
				w.violated("invariant 7: range %d differs between node %d at %v and node %d at %v",
					d.Range, first.id, first.store.Replica(d.Range).Applied, n.id, v.Applied)
			}
			if live, err := mvcc.LiveBytes(n.state, d.Span, func() bool { return true }); v != nil &&
				v.Counted && (err != nil || v.Live != uint64(live)) {
				w.violated("node %d counts %d live bytes in range %d, which has %d, %v",
					n.id, v.Live, d.Range, live, err)
			}
			if old, err := mvcc.OldBytes(n.state, d.Span); v != nil && v.OldCounted && (err != nil || v.Old < old) {
				w.violated("node %d counts %d old bytes in range %d, which has %d, %v", n.id, v.Old, d.Range, old, err)
			}
		}
	}
}

// collectable returns the time up to which some replica of a range may have collected old versions.
func (w *World) collectable(d *base.RangeDescriptor) (limit base.Timestamp) {
	for _, rep := range d.Replicas {
		if v := w.node(rep.Node).store.Replica(d.Range); v != nil {
			limit = max(limit, command.Collectable(v.GCThreshold, v.Clock))
		}
	}
	return limit
}

// stateSum returns a hash of all that a replica must have. That leaves out the versions that may be
// collected up to a limit.
func stateSum(n *node, d *base.RangeDescriptor, limit base.Timestamp) (uint64, error) {
	h := fnv.New64a()
	var covered []byte // the key whose newest version at or below the limit has been passed
	for _, f := range keys.SpanFamilies {
		it, err := n.state.NewIter(keys.FamilySpan(f, d.Span))
		if err != nil {
			return 0, err
		}
		for ok := it.First(); ok; ok = it.Next() {
			v, err := it.Value()
			if err != nil {
				return 0, err
			}
			if k := it.Key(); f == keys.FamilyVersion {
				prefix := k[:keys.Split(k)]
				at, err := keys.VersionTimestamp(k[len(prefix):])
				if err != nil {
					return 0, err
				}
				tombstone := v[0]&1 != 0
				if gone := bytes.Equal(prefix, covered); gone || at <= limit && tombstone {
					covered = bytes.Clone(prefix)
					continue
				}
				if at <= limit {
					covered = bytes.Clone(prefix)
				}
			}
			fmt.Fprintf(h, "%x %x\n", it.Key(), v)
		}
		if err := it.Close(); err != nil {
			return 0, err
		}
	}
	return h.Sum64(), nil
}

// checkAcked checks that every acknowledged write is in the history of every replica (invariant
// 1).
func (w *World) checkAcked() {
	for _, a := range w.load.acked {
		if a.stamp < w.load.asked {
			continue
		}
		reads, d := []wire.Read{{Span: base.PointSpan(logical(a.key))}}, w.owner(logical(a.key))
		for _, r := range d.Replicas {
			n := w.node(r.Node)
			reply, err := n.store.ReadLocal(nil, d.Range, reads, a.stamp)
			if err != nil {
				w.violated("node %d cannot read at %v: %v", n.id, a.stamp, err)
				return
			}
			kvs := reply.Results[0].KVs
			ok := len(kvs) == 0
			if !a.deleted {
				ok = len(kvs) == 1 && kvs[0].ModRevision == a.stamp && bytes.Equal(kvs[0].Value, []byte(a.value))
			}
			if !ok {
				w.violated("invariant 1: %s = %q was acknowledged at %v; node %d has %v",
					a.key, a.value, a.stamp, n.id, kvs)
				return
			}
		}
	}
}

// checkSnapshots checks that reads at a timestamp return the same everywhere (invariant 11).
func (w *World) checkSnapshots() {
	for _, s := range w.load.shots {
		if s.at < w.load.asked {
			continue
		}
		for i := range min(3, len(w.nodes)) {
			kvs, err := w.allKeys(i, s.at)
			if err != nil {
				w.violated("replicas %d of the ranges cannot read at %v: %v", i, s.at, err)
				return
			}
			if now := fingerprint(s.at, kvs); *now != *s {
				w.violated("invariant 11: at %v there were %d keys, %x; in the end replicas %d have %d, %x",
					s.at, s.n, s.sum, i, now.n, now.sum)
				return
			}
		}
	}
}

// allKeys reads all keys at a timestamp, from the i-th replica of each range.
func (w *World) allKeys(i int, at base.Timestamp) (kvs []mvcc.KeyValue, err error) {
	for left := keys.KeyspaceSpan(base.DefaultKeyspace); !bytes.Equal(left.Start, left.End); {
		d := w.owner(left.Start)
		n := w.node(d.Replicas[i].Node)
		reply, err := n.store.ReadLocal(nil, d.Range, []wire.Read{{Span: d.Span}}, at)
		if err != nil {
			return nil, err
		}
		kvs = append(kvs, reply.Results[0].KVs...)
		left.Start = d.Span.End
	}
	return kvs, nil
}

// checkEvents checks invariant 3 against true time, and invariant 4. It also checks that an event
// with an acknowledged ack is not delivered to a session that was opened later (invariant 5). The
// oracle is never ahead of the honest clocks, because a majority of the voters always has one.
func (w *World) checkEvents() {
	rules := lincheck.EventRules{EndMS: 1 << 60, EarlyMS: honestOffset.Milliseconds() + slackMS}
	for _, g := range groups {
		rules.Groups = append(rules.Groups, lincheck.Group{Topic: topicName, Name: groupName(g)})
	}
	if all := lincheck.CheckEvents(w.rec.Events(), rules).Violations; len(all) > 0 {
		invariant := 3
		switch all[0].Kind {
		case lincheck.CancelDelivered:
			invariant = 4
		case lincheck.AckUndone:
			invariant = 5
		}
		w.violated("invariant %d: %v", invariant, all[0])
	}
}

// checkKeys checks invariants 2 and 9.
func (w *World) checkKeys() {
	v, err := lincheck.CheckKeys(w.rec.Keys(), 10*time.Second, w.cfg.Dir)
	switch {
	case err != nil:
		w.violated("the checker failed: %v", err)
	case !v.OK():
		w.violated("invariant 2: %v", v)
	}
}
