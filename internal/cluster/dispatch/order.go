package dispatch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// In ordered mode, at most one event per ordering key is in flight, and the events of a key are
// delivered in position order. The key's remaining events wait in its keyQueue.

// keyQueue holds the tracked events of one ordering key.
type keyQueue struct {
	head *item   // the only event that may be delivered; it is waiting or in flight
	rest []*item // the other events, in position order
}

func inOrder(a, b *item) int { return a.pos.Compare(b.pos) }

// ordered reports whether the group is in ordered mode.
func (l *partitionDispatcher) ordered() bool { return l.keyQueues != nil }

// addToKeyQueue adds an item to the queue of its ordering key. An item beyond the read position
// l.scan cannot join yet, because an unread event with the same key might come before it. Such an
// item waits in l.ahead until catchUp moves it into the queue.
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

// leaveKeyQueue removes an item from the queue of its ordering key. If the item was the head, the
// next event becomes the head and is queued for delivery.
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

// yield lets an earlier event with the same ordering key go first. It is called when the item's
// delivery has ended without an ack. A redrive or a replay may have queued such an earlier event
// during the delivery. If so, the earlier event becomes the head of the keyQueue.
func (l *partitionDispatcher) yield(it *item) {
	if q := l.keyQueues[it.key]; q.head == it && len(q.rest) > 0 && inOrder(q.rest[0], it) < 0 {
		l.leaveKeyQueue(it)
		l.enterKeyQueue(it)
	}
}

// promote makes an item the head of its keyQueue, because a member already holds it.
func (l *partitionDispatcher) promote(it *item) {
	if l.isKeyHead(it) {
		return
	}
	if i, found := slices.BinarySearchFunc(l.ahead, it, inOrder); found {
		l.ahead = slices.Delete(l.ahead, i, i+1)
	}
	l.leaveKeyQueue(it)
	q := l.keyQueues[it.key]
	if q.head != nil {
		l.waiting.remove(q.head)
		i, _ := slices.BinarySearchFunc(q.rest, q.head, inOrder)
		q.rest = slices.Insert(q.rest, i, q.head)
	}
	l.keyQueues[it.key] = keyQueue{head: it, rest: q.rest}
}

// keepForHolder is called for an event that the group need not process any more. It reports whether
// the item must stay, because a member is still processing the event and so blocks its key.
func (l *partitionDispatcher) keepForHolder(it *item) bool {
	it.cancelled = it.key != 0 && it.flight != nil
	return it.cancelled
}

// isKeyHead reports whether the item is first in line among the events with its ordering key. This
// is always true if the item has no ordering key, or if the group is in shared (unordered) mode.
func (l *partitionDispatcher) isKeyHead(it *item) bool {
	if it.key == 0 {
		return true
	}
	return l.keyQueues[it.key].head == it
}

// catchUp moves items from l.ahead into the queues of their ordering keys. It moves only the items
// that the read position l.scan has reached.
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

// Opening returns an OpenGroup command to propose, or nil if none is needed. The command
// invalidates the deliveries that earlier leaders made. Until it has been applied, this leader
// delivers nothing to an ordered group. The caller must report the command's outcome by calling
// Opened.
func (d *Dispatcher) Opening() *timeline.OpenGroup {
	if len(d.toOpen) == 0 {
		return nil
	}
	o := &timeline.OpenGroup{Partitions: d.toOpen}
	d.toOpen = nil
	return o
}

// Opened tells the dispatcher whether an OpenGroup command from Opening was applied. If it was not,
// the next call of Opening includes the same partitions again.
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

// requireOpen blocks deliveries to an ordered group until an OpenGroup command has been applied.
// That command invalidates the deliveries that earlier leaders made. One such command per leader is
// enough. If a later delivery is lost, the leader invalidates just that delivery, by recording the
// loss in the log.
func (l *partitionDispatcher) requireOpen() {
	id := timeline.GroupPartition{Partition: l.partition, Group: l.group.Group}
	opened, requested := l.parent.opened[id]
	if l.awaitingOpen = !opened; !requested {
		l.parent.opened[id] = false
		l.parent.toOpen = append(l.parent.toOpen, id)
	}
}

// keyOf returns the hash of an event's ordering key, or 0 if the group is not ordered.
func (l *partitionDispatcher) keyOf(ev *timeline.Event) uint64 {
	if !l.ordered() {
		return 0
	}
	return timeline.KeyHash(ev.OrderingKey)
}
