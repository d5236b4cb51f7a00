package simtest

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// restless is a group that is reset now and then, and gets events again that it is done with. After
// a reset it is another group for the checks, and so is what it gets again.
const restless = base.GroupID(3)

// memberOf returns the name under which the checks know the group that got a delivery.
func memberOf(g base.GroupID, d *wire.Delivery) string {
	switch {
	case g != restless:
		return groupName(g)
	case d.Replayed:
		return fmt.Sprintf("g%d.%d again", g, d.Generation)
	}
	return fmt.Sprintf("g%d.%d", g, d.Generation)
}

// restlessBook is what clients know about the restless group.
type restlessBook struct {
	made    bool
	again   map[string]bool   // events that it is to get once more
	changed map[string]bool   // events that somebody wants to cancel or move
	got     map[string]uint64 // generation of the latest delivery
}

func (b *restlessBook) init() {
	b.again, b.changed, b.got = make(map[string]bool), make(map[string]bool), make(map[string]uint64)
}

func (b *restlessBook) changes(id string) {
	b.changed[id] = true
	delete(b.again, id)
}

func (b *restlessBook) delivered(id string, d *wire.Delivery) {
	b.got[id] = max(b.got[id], timeline.GroupGeneration(d.Generation))
	delete(b.again, id)
}

// resetter makes the restless group, resets it, and has it get events again. In the end it gets
// everything once more.
type resetter struct {
	w      *World
	leader leaders
	part   base.Partition
	done   int // partitions that were reset for the last time

	replayed base.Partition // of the last replay
	within   uint64         // the group's generation there before that replay
}

func (c *resetter) idle() bool { return c.done == partitions }
func (c *resetter) String() string {
	return fmt.Sprintf("the client of the restless group, which is to get %v", c.w.load.restless.again)
}

func (c *resetter) create() {
	id := partition(c.part)
	body := &timeline.CreateGroup{
		Group: restless, Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: groupPolicy(restless),
		Partitions: []base.PartitionID{id},
	}
	c.w.propose(c.leader, keys.Partition(id), command.Header{Kind: command.KindCreateGroup}, body, time.Second,
		func(_ *command.Result, err error) {
			if err == nil {
				c.part++
			}
			if c.part < partitions {
				c.w.after(c.w.backoff(), c.create)
				return
			}
			c.w.load.restless.made = true
			for i := range c.w.ranges {
				if c.w.ranges[i].Topic != 0 {
					c.w.load.startMember(restless, c.w.ranges[i].Range)
				}
			}
			c.next()
		})
}

func (c *resetter) next() {
	w := c.w
	c.part = base.Partition(w.rng.IntN(partitions))
	// A reset whose outcome was unknown may take effect after the replay that followed it, for
	// example if its gateway was paused.
	if len(w.load.restless.again) > 0 && c.generation(c.replayed) > c.within {
		clear(w.load.restless.again)
	}
	switch {
	case len(w.load.restless.again) > 0: // it gets them before the next reset
		w.after(50*time.Millisecond, c.next)
	case w.load.stopping:
		c.last()
	case w.chance(0.5):
		c.replay()
	default:
		to := timeline.Start{Rule: timeline.StartEarliest}
		if w.chance(0.3) {
			to.Rule = timeline.StartLatest
		} else if old := c.settled(1); len(old) > 0 {
			to = timeline.Start{Rule: timeline.StartBehind, Behind: old[0].handle}
		}
		c.reset(to, func(error) { w.after(w.between(200*time.Millisecond, 4*time.Second), c.next) })
	}
}

// generation returns the highest generation of the group that a replica has in a partition.
func (c *resetter) generation(p base.Partition) (highest uint64) {
	for _, n := range c.w.nodes {
		if !n.up {
			continue
		}
		g, _, err := timeline.ReadGroup(n.state, partition(p), restless)
		if err != nil {
			c.w.violated("node %d cannot read the restless group: %v", n.id, err)
		}
		highest = max(highest, g.Generation)
	}
	return highest
}

// last has the group begin anew in each partition.
func (c *resetter) last() {
	if c.idle() {
		return
	}
	c.part = base.Partition(c.done)
	c.reset(timeline.Start{Rule: timeline.StartEarliest}, func(err error) {
		if err == nil {
			c.done++
		} else {
			clear(c.leader) // it may have left the cluster
		}
		c.w.after(c.w.backoff(), c.last)
	})
}

func (c *resetter) reset(to timeline.Start, done func(error)) {
	id := partition(c.part)
	body := &timeline.ChangeGroup{Group: restless, To: to, Partitions: []base.PartitionID{id}}
	c.w.propose(c.leader, keys.Partition(id), command.Header{Kind: command.KindChangeGroup, Timed: true}, body,
		2*time.Second, func(_ *command.Result, err error) {
			if err == nil {
				c.w.count.Resets++
				c.w.tracef("the restless group was reset to %+v in %v", to, id)
			}
			done(err)
		})
}

// settled returns some events of the partition that have been due for a while, the latest first.
// The range must know that they are due: after wall clocks were wrong, its clock may be seconds
// behind.
func (c *resetter) settled(most int) (old []knownEvent) {
	clockMS, r := int64(0), c.w.owner(keys.Partition(partition(c.part))).Range
	for _, n := range c.w.nodes {
		if !n.up {
			continue
		}
		if v := n.store.Replica(r); v != nil {
			clockMS = max(clockMS, v.Clock.Millis())
		}
	}
	known := c.w.load.events.known
	for i := len(known) - 1; i >= 0 && len(old) < most; i-- {
		if e := known[i]; e.partition == c.part && e.handle.DueMS < min(clockMS, c.w.trueMS()-2000) &&
			!c.w.load.restless.changed[e.id] {
			old = append(old, e)
		}
	}
	return old
}

func (c *resetter) replay() {
	w, id := c.w, partition(c.part)
	c.replayed, c.within = c.part, c.generation(c.part)
	body := &timeline.DeadLetterOp{Partition: id, Group: restless}
	events := c.settled(1 + w.rng.IntN(5))
	for _, e := range events {
		body.Replay = append(body.Replay, e.handle)
		w.load.restless.again[e.id] = true
	}
	w.propose(c.leader, keys.Partition(id), command.Header{Kind: command.KindDeadLetters}, body, 2*time.Second,
		func(res *command.Result, err error) {
			for i, e := range events {
				if err != nil || res.Outcomes[i] != timeline.Retrying { // retention may have been quicker
					delete(w.load.restless.again, e.id)
					continue
				}
				w.count.Replayed++
			}
			w.after(w.between(50*time.Millisecond, time.Second), c.next)
		})
}

// allSettled says whether the restless group has settled everything that is due.
func (w *World) allSettled() bool {
	for p := range base.Partition(partitions) {
		d := w.owner(keys.Partition(partition(p)))
		for _, rep := range d.Replicas {
			n := w.node(rep.Node)
			if w.gone(rep) {
				continue
			} else if !n.up {
				return false
			}
			v := n.store.Replica(d.Range)
			if v == nil {
				return false
			}
			s, ok, err := timeline.Status(n.state, partition(p), restless, v.Clock.Millis())
			if err != nil || ok && s.Lag > 0 {
				return false
			}
		}
	}
	return true
}

// checkRestless checks that the restless group got everything since its last reset that retention
// has not deleted.
func (w *World) checkRestless() {
	b := &w.load.restless
	for _, e := range w.load.events.known {
		if !b.made || b.changed[e.id] {
			continue
		}
		id := partition(e.partition)
		d := w.owner(keys.Partition(id))
		state := w.node(d.Replicas[0].Node).state
		_, here, err := timeline.ReadEvent(state, id, e.handle)
		g, _, failed := timeline.ReadGroup(state, id, restless)
		if err != nil || failed != nil || here && b.got[e.id] != g.Generation {
			w.violated("invariant 3: %s was delivered to the restless group in generation %d, which is at %d: %v, %v",
				e.id, b.got[e.id], g.Generation, err, failed)
			return
		}
	}
}

// counts compares what a replica counts with a scan, now and then.
func (o *watcher) counts(n *node, v *replica.Visible, p base.PartitionID) {
	if v.Applied.Index%32 != 0 || v.Loading { // half of a backup does not add up
		return
	}
	clockMS := v.Clock.Millis()
	count := func(states timeline.States, stepMS int64) (sum timeline.Step) {
		c := timeline.Count{Filter: timeline.Filter{States: states}, StepMS: stepMS, Exact: true}
		list, err := timeline.ReadCount(n.state, nil, p.Topic, p.Partition, p.Partition+1, clockMS, &c)
		if err != nil {
			o.w.violated("node %d cannot count the events of partition %v: %v", n.id, p, err)
		}
		for _, s := range list {
			sum.Events, sum.Bytes = sum.Events+s.Events, sum.Bytes+s.Bytes
		}
		return sum
	}
	for _, states := range []timeline.States{
		timeline.Pending, timeline.Due | timeline.Cancelled, timeline.Pending | timeline.Due | timeline.Cancelled,
	} {
		if known, seen := count(states, 0), count(states, 1<<50); known != seen {
			o.w.violated("node %d at index %d counts %+v events in states %d of partition %v, and there are %+v",
				n.id, v.Applied.Index, known, states, p, seen)
		}
	}
	for _, g := range allGroups {
		o.lag(n, p, g, clockMS)
	}
}

// lag compares what a group's record says with a scan.
func (o *watcher) lag(n *node, p base.PartitionID, g base.GroupID, clockMS int64) {
	s, ok, err := timeline.Status(n.state, p, g, clockMS)
	if !ok && err == nil {
		return
	}
	behind, marks, retries, dead := 0, 0, 0, 0
	fail := func(failed error) {
		if err == nil {
			err = failed
		}
	}
	_, failed := timeline.ScanDue(n.state, p, s.Group.Cursor, clockMS, 0, 0, func(timeline.Event) bool {
		behind++
		return true
	})
	fail(failed)
	fail(timeline.AckedAbove(n.state, p, g, base.Position{}, base.Position{DueMS: clockMS + 1},
		func(base.Position) bool { marks++; return true }))
	fail(timeline.ScanRetries(n.state, p, g, func(timeline.Retry) bool { retries++; return true }))
	fail(timeline.ScanDead(n.state, p, g, 0, func(timeline.DeadLetter) bool { dead++; return true }))
	if err != nil || int(s.Group.Acked) != marks || int(s.Group.Retrying) != retries || int(s.Group.Dead) != dead ||
		int(s.Lag) != behind-marks+retries {
		o.w.violated("node %d says of group %d in partition %v: %+v; there are %d events behind its cursor, %d "+
			"marks, %d to retry, %d dead: %v",
			n.id, g, p, s, behind, marks, retries, dead, err)
	}
}
