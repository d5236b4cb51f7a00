package dispatch

import (
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A group may limit the events in flight per ordering key. Each key then has that many slots, and
// an event needs one to be delivered. An ordered group has one slot per key, which always goes to
// the key's earliest event, even during its backoff.

// keyQueue holds the tracked events of one ordering key that have a slot or wait for one.
type keyQueue struct {
	used int     // number of slots in use
	head *item   // the item with the slot, in an ordered group
	rest []*item // the items that wait for a slot, in position order
	// If spilled is set, further events of the key may wait on disk, from the position `from` on.
	spilled   bool
	from      base.Position
	served    bool // the key has had a turn, so its next event queues behind the other keys
	refilling bool // the key is in partitionDispatcher.refills
	blocked   bool // a dead letter blocks the key, so no event gets a slot
}

func inOrder(a, b *item) int { return a.pos.Compare(b.pos) }

// ordered reports whether the group is in ordered mode.
func (l *partitionDispatcher) ordered() bool { return l.group.Policy.Mode == timeline.Ordered }

// slotsPerKey returns the number of slots of each key, or 0 if keys are not limited.
func (l *partitionDispatcher) slotsPerKey() int {
	if l.ordered() {
		return 1
	}
	return int(l.group.Policy.KeyInFlight)
}

// keyed reports whether an item needs a slot.
func (l *partitionDispatcher) keyed(it *item) bool { return it.key != 0 && l.slotsPerKey() > 0 }

// keyQueue returns the queue of a key, and creates it if necessary.
func (l *partitionDispatcher) keyQueue(key uint64) *keyQueue {
	q := l.keyQueues[key]
	if q == nil {
		// The earliest event of an ordered group's key may be on disk, waiting for its retry.
		q = &keyQueue{spilled: l.ordered() && l.group.Indexed}
		l.keyQueues[key] = q
	}
	return q
}

// admit reports whether an event that is ready may be delivered now. Otherwise it makes the event
// wait for a slot.
func (l *partitionDispatcher) admit(it *item) bool {
	if it.hasSlot || !l.keyed(it) {
		return true
	}
	q := l.keyQueue(it.key)
	if q.used < l.slotsPerKey() && len(q.rest) == 0 && !q.spilled && !q.blocked {
		l.takeSlot(q, it)
		return true
	}
	l.enqueue(it)
	return false
}

func (l *partitionDispatcher) takeSlot(q *keyQueue, it *item) {
	it.hasSlot = true
	q.head = it
	q.served = true
	q.used++
}

// enqueue makes an item wait for a slot. In an ordered group, an item beyond the read position
// l.scan cannot do that yet, because an unread event with the same key might come before it. Such
// an item waits in l.ahead until catchUp enqueues it.
func (l *partitionDispatcher) enqueue(it *item) {
	if l.ordered() && l.more && it.pos.Compare(l.scan) > 0 {
		l.ahead = insertInOrder(l.ahead, it)
		return
	}
	q := l.keyQueue(it.key)
	l.addToRest(q, it)
	head := q.head
	headWaits := l.ordered() && head != nil && !head.outstanding()
	if headWaits && inOrder(it, head) < 0 {
		l.unplace(head) // a redrive has added an earlier event
		l.addToRest(q, head)
	}
	l.fillSlotsFor(it.key, it)
}

func (l *partitionDispatcher) addToRest(q *keyQueue, it *item) {
	if l.mayForget(it) {
		l.leaveOnDisk(it)
		q.spill(it.pos)
		return
	}
	q.rest = insertInOrder(q.rest, it)
	l.queued++
}

// spill notes that the event at pos waits for a slot on disk.
func (q *keyQueue) spill(pos base.Position) {
	if !q.spilled || pos.Compare(q.from) < 0 {
		q.spilled = true
		q.from = pos
	}
}

// nextOnDisk reports whether the earliest event that waits for a slot may be on disk.
func (q *keyQueue) nextOnDisk() bool {
	return q.spilled && (len(q.rest) == 0 || q.from.Compare(q.rest[0].pos) < 0)
}

func insertInOrder(list []*item, it *item) []*item {
	i, _ := slices.BinarySearchFunc(list, it, inOrder)
	return slices.Insert(list, i, it)
}

func removeInOrder(list *[]*item, it *item) (found bool) {
	i, found := slices.BinarySearchFunc(*list, it, inOrder)
	if found && i == 0 {
		(*list)[0] = nil
		*list = (*list)[1:]
	} else if found {
		*list = slices.Delete(*list, i, i+1)
	}
	return found
}

// unplace removes an item from wherever it waits, and frees its slot. The caller must then call
// fillSlots.
func (l *partitionDispatcher) unplace(it *item) {
	l.waiting.remove(it)
	if !l.keyed(it) {
		return
	}
	q := l.keyQueues[it.key]
	if it.hasSlot {
		it.hasSlot = false
		q.used--
		if q.head == it {
			q.head = nil
		}
		return
	}
	if q != nil {
		removed := removeInOrder(&q.rest, it)
		if removed {
			l.queued--
			return
		}
	}
	removeInOrder(&l.ahead, it)
}

// fillSlots gives the free slots of a key to its earliest events. If those may be on disk, it
// leaves that to refill.
func (l *partitionDispatcher) fillSlots(key uint64) { l.fillSlotsFor(key, nil) }

// fillSlotsFor is like fillSlots. If the item that has just arrived gets a slot, it has not waited
// for its key, and so keeps its place among the other keys' events.
func (l *partitionDispatcher) fillSlotsFor(key uint64, arrived *item) {
	for q := l.keyQueues[key]; q != nil && q.used < l.slotsPerKey(); q = l.keyQueues[key] {
		switch {
		case q.blocked:
			if len(q.rest) == 0 { // Unblocked finds the events on disk
				delete(l.keyQueues, key)
			}
			return
		case q.nextOnDisk():
			if !q.refilling {
				q.refilling = true
				l.refills = append(l.refills, key)
				l.markBusy()
			}
			return
		case len(q.rest) == 0:
			if q.used == 0 {
				delete(l.keyQueues, key)
			}
			return
		}
		it := q.rest[0]
		removeInOrder(&q.rest, it)
		l.queued--
		l.takeSlot(q, it)
		if it == arrived {
			l.wait(it)
		} else {
			l.waitInTurn(it)
		}
	}
}

// waitInTurn queues an item behind those that are already ready. Keys therefore take turns, however
// old their events are.
func (l *partitionDispatcher) waitInTurn(it *item) {
	l.turns++
	it.readyMS = max(it.notBeforeMS, l.nowMS)
	it.turn = l.turns
	l.wait(it)
}

// occupy gives an item a slot even if none is free, because a member already holds its event.
func (l *partitionDispatcher) occupy(it *item) {
	l.unplace(it)
	if l.keyed(it) {
		l.takeSlot(l.keyQueue(it.key), it)
	}
}

// lacksSlot reports whether a waiting item must queue for a slot before it is delivered. Either its
// backoff has just ended, or occupy has given its slot away.
func (l *partitionDispatcher) lacksSlot(it *item) bool {
	return l.keyed(it) && (!it.hasSlot || l.keyQueues[it.key].used > l.slotsPerKey())
}

// reslot assigns all slots again, after their number or the place of the waiting events has
// changed.
func (l *partitionDispatcher) reslot() {
	l.keyQueues = map[uint64]*keyQueue{}
	l.queued = 0
	l.refills = nil
	l.waiting = nil
	l.blocked = nil
	l.ahead = nil
	l.rewind(timeline.RetryTurn{})
	items := slices.SortedFunc(maps.Values(l.items), inOrder)
	for _, it := range items {
		it.hasSlot = false
		if it.outstanding() {
			l.occupy(it)
		}
	}
	for _, it := range items {
		if !it.outstanding() {
			l.place(it)
		}
	}
}

// keepForHolder is called for an event that the group need not process any more. It reports whether
// the item must stay, because a member is still processing the event and so blocks its key or ID.
func (l *partitionDispatcher) keepForHolder(it *item) bool {
	it.cancelled = it.flight != nil && (it.hasSlot || it.name != 0)
	l.blockID(it)
	return it.cancelled
}

// catchUp enqueues the items of l.ahead that the read position l.scan has reached.
func (l *partitionDispatcher) catchUp() {
	for len(l.ahead) > 0 && (!l.more || l.ahead[0].pos.Compare(l.scan) <= 0) {
		it := l.ahead[0]
		removeInOrder(&l.ahead, it)
		l.enqueue(it)
	}
}

// heldBackByKeys returns wire.KeyLimited if the only events that are due wait for a slot.
func (l *partitionDispatcher) heldBackByKeys() wire.Pause {
	if l.group.Policy.KeyInFlight == 0 || l.waiting.ready(l.nowMS) {
		return wire.NotPaused
	}
	for _, q := range l.keyQueues {
		if q.spilled || len(q.rest) > 0 {
			return wire.KeyLimited
		}
	}
	return wire.NotPaused
}
