package dispatch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// HandedOut says whether a due event may have been handed out by this Dispatcher, to any group.
func (d *Dispatcher) HandedOut(p base.PartitionID, pos base.Position) bool {
	return pos.Compare(d.deliveredUpTo[p]) <= 0 ||
		slices.ContainsFunc(d.partitions[p], func(l *partitionDispatcher) bool { return l.mayHaveDelivered(pos) })
}

// mayHaveDelivered says whether a member may have got the event. A lane hands out new events in order, but
// for those that stand in the line of their key.
func (l *partitionDispatcher) mayHaveDelivered(pos base.Position) bool {
	it := l.items[pos]
	return pos.Compare(l.last) <= 0 && (it == nil || it.delivered)
}

// saveDeliveredBound has the Dispatcher remember that any event may have been handed out up to the
// lane's last one, because the lane forgets its items.
func (l *partitionDispatcher) saveDeliveredBound() {
	if l.last.Compare(l.parent.deliveredUpTo[l.partition]) > 0 {
		l.parent.deliveredUpTo[l.partition] = l.last
	}
	l.last = base.Position{}
}

// Cancelled handles the applied cancel of events that were due: no group waits for them any more.
func (d *Dispatcher) Cancelled(r storage.Reader, p base.PartitionID, positions []base.Position) error {
	if len(positions) == 0 {
		return nil
	}
	for _, l := range slices.Clone(d.partitions[p]) {
		if err := d.Changed(r, &command.GroupChange{
			Partition: p, Group: l.group.Group, Settled: positions,
		}); err != nil {
			return err
		}
	}
	return nil
}

// withdrawn says whether nobody gets the event any more.
func withdrawn(ev *timeline.Event) bool {
	return ev.Flags.Withdrawn() && !plant.On(plant.CancelledHandedOut)
}
