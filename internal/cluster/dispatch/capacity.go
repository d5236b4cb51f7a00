package dispatch

import (
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A group's ack window, its retry list and the node's memory limit how many events a partition
// dispatcher may track. This file computes that capacity, and finds the events that use it up.

func (l *partitionDispatcher) hasCapacity() bool {
	n, _ := l.capacity()
	return n > 0
}

// pause returns the reason why delivery of new events is paused, or wire.NotPaused if it is not
// paused.
func (l *partitionDispatcher) pause() wire.Pause {
	if l.group.Policy.Paused {
		return wire.Paused
	}
	if n, full := l.capacity(); n <= 0 && (l.more || l.retriesUnread) {
		return full
	}
	return wire.NotPaused
}

// capacity returns how many new events can be delivered now, and the limit that determines this
// number.
//
// A delivery can end in an ack or in a failure, so it needs room for both. An out-of-order ack
// takes a slot in the group's ack window. A failure takes a slot in the group's retry list.
//
// To prevent a deadlock, the first unfinished event after the cursor is treated specially:
//   - It needs no slot in the ack window, because its ack advances the cursor.
//   - It needs no slot in the retry list while l.ahead is not empty. The retries in l.ahead take up
//     slots, but cannot free them until all earlier events have been read.
//
// When memory is low, l delivers one event at a time.
func (l *partitionDispatcher) capacity() (n int, limit wire.Pause) {
	n = int(l.group.Policy.Window) - int(l.group.Acked) - l.unlisted
	limit = wire.WindowFull
	if l.unlisted == 0 {
		n = max(n, 1)
	}
	list := int(l.group.Policy.RetryLimit) - len(l.items)
	switch {
	case l.parent.LongLists && !l.group.Policy.LimitsRetries():
		list = math.MaxInt
	case l.group.Indexed:
		list = int(l.group.Policy.RetryLimit) - int(l.group.Retrying) - l.unlisted
	}
	if l.unlisted == 0 && l.mayHaveRetriesAhead() {
		list = max(list, 1)
	}
	if list <= n {
		n = list
		limit = wire.RetryFull
	}
	if l.parent.opts.Memory.Full() {
		if l.retriesUnread || l.unlisted > 0 {
			return 0, wire.MemoryFull
		}
		n = min(n, 1)
	}
	return n, limit
}

// mayHaveRetriesAhead reports whether retries may be waiting for earlier events to be read, either
// in l.ahead or on disk.
func (l *partitionDispatcher) mayHaveRetriesAhead() bool {
	return len(l.ahead) > 0 || (l.ordered() && l.group.Indexed && l.group.Acked > 0)
}

// cursorBlockers returns the slow events that keep the group's cursor from advancing. The caller
// moves them to the retry list, which lets the cursor pass them.
//
// The result is empty until the group has used half of its limit on out-of-order acks. After that,
// an event counts as slow if both of these are true:
//   - At least half of the out-of-order acks are for later events.
//   - The event is in flight, or is waiting for an earlier event with the same ordering key.
func (l *partitionDispatcher) cursorBlockers(r storage.Reader) (held []*item, err error) {
	marks := int(l.group.Acked)
	half := int(l.group.Policy.Window) / 2
	if marks < max(half, 1) {
		l.nextAsideCheck = 0
		return nil, nil
	}
	if marks < l.nextAsideCheck {
		return nil, nil
	}
	l.nextAsideCheck = marks + half/8 + 1
	middle := l.group.Cursor
	n := 0
	err = timeline.AckedAbove(r, l.partition, l.group.Group, l.group.Cursor, l.scan, func(p base.Position) bool {
		middle = p
		n++
		return n < (marks+1)/2
	})
	if err != nil {
		return nil, err
	}
	for pos, it := range l.items {
		slow := it.state == itemInFlight || (l.keyed(it) && !it.hasSlot)
		movable := !it.listed() && it.report == 0
		if slow && movable && pos.Compare(middle) < 0 {
			held = append(held, it)
		}
	}
	slices.SortFunc(held, inOrder)
	return held, nil
}
