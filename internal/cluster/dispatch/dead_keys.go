package dispatch

import (
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A dead letter of an ordered group can block its key. An outage can block any number of keys, so
// the dispatcher keeps no list of them. It asks the state store before each delivery instead, but
// only while the group has a blocked key. The events of such a key wait like those behind a retry,
// so they move to the retry list and leave memory in the same way.

// keyBlocked reports whether a dead letter blocks the key of an item that is about to be
// delivered. The caller must then pass the item to waitForDeadLetter.
func (l *partitionDispatcher) keyBlocked(r storage.Reader, it *item) (bool, error) {
	return timeline.KeyBlocked(r, l.partition, &l.group, it.key)
}

// waitForDeadLetter returns an item to the queue of its key, which assigns no slot until Unblocked
// is called.
func (l *partitionDispatcher) waitForDeadLetter(it *item) {
	l.unplace(it)
	l.keyQueue(it.key).blocked = true
	l.enqueue(it)
	l.fillSlots(it.key)
}

// Unblocked tells the Dispatcher that no dead letter blocks a key any more.
func (d *Dispatcher) Unblocked(k timeline.GroupKey) {
	l := d.partitionFor(k.Partition, k.Group)
	if l == nil || !l.ordered() {
		return
	}
	l.keyQueue(k.KeyHash).blocked = false
	l.fillSlots(k.KeyHash)
}
