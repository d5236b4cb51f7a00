package dispatch

import (
	"maps"
	"math/bits"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The events that replace each other share one slot, and a cancelled event keeps the slot of its ID
// while it is in flight. "Replacements" in DESIGN.md explains this file.

// noteName keeps what the dispatcher must know of an event's ID while the event is in flight.
func (it *item) noteName(ev *timeline.Event) {
	if ev.MessageID != "" {
		it.name = nameOf(ev, it.key)
	}
	it.exclusive = ev.Flags.InReplacement()
}

// nameOf returns item.name for an event whose ordering key has the given hash. A collision of two
// names only causes a wait.
func nameOf(ev *timeline.Event, key uint64) uint64 {
	if ev.MessageID == "" {
		return 0
	}
	return timeline.KeyHash([]byte(ev.MessageID)) ^ bits.RotateLeft64(key, 1)
}

// yieldToReplacement reports whether an event that is ready must not be delivered, because it was
// replaced, or because it must wait for an earlier event with its ID. The caller must then take the
// item out of l.waiting, and pass it to freeSlotOfSuccessor.
func (l *partitionDispatcher) yieldToReplacement(r storage.Reader, it *item, ev *timeline.Event) (bool, error) {
	it.noteName(ev)
	if !it.exclusive {
		return l.yieldToCancelledRun(it), nil
	}
	obsolete, err := timeline.Obsolete(r, l.partition, &l.group, ev)
	if err != nil {
		return false, err
	}
	if obsolete {
		l.endUndelivered(it) // That releases its successor.
		return true, nil
	}
	predecessor, err := timeline.FirstUnfinished(r, l.partition, &l.group, ev.Predecessors)
	if err != nil {
		return false, err
	}
	if predecessor == (base.Position{}) {
		return l.yieldToCancelledRun(it), nil
	}
	l.awaitPredecessor(it, predecessor)
	return true, nil
}

// yieldToCancelledRun makes an item wait if a member still holds a cancelled event with its name,
// and reports whether it did so.
func (l *partitionDispatcher) yieldToCancelledRun(it *item) bool {
	runs := l.cancelledRuns[it.name]
	if len(runs) == 0 {
		return false
	}
	l.awaitPredecessor(it, runs[0].pos)
	return true
}

// blockID makes later events with the name of an item wait until it is dropped, if it is cancelled.
func (l *partitionDispatcher) blockID(it *item) {
	if !it.cancelled || it.name == 0 {
		return
	}
	runs := l.cancelledRuns[it.name]
	if slices.Contains(runs, it) {
		return
	}
	if l.cancelledRuns == nil {
		l.cancelledRuns = make(map[uint64][]*item)
	}
	l.cancelledRuns[it.name] = append(runs, it)
	if it.blocksOnlyID() {
		l.setCursorRole(it, beyondScan) // It must take no room in the window from other IDs.
	}
}

// unblockID undoes blockID for an item that was dropped.
func (l *partitionDispatcher) unblockID(it *item) {
	runs := l.cancelledRuns[it.name]
	i := slices.Index(runs, it)
	if i < 0 {
		return
	}
	if len(runs) == 1 {
		delete(l.cancelledRuns, it.name)
	} else {
		l.cancelledRuns[it.name] = slices.Delete(runs, i, i+1)
	}
	l.releaseSuccessors([]base.Position{it.pos})
}

// blocksOnlyID reports whether an item is in flight only for the sake of later events with its ID.
func (it *item) blocksOnlyID() bool { return it.cancelled && it.flight != nil && !it.hasSlot }

// countedInFlight returns the number of deliveries that count against the group's limit.
func (l *partitionDispatcher) countedInFlight() int {
	n := l.inFlight
	for _, runs := range l.cancelledRuns {
		for _, it := range runs {
			if it.blocksOnlyID() {
				n--
			}
		}
	}
	return n
}

// awaitPredecessor makes an item wait until the group has finished with the event at pos. That can
// take days, so the item must not hold back the cursor or use up the window.
func (l *partitionDispatcher) awaitPredecessor(it *item, pos base.Position) {
	if l.successors == nil {
		l.successors = make(map[base.Position][]*item)
	}
	others := slices.DeleteFunc(l.successors[pos], func(o *item) bool { return o == it || o.state == itemForgotten })
	l.successors[pos] = append(others, it)
	if it.cursor == blocksCursor && it.report == 0 {
		l.parent.setAside(it)
	}
}

// freeSlotOfSuccessor lets other events use the slot of an item that waits for its predecessor,
// which may need that very slot for its retry. An ordered group keeps the order of the key instead.
func (l *partitionDispatcher) freeSlotOfSuccessor(it *item) {
	if it.state != itemWaiting || !it.hasSlot || l.ordered() {
		return
	}
	l.unplace(it)
	l.fillSlots(it.key)
}

// releaseSuccessors queues the items that have waited for events with which the group has finished.
func (l *partitionDispatcher) releaseSuccessors(finished []base.Position) {
	if len(l.successors) == 0 {
		return
	}
	for _, pos := range finished {
		successors := l.successors[pos]
		delete(l.successors, pos)
		for _, it := range successors {
			if it.state == itemWaiting {
				l.giveBack(it)
			}
		}
	}
}

// recheckSuccessors queues all items that wait for predecessors, after retention has deleted some.
func (l *partitionDispatcher) recheckSuccessors() {
	l.releaseSuccessors(slices.SortedFunc(maps.Keys(l.successors), base.Position.Compare))
}

// resumeName calls noteName for a delivery of an earlier leader.
func (l *partitionDispatcher) resumeName(r storage.Reader, it *item) error {
	ev, _, err := timeline.RetriedEvent(r, l.partition, l.group.Group, it.pos)
	if err != nil {
		return err
	}
	it.noteName(&ev)
	return nil
}
