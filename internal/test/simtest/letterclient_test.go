package simtest

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// letterClient cancels events that a group has given up, and has the group get them again some
// seconds later. Retention may delete the event before the cancel, or between the two. The group
// must not get it.
type letterClient struct {
	w      *World
	leader leaders
	busy   bool
}

// letterBook is what clients know about cancelled events in dead letters.
type letterBook struct {
	cancelled map[eventFor]bool
	strayed   map[string]bool // events that may have been moved
}

func (b *letterBook) init() {
	b.cancelled, b.strayed = make(map[eventFor]bool), make(map[string]bool)
}

// startLetters starts the client. Mutations that have nothing to do with it are found without
// it, by the seeds that always found them.
func (l *load) startLetters(w *World) {
	if w.cfg.Mutation == nil || w.cfg.Mutation.letters {
		c := &letterClient{w: w, leader: make(leaders)}
		l.clients = append(l.clients, c)
		w.after(w.between(0, time.Second), c.next)
	}
}

func (c *letterClient) idle() bool     { return !c.busy }
func (c *letterClient) String() string { return "the client that cancels events in dead letters" }

func (c *letterClient) next() {
	w := c.w
	if w.load.stopping {
		return
	}
	var dead []eventFor
	var events []knownEvent
	for _, e := range w.load.events.known {
		for _, g := range groups {
			if k := (eventFor{e.id, g}); w.load.events.dead[k] > 0 && !w.load.letters.cancelled[k] {
				dead, events = append(dead, k), append(events, e)
			}
		}
	}
	if len(dead) == 0 {
		w.after(100*time.Millisecond, c.next)
		return
	}
	c.busy = true
	i := w.rng.IntN(len(dead))
	c.cancel(dead[i], events[i])
}

func (c *letterClient) cancel(k eventFor, e knownEvent) {
	w, id, ref := c.w, partition(e.partition), refTo(e.id)
	if w.chance(0.5) {
		ref = timeline.Ref{Position: e.handle}
	}
	w.load.events.order.changes(e)
	w.load.restless.changes(e.id)
	w.cancelEvent(c.leader, e, ref, func(cleansUp bool, err error) {
		if cleansUp || err != nil {
			w.after(w.backoff(), func() { c.cancel(k, e) })
			return
		}
		w.load.letters.cancelled[k] = true
		w.after(w.between(0, 5*time.Second), func() { c.find(k, id) })
	})
}

func (c *letterClient) find(k eventFor, id base.PartitionID) {
	if number, ok := c.w.letterOf(k, id); ok {
		c.redrive(k, id, number)
		return
	}
	c.w.after(c.w.backoff(), func() { c.find(k, id) })
}

func (c *letterClient) redrive(k eventFor, id base.PartitionID, number uint64) {
	w := c.w
	body := &timeline.DeadLetterOp{Partition: id, Group: k.group, Numbers: []uint64{number}, Redrive: true}
	w.propose(c.leader, keys.Partition(id), command.Header{Kind: command.KindDeadLetters}, body, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil || res.Outcomes[0] == timeline.Full {
				w.after(w.backoff(), func() { c.redrive(k, id, number) })
				return
			}
			w.count.Withdrawn++
			w.tracef("the dead letter of %s for group %d, which was cancelled, is tried again: %s",
				k.id, k.group, outcomes[res.Outcomes[0]])
			delete(w.load.events.dead, k)
			c.busy = false
			w.after(w.between(50*time.Millisecond, time.Second), c.next)
		})
}

// letterOf returns the number of a dead letter that some replica knows. Numbers are never used
// again, so an old replica will do.
func (w *World) letterOf(k eventFor, id base.PartitionID) (number uint64, ok bool) {
	for _, rep := range w.owner(keys.Partition(id)).Replicas {
		n := w.node(rep.Node)
		if ok || !n.up || w.gone(rep) {
			continue
		}
		err := timeline.ScanDead(n.state, id, k.group, 0, func(l timeline.DeadLetter) bool {
			if l.Event.MessageID == k.id {
				number, ok = l.Number, true
			}
			return !ok
		})
		if err != nil {
			w.violated("node %d cannot read the dead letters of %v: %v", n.id, id, err)
		}
	}
	return number, ok
}

// delivered checks that a group does not get an event from its dead letters that was cancelled
// there.
func (b *letterBook) delivered(w *World, k eventFor, d *wire.Delivery) {
	if d.Replayed && b.cancelled[k] {
		w.violated("invariant 4: %s was cancelled in the dead letters of group %d, and delivered again", k.id, k.group)
	}
}
