package dispatch

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// This file says why a job that is ready is not running. It changes nothing, so that a read cannot
// affect deliveries.

// takeover describes the moment at which a Dispatcher took over its range.
type takeover struct {
	at        clock.Mono
	lastGroup base.GroupID // later groups have never had a session with another leader
}

// mayBeReconnecting reports whether a group may have members that have yet to find this leader.
func (d *Dispatcher) mayBeReconnecting(now clock.Mono, g base.GroupID) bool {
	inherited := g <= d.takeover.lastGroup && now < d.takeover.at.Add(d.opts.SessionTimeout)
	return inherited || now < d.excusedUntil
}

// Explain describes a job that a read has found to be ready. It returns the zero value if the job
// has ended since.
func (d *Dispatcher) Explain(
	now clock.Mono, r storage.Reader, p base.PartitionID, g base.GroupID, pos base.Position,
) (x wire.Explanation, err error) {
	l := d.partitionFor(p, g)
	if l == nil { // The group has no session, so this stand-in tracks no event.
		l = &partitionDispatcher{parent: d, partition: p}
		l.group, _, err = timeline.ReadGroup(r, p, g)
		if err != nil {
			return x, err
		}
	}
	if it := l.items[pos]; it != nil && it.outstanding() {
		if it.flight != nil {
			x.Running = new(it.flight.execution())
		}
		return x, nil
	}
	if l.group.Deleted() {
		return x, nil
	}
	ev, err := timeline.UnfinishedEvent(r, p, &l.group, pos)
	if err != nil || ev == nil {
		return x, err
	}
	x.Reason, err = l.obstacle(r, ev)
	if err != nil {
		return x, err
	}
	switch {
	case x.Reason != 0 && x.Reason < timeline.WaitNoWorker:
	case len(l.sessions) == 0:
		x.NoSession = !d.mayBeReconnecting(now, g)
	case x.Reason == 0 && l.membersBusy() && !ev.Undecided():
		x.Reason = timeline.WaitBusyWorkers
	}
	return x, nil
}

// membersBusy reports whether the members take no more events, or have earlier ones to take.
func (l *partitionDispatcher) membersBusy() bool { return l.credit() == 0 || l.backlogged }

// obstacle returns the first reason that would hold back an event even if a member were idle, or 0.
func (l *partitionDispatcher) obstacle(r storage.Reader, ev *timeline.Event) (timeline.WaitReason, error) {
	if l.group.Policy.Paused {
		return timeline.WaitPause, nil
	}
	it := l.items[ev.Position]
	if it == nil { // The event is unread, or waits on disk.
		it = &item{pos: ev.Position, key: timeline.KeyHash(ev.OrderingKey)}
	}
	blocked, err := l.keyBlocked(r, it)
	if err != nil {
		return 0, err
	}
	if blocked {
		return timeline.WaitDeadKey, nil
	}
	waits, err := l.waitsForKey(r, it, ev)
	if err != nil {
		return 0, err
	}
	if waits {
		return timeline.WaitKey, nil
	}
	predecessor, err := timeline.FirstUnfinished(r, l.partition, &l.group, ev.Predecessors)
	if err != nil {
		return 0, err
	}
	if predecessor != (base.Position{}) || len(l.cancelledRuns[nameOf(ev, it.key)]) > 0 {
		return timeline.WaitSameID, nil
	}
	return l.limitReached(r, it)
}

// waitsForKey reports whether other events have all slots of an item's key, or will get them first.
func (l *partitionDispatcher) waitsForKey(r storage.Reader, it *item, ev *timeline.Event) (bool, error) {
	if !l.keyed(it) || it.hasSlot {
		return false, nil
	}
	if q := l.keyQueues[it.key]; q != nil && q.used >= l.slotsPerKey() {
		return true, nil
	}
	if !l.ordered() {
		return false, nil
	}
	return timeline.FollowsJobOfKey(r, l.partition, &l.group, ev)
}

// limitReached returns the limit of the group or the node that holds back an item, or 0.
func (l *partitionDispatcher) limitReached(r storage.Reader, it *item) (timeline.WaitReason, error) {
	switch l.heldBackBy() {
	case wire.RateLimited:
		return timeline.WaitRateLimit, nil
	case wire.InFlightLimited:
		return timeline.WaitConcurrencyLimit, nil
	}
	if l.fillsInFlightLimit() {
		return timeline.WaitConcurrencyLimit, nil
	}
	if l.pause() == wire.NotPaused || l.items[it.pos] != nil {
		return 0, nil
	}
	// Only an event that is not in the retry list needs capacity.
	listed, err := timeline.Passed(r, l.partition, &l.group, it.pos)
	if err != nil || listed {
		return 0, err
	}
	return timeline.WaitCapacity, nil
}

// fillsInFlightLimit reports whether this range alone has all the events in flight that the group
// allows. While no member has credits, the range asks for no permit, and so is refused none.
func (l *partitionDispatcher) fillsInFlightLimit() bool {
	limit := int(l.group.Policy.MaxInFlight)
	if limit == 0 {
		return false
	}
	inFlight := 0
	for p := range l.parent.partitions {
		if other := l.parent.partitionFor(p, l.group.Group); other != nil {
			inFlight += other.countedInFlight()
		}
	}
	return inFlight >= limit
}
