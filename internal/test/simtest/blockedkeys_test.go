package simtest

import (
	"hash/fnv"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Members of the ordered group run out of attempts for some events. The order book does not count
// that as settling an event, so a later one of its key must not arrive until unblocker has acted.

// blocksKeys reports whether the run has dead letters that block their keys. Mutations are found
// without them, by the seeds that always found them.
func (w *World) blocksKeys() bool {
	return w.cfg.Level == command.Level && w.cfg.Mutation == nil && w.cfg.Jobs == 0
}

// exhausts reports whether a member runs out of attempts for a delivery that it cannot handle. It
// really gives up if the event returns after a retry.
func (m *member) exhausts(d *wire.Delivery) bool {
	h := fnv.New32a()
	_, _ = h.Write([]byte(d.Event.MessageID + " exhausts"))
	mayBlock := m.w.blocksKeys() && m.group == orderedGroup && len(d.Event.OrderingKey) > 0
	return mayBlock && !d.Replayed && h.Sum32()%4 != 0 && m.w.hasLevel(d.Partition, timeline.BlockedKeysLevel)
}

// hasLevel reports whether a partition's range has reached a feature level. Its leader raises
// that only after a heartbeat has told that node the cluster's level.
func (w *World) hasLevel(id base.PartitionID, level uint32) bool {
	owner := w.owner(keys.Partition(id))
	return slices.ContainsFunc(w.nodes, func(n *node) bool {
		if !n.up {
			return false
		}
		v := n.store.Replica(owner.Range)
		return v != nil && v.Level >= level
	})
}

// exhaust reports a delivery as the last that its worker allows.
func (m *member) exhaust(d *wire.Delivery) {
	w := m.w
	body := &timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: d.Partition, Group: m.group, Generation: d.Generation,
		Failures: []timeline.Failure{{
			Position: d.Event.Position, Kind: timeline.FailureGiveUp, DelayMS: timeline.NoAttemptsLeft,
			Attempt: d.Attempt, Member: m.subscriber.Member.ID,
		}},
	}}}
	w.propose(m.leader, keys.Partition(d.Partition), command.SettleHeader(body), body, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil || res.Outcomes[0] == timeline.Locked {
				w.after(w.backoff(), func() { m.exhaust(d) })
				return
			}
			w.tracef("group %d has no attempts left for %s: %d", m.group, d.Event.MessageID, res.Outcomes[0])
		})
}

// unblocker retries or purges the dead letters that block their keys. It also works after the other
// clients have stopped, because the events behind those letters are still owed.
type unblocker struct {
	w       *World
	leader  leaders
	busy    bool
	handled map[blockingLetter]bool
}

type blockingLetter struct {
	partition base.PartitionID
	number    uint64
}

func (l *load) startUnblocker(w *World) {
	if !w.blocksKeys() {
		return
	}
	c := &unblocker{w: w, leader: make(leaders), handled: map[blockingLetter]bool{}}
	l.clients = append(l.clients, c)
	w.after(time.Second, c.next)
}

func (c *unblocker) idle() bool     { return !c.busy }
func (c *unblocker) String() string { return "the client that unblocks keys" }

func (c *unblocker) next() {
	for p := range base.Partition(partitions) {
		id := partition(p)
		d, found := c.find(id)
		if !found {
			continue
		}
		c.busy = true
		c.handled[blockingLetter{id, d.Number}] = true
		// The pause lets faults, retention and later events meet the block. At the end, it would only
		// use up the time that the cluster has to work off its backlog.
		var pause time.Duration
		if !c.w.load.stopping {
			pause = c.w.between(0, 2*time.Second)
		}
		c.w.after(pause, func() { c.unblock(id, &d, c.w.chance(0.7)) })
		return
	}
	c.w.after(200*time.Millisecond, c.next)
}

// find returns a blocking letter that some replica knows. Numbers are never used again, so an old
// replica will do.
func (c *unblocker) find(id base.PartitionID) (timeline.DeadLetter, bool) {
	w := c.w
	for _, rep := range w.owner(keys.Partition(id)).Replicas {
		n := w.node(rep.Node)
		if !n.up || w.gone(rep) {
			continue
		}
		page, err := timeline.ReadDeadLetters(n.state, id, orderedGroup, 0, 0)
		if err != nil {
			w.violated("node %d cannot read the dead letters of %v: %v", n.id, id, err)
		}
		for _, d := range page.DeadLetters {
			if d.BlocksKey && !c.handled[blockingLetter{id, d.Number}] {
				return d, true
			}
		}
	}
	return timeline.DeadLetter{}, false
}

func (c *unblocker) unblock(id base.PartitionID, d *timeline.DeadLetter, retries bool) {
	w := c.w
	event := d.Event.MessageID
	if !retries {
		w.load.events.order.changes(knownEvent{event, id.Partition, d.Event.Handle})
	}
	body := &timeline.DeadLetterOp{Partition: id, Group: orderedGroup, Numbers: []uint64{d.Number}, Redrive: retries}
	w.propose(c.leader, keys.Partition(id), command.Header{Kind: command.KindDeadLetters}, body, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil {
				w.after(w.backoff(), func() { c.unblock(id, d, retries) })
				return
			}
			w.count.Unblocked++
			w.tracef("the blocking letter of %s is retried (%t): %s", event, retries, outcomes[res.Outcomes[0]])
			if !retries {
				w.load.events.settled(event, orderedGroup)
			}
			c.busy = false
			c.next()
		})
}
