package dispatch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// pick is an event that has been selected for delivery.
type pick struct {
	item  *item
	event timeline.Event
}

// pick selects the events to deliver: first the items in l.waiting, then events that have not been
// read yet. Retries are left out of every other batch, so that events that keep failing cannot take
// all credits of the group.
func (l *partitionDispatcher) pick(r storage.Reader, clockMS, nowMS int64, o Options) ([]pick, error) {
	if err := l.readRetries(r); err != nil {
		return nil, err
	}
	n := min(l.credit(), o.BatchEvents)
	readyByMS := nowMS
	if l.retried && l.mayReadNew(nowMS) {
		readyByMS = 0 // only an item that has never had to wait has no readyMS
	}
	picked, bytes, err := l.pickWaiting(r, readyByMS, n, o.BatchBytes)
	if err != nil {
		return nil, err
	}
	l.retried = len(picked) > 0 && picked[len(picked)-1].item.readyMS > 0
	room, _ := l.capacity()
	n = min(n-len(picked), room)
	if n <= 0 || !l.more || bytes >= o.BatchBytes {
		return picked, nil
	}
	return l.pickNew(r, clockMS, nowMS, n, o.BatchBytes-bytes, picked)
}

func (l *partitionDispatcher) pickWaiting(
	r storage.Reader, nowMS int64, n, maxBytes int,
) (picked []pick, bytes int, err error) {
	if n <= 0 || l.waiting.readyBy(nowMS) == 0 {
		return nil, 0, nil
	}
	events, err := timeline.NewEventReader(r, l.partition)
	if err != nil {
		return nil, 0, err
	}
	defer events.Close() // Each lookup has already reported its own error.
	taken := 0
	var gone, slotless, behindLetters, yielding []*item
	for ; taken < len(l.waiting) && l.waiting[taken].readyMS <= nowMS && len(picked) < n; taken++ {
		it := l.waiting[taken]
		if l.lacksSlot(it) {
			slotless = append(slotless, it)
			continue
		}
		ev, ok, err := timeline.RetriedEvent(events, l.partition, l.group.Group, it.pos)
		if err != nil {
			return nil, 0, err
		}
		if !ok || ev.Flags.Withdrawn() {
			gone = append(gone, it)
			continue
		}
		behindLetter, err := l.keyBlocked(r, it)
		if err != nil {
			return nil, 0, err
		}
		if behindLetter {
			behindLetters = append(behindLetters, it)
			continue
		}
		blocked, err := l.blockIfHeld(r, it, &ev)
		if err != nil {
			return nil, 0, err
		}
		if blocked {
			continue
		}
		yields, err := l.yieldToReplacement(r, it, &ev)
		if err != nil {
			return nil, 0, err
		}
		if yields {
			yielding = append(yielding, it)
			continue
		}
		expired, err := l.endIfExpired(r, it, &ev)
		if err != nil {
			return nil, 0, err
		}
		if expired {
			continue
		}
		bytes += ev.Weight()
		if bytes > maxBytes && len(picked) > 0 {
			break
		}
		picked = append(picked, pick{it, ev})
	}
	l.waiting = slices.Delete(l.waiting, 0, taken)
	for _, it := range gone {
		if it.listed() && l.parent.LongLists { // the entry has outlived its event, and would be loaded again
			it.cancelled = true
			it.deliveries++
			l.parent.fail(it, timeline.FailureUntaken)
		} else {
			l.drop(it)
		}
	}
	for _, it := range yielding {
		l.freeSlotOfSuccessor(it)
	}
	for _, it := range slotless {
		l.unplace(it)
		l.enqueue(it)
	}
	for _, it := range behindLetters {
		l.waitForDeadLetter(it)
	}
	return picked, bytes, nil
}

// blockIfHeld reports whether an event cannot be delivered yet, and if so adds it to l.blocked.
// There are two possible reasons:
//   - The event's guard (its condition on keys) has not been evaluated.
//   - An unfinished transaction is acking, cancelling or rescheduling the event.
//
// Dispatcher.Released unblocks the event later.
func (l *partitionDispatcher) blockIfHeld(r storage.Reader, it *item, ev *timeline.Event) (bool, error) {
	if ev.Undecided() {
		l.blocked = append(l.blocked, it)
		return true, nil
	}
	if !l.parent.Marked {
		return false, nil
	}
	held, err := timeline.Held(r, l.partition, l.group.Group, it.pos)
	if err != nil {
		return false, err
	}
	if held {
		l.blocked = append(l.blocked, it)
	}
	return held, nil
}

// pickNew reads due events, starting after the read position l.scan. It appends each deliverable
// event to the slice `picked` and returns that slice. It skips events that the group has already
// finished with.
func (l *partitionDispatcher) pickNew(
	r storage.Reader, clockMS, nowMS int64, n, maxBytes int, picked []pick,
) ([]pick, error) {
	for l.more && l.nextMS <= nowMS {
		from := l.scan
		l.nextMS = 0
		fresh := make([]timeline.Event, 0, min(n, l.lastRead))
		unread, err := timeline.ScanDue(r, l.partition, from, clockMS, n, maxBytes, func(ev timeline.Event) bool {
			if ev.Position.DueMS > nowMS {
				l.nextMS = ev.Position.DueMS
				return false
			}
			l.scan = ev.Position
			if !ev.Flags.Withdrawn() {
				fresh = append(fresh, ev)
			}
			return true
		})
		if err != nil {
			return nil, err
		}
		l.backlogged = unread && l.nextMS == 0
		l.lastRead = len(fresh)
		if l.skipMarks {
			fresh, err = l.unsettled(r, from, fresh)
			if err != nil {
				return nil, err
			}
		}
		l.catchUp()
		before := len(picked)
		picked = slices.Grow(picked, len(fresh))
		for _, ev := range fresh {
			if it := l.items[ev.Position]; it != nil { // a member has it from an earlier leader
				if !it.listed() {
					l.setCursorRole(it, blocksCursor)
				}
				continue
			}
			it := l.track(ev.Position, timeline.KeyHash(ev.OrderingKey))
			admitted := l.admit(it)
			if !admitted {
				continue
			}
			behindLetter, err := l.keyBlocked(r, it)
			if err != nil {
				return nil, err
			}
			if behindLetter {
				l.waitForDeadLetter(it)
				continue
			}
			blocked, err := l.blockIfHeld(r, it, &ev)
			if err != nil {
				return nil, err
			}
			if blocked {
				continue
			}
			yields, err := l.yieldToReplacement(r, it, &ev)
			if err != nil {
				return nil, err
			}
			if yields {
				l.freeSlotOfSuccessor(it)
				continue
			}
			expired, err := l.endIfExpired(r, it, &ev)
			if err != nil {
				return nil, err
			}
			if !expired {
				picked = append(picked, pick{it, ev})
			}
		}
		if !unread && l.nextMS == 0 {
			l.more = false
			l.skipMarks = false
			l.catchUp()
		}
		if len(fresh) > 0 {
			l.skipping = l.queued > 0 && 2*(len(picked)-before) < len(fresh)
			break
		}
	}
	return picked, nil
}

// unsettled filters a list of events. It drops those that the group has already acked out of order.
// Every event in the list must have a position in (from, l.scan].
func (l *partitionDispatcher) unsettled(
	r storage.Reader, from base.Position, events []timeline.Event,
) ([]timeline.Event, error) {
	settled := make(map[base.Position]bool)
	err := timeline.AckedAbove(r, l.partition, l.group.Group, from, l.scan, func(p base.Position) bool {
		settled[p] = true
		return true
	})
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(events, func(ev timeline.Event) bool { return settled[ev.Position] }), nil
}
