package dispatch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A lane of an ordered group hands out one event of each ordering key at a time, in their order.
// The others stand in line.

// keyQueue holds the events of an ordering key that a lane remembers.
type keyQueue struct {
	head *item   // waits for a member, or a member has it
	rest []*item // the others, in order
}

func inOrder(a, b *item) int { return a.pos.Compare(b.pos) }

// ordered says whether the group is in ordered mode.
func (l *partitionDispatcher) ordered() bool { return l.keyQueues != nil }

// addToKeyQueue gives an event its place among those of its key. Events above scan get theirs later,
// because the lane does not know yet which ones stand before them.
func (l *partitionDispatcher) addToKeyQueue(it *item, key uint64) {
	if it.key = key; l.more && it.pos.Compare(l.scan) > 0 {
		i, _ := slices.BinarySearchFunc(l.ahead, it, inOrder)
		l.ahead = slices.Insert(l.ahead, i, it)
		return
	}
	l.enterKeyQueue(it)
}

func (l *partitionDispatcher) enterKeyQueue(it *item) {
	q := l.keyQueues[it.key]
	if q.head == nil || !q.head.outstanding() && it.pos.Compare(q.head.pos) < 0 {
		it, q.head = q.head, it
	}
	if it != nil {
		l.waiting.remove(it)
		i, _ := slices.BinarySearchFunc(q.rest, it, inOrder)
		q.rest = slices.Insert(q.rest, i, it)
	}
	l.keyQueues[q.head.key] = q
}

// leaveKeyQueue removes an event from the line of its key. If it was its turn, it is the next one's.
func (l *partitionDispatcher) leaveKeyQueue(it *item) {
	q := l.keyQueues[it.key]
	if q.head != it {
		if i, found := slices.BinarySearchFunc(q.rest, it, inOrder); found {
			q.rest = slices.Delete(q.rest, i, i+1)
			l.keyQueues[it.key] = q
		}
		return
	}
	if len(q.rest) == 0 {
		delete(l.keyQueues, it.key)
		return
	}
	q.head, q.rest = q.rest[0], q.rest[1:]
	l.keyQueues[it.key] = q
	l.wait(q.head)
}

// yield lets an earlier event of the same key go first that came back while a member had this one.
func (l *partitionDispatcher) yield(it *item) {
	if q := l.keyQueues[it.key]; q.head == it && len(q.rest) > 0 && inOrder(q.rest[0], it) < 0 {
		l.leaveKeyQueue(it)
		l.enterKeyQueue(it)
	}
}

// isKeyHead says whether no other event of its key must go first.
func (l *partitionDispatcher) isKeyHead(it *item) bool {
	if it.key == 0 {
		return true
	}
	first := l.keyQueues[it.key].head
	return first == it || plant.On(plant.KeysOvertake) && first != nil && first.failures > 0
}

// catchUp lines up the events that scan has reached.
func (l *partitionDispatcher) catchUp() {
	n := 0
	for ; n < len(l.ahead) && (!l.more || l.ahead[n].pos.Compare(l.scan) <= 0); n++ {
		if it := l.ahead[n]; l.items[it.pos] == it {
			l.enterKeyQueue(it)
			l.wait(it)
		}
	}
	l.ahead = slices.Delete(l.ahead, 0, n)
}

// Opening returns a command that must be applied before new lanes of ordered groups hand out
// anything; nil if there are none. It ends what earlier orderers handed out. Call Opened with what
// became of it.
func (d *Dispatcher) Opening() *timeline.OpenGroup {
	if len(d.toOpen) == 0 {
		return nil
	}
	o := &timeline.OpenGroup{Partitions: d.toOpen}
	d.toOpen = nil
	return o
}

// Opened says whether a command of Opening was applied. If not, Opening returns its lanes again.
func (d *Dispatcher) Opened(o *timeline.OpenGroup, applied bool) {
	if !applied {
		d.toOpen = append(d.toOpen, o.Partitions...)
		return
	}
	for _, id := range o.Partitions {
		d.opened[id] = true
		if l := d.partitionFor(id.Partition, id.Group); l != nil {
			l.awaitingOpen = false
		}
	}
}

// requireOpen keeps a new lane of an ordered group from handing out anything until the log has raised the
// group's generation. That is needed once, because the log learns of all deliveries of this orderer
// that are lost.
func (l *partitionDispatcher) requireOpen() {
	id := timeline.GroupPartition{Partition: l.partition, Group: l.group.Group}
	opened, requested := l.parent.opened[id]
	if l.awaitingOpen = !opened; !requested {
		l.parent.opened[id] = false
		l.parent.toOpen = append(l.parent.toOpen, id)
	}
}

// keyOf returns the hash of an event's ordering key if the lane needs it.
func (l *partitionDispatcher) keyOf(ev *timeline.Event) uint64 {
	if !l.ordered() {
		return 0
	}
	return timeline.KeyHash(ev.OrderingKey)
}
