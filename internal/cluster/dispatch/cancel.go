package dispatch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// MayHaveDelivered reports whether this Dispatcher may have delivered the event at pos to any
// group. The event must be due.
func (d *Dispatcher) MayHaveDelivered(p base.PartitionID, pos base.Position) bool {
	return pos.Compare(d.deliveredUpTo[p]) <= 0 ||
		slices.ContainsFunc(d.partitions[p], func(l *partitionDispatcher) bool { return l.mayHaveDelivered(pos) })
}

// mayHaveDelivered reports whether a member of the group may have received the event at pos. New
// events are delivered in position order, so any event up to l.last may have been received. The
// exception is an event that is still waiting for its first delivery, for example behind another
// event with the same ordering key.
func (l *partitionDispatcher) mayHaveDelivered(pos base.Position) bool {
	it := l.items[pos]
	return pos.Compare(l.last) <= 0 && (it == nil || it.delivered)
}

// saveDeliveredBound records in the parent Dispatcher that every event up to l.last may have been
// delivered. Call it before l discards its in-memory state of those events. Otherwise
// MayHaveDelivered could wrongly return false for them.
func (l *partitionDispatcher) saveDeliveredBound() {
	if l.last.Compare(l.parent.deliveredUpTo[l.partition]) > 0 {
		l.parent.deliveredUpTo[l.partition] = l.last
	}
	l.last = base.Position{}
}

// Cancelled tells the Dispatcher that a command has cancelled events that were already due. The
// Dispatcher stops tracking those events for all groups, except for running ones that block a key
// or an ID.
func (d *Dispatcher) Cancelled(r storage.Reader, p base.PartitionID, positions []base.Position) error {
	if len(positions) == 0 {
		return nil
	}
	for _, l := range slices.Clone(d.partitions[p]) {
		gone := slices.DeleteFunc(slices.Clone(positions), func(pos base.Position) bool {
			it := l.items[pos]
			if it == nil {
				return false
			}
			return l.keepForHolder(it)
		})
		if err := d.Changed(r, &command.GroupChange{Partition: p, Group: l.group.Group, Settled: gone}); err != nil {
			return err
		}
		l.releaseSuccessors(positions)
	}
	return nil
}

// Woken tells the Dispatcher that a command may have ended the delays of some events in any group.
// Their running deliveries continue.
func (d *Dispatcher) Woken(r storage.Reader, p base.PartitionID, positions []base.Position) error {
	if len(positions) == 0 {
		return nil
	}
	for _, l := range slices.Clone(d.partitions[p]) {
		change := command.GroupChange{Partition: p, Group: l.group.Group, Retrying: positions}
		if err := d.Changed(r, &change); err != nil {
			return err
		}
	}
	return nil
}

// withoutStaleAnswers returns the events that a change has settled. A cancelled event that a member
// still holds is settled only by the ack or failure of that very delivery.
func (l *partitionDispatcher) withoutStaleAnswers(c *command.GroupChange) []base.Position {
	settled := c.Settled
	for _, a := range c.Ignored {
		it := l.items[a.Position]
		if it == nil || !it.cancelled {
			continue
		}
		sameDelivery := a.Attempt == it.deliveries && timeline.SameRound(a.Round, it.round)
		if a.Attempt == 0 || sameDelivery {
			l.drop(it)
		} else {
			settled = slices.DeleteFunc(slices.Clone(settled), func(p base.Position) bool { return p == a.Position })
		}
	}
	return settled
}
