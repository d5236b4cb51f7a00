package dispatch

import (
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The events that replace each other share one slot. "Replacements" in DESIGN.md explains this
// file.

// yieldToReplacement reports whether an event that is ready must not be delivered, because it was
// replaced, or because an event that it replaces is unfinished. The caller must then take the item
// out of l.waiting, and pass it to freeSlotOfSuccessor.
func (l *partitionDispatcher) yieldToReplacement(r storage.Reader, it *item, ev *timeline.Event) (bool, error) {
	it.exclusive = ev.Flags.InReplacement()
	if !it.exclusive {
		return false, nil
	}
	obsolete, err := timeline.Obsolete(r, l.partition, &l.group, ev)
	if err != nil {
		return false, err
	}
	if obsolete {
		// Any failure ends the event, and so releases its successor.
		it.deliveries++
		l.parent.fail(it, timeline.FailureUntaken)
		return true, nil
	}
	predecessor, err := timeline.FirstUnfinished(r, l.partition, &l.group, ev.Predecessors)
	if err != nil {
		return false, err
	}
	if predecessor == (base.Position{}) {
		return false, nil
	}
	l.awaitPredecessor(it, predecessor)
	return true, nil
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

// resumeExclusive sets item.exclusive for a delivery of an earlier leader.
func (l *partitionDispatcher) resumeExclusive(r storage.Reader, it *item) error {
	ev, _, err := timeline.RetriedEvent(r, l.partition, l.group.Group, it.pos)
	if err != nil {
		return err
	}
	it.exclusive = ev.Flags.InReplacement()
	return nil
}
