package dispatch

import (
	"maps"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A dispatcher does not track all entries of an indexed retry list. It finds each of the others
// again in one of three ways:
//   - The entry follows `loaded` in the order of retry times, so loadDue reaches it.
//   - Its key's queue is marked as spilled, so refill reaches it when a slot becomes free.
//   - In an ordered group, an earlier entry of its key is found in one of those ways.

const (
	// never is the value of partitionDispatcher.nextLoadMS if no entry follows `loaded`.
	never = math.MaxInt64
	// maxIndexScan limits the index records that one step of loadDue reads, because the replica's
	// worker does nothing else in the meantime.
	maxIndexScan = 2000
)

func (it *item) retryTurn() timeline.RetryTurn {
	return timeline.RetryTurn{NotBeforeMS: it.notBeforeMS, Position: it.pos}
}

// mayForget reports whether the log has everything that the dispatcher knows of an item.
func (l *partitionDispatcher) mayForget(it *item) bool {
	return l.group.Indexed && it.listed() && it.deliveries == it.recorded && it.report == 0 && it.pos != l.pinned
}

// leaveToLoader forgets a waiting item that loadDue has yet to reach, and reports whether it did.
func (l *partitionDispatcher) leaveToLoader(it *item) bool {
	if !l.mayForget(it) || it.retryTurn().Compare(l.loaded) <= 0 {
		return false
	}
	if it.hasSlot {
		q := l.keyQueues[it.key]
		if len(q.rest) > 0 || q.used > 1 || q.spilled && !l.ordered() {
			return false
		}
		delete(l.keyQueues, it.key)
	}
	l.leaveOnDisk(it)
	return true
}

// leaveOnDisk forgets an item whose event must still be delivered. If its entry follows `loaded`,
// refill passes over it, so loadDue must run at the entry's retry time.
func (l *partitionDispatcher) leaveOnDisk(it *item) {
	if l.forget(it); it.retryTurn().Compare(l.loaded) > 0 {
		l.nextLoadMS = min(l.nextLoadMS, it.notBeforeMS)
		l.markBusy()
	}
}

// rewind makes loadDue read the entries again that follow a turn.
func (l *partitionDispatcher) rewind(to timeline.RetryTurn) {
	if to.Compare(l.loaded) < 0 {
		l.loaded = to
	}
	l.nextLoadMS = min(l.nextLoadMS, to.NotBeforeMS)
	l.markBusy()
}

// wantsMore reports whether few enough events are ready that the dispatcher may look for others.
func (l *partitionDispatcher) wantsMore() bool {
	ready := l.waiting.readyBy(l.nowMS)
	return ready == 0 || ready < l.parent.opts.BatchEvents && !l.parent.opts.Memory.Full()
}

// nextLoad returns when loadDue has work, or `never`. While enough events are ready, an entry on
// disk waits until it would be the first of them.
func (l *partitionDispatcher) nextLoad() int64 {
	if !l.group.Indexed || !l.wantsMore() && l.waiting[0].readyMS <= l.nextLoadMS {
		return never
	}
	return l.nextLoadMS
}

// prepare finds events that wait on disk or behind the backlog of a busy key, and returns true if
// it has more to do. It needs no credits, so that it also makes progress while all members are
// busy.
func (l *partitionDispatcher) prepare(r storage.Reader, clockMS, nowMS int64) (more bool, err error) {
	if l.nowMS = nowMS; len(l.sessions) == 0 || l.group.Policy.Paused || l.awaitingOpen {
		return false, nil
	}
	if l.nextLoad() <= nowMS {
		err = l.loadDue(r)
	}
	if o := &l.parent.opts; l.readsAhead() && err == nil {
		room, _ := l.capacity()
		var found []pick
		found, err = l.pickNew(r, clockMS, nowMS, min(room, o.BatchEvents), o.BatchBytes, nil)
		for _, p := range found {
			l.waitInTurn(p.item)
		}
	}
	for len(l.refills) > 0 && err == nil {
		key := l.refills[0]
		l.refills = l.refills[1:]
		err = l.refill(r, key)
	}
	l.setAsideBacklog()
	return l.nextLoad() <= nowMS || l.readsAhead(), err
}

// readsAhead reports whether to read events for which there are no credits, in search of other
// keys. Members that are fewer than a key's slots never make a key wait, so a group with a limit
// per key also does that whenever its members are busy or its other limits apply.
func (l *partitionDispatcher) readsAhead() bool {
	return (l.skipping || l.group.Policy.KeyInFlight > 0 && (l.limited() || l.credit() == 0)) &&
		!l.retriesUnread && l.mayReadNew(l.nowMS) && l.wantsMore()
}

// loadDue tracks the next entries whose retry time has come.
func (l *partitionDispatcher) loadDue(r storage.Reader) error {
	type found struct {
		pos base.Position
		key uint64
	}
	var list []found
	limit, read := l.parent.opts.BatchEvents, 0
	if l.parent.opts.Memory.Full() {
		limit = 1
	}
	l.nextLoadMS = never
	err := timeline.ScanRetriesByTime(r, l.partition, l.group.Group, l.loaded,
		func(t timeline.RetryTurn, key uint64) bool {
			if read++; t.NotBeforeMS > l.nowMS || len(list) == limit || read > maxIndexScan {
				l.nextLoadMS = t.NotBeforeMS
				return false
			}
			l.loaded = t
			switch q := l.keyQueues[key]; {
			case l.items[t.Position] != nil:
			case q != nil && q.used >= l.slotsPerKey():
				q.spill(t.Position)
			default:
				list = append(list, found{t.Position, key})
			}
			return true
		})
	if l.nextLoadMS > l.nowMS { // entries that are set aside from now on need not wait for loadDue
		l.loaded = timeline.RetryTurn{NotBeforeMS: l.nowMS, Position: base.Position{DueMS: math.MaxInt64}}
	}
	for i := 0; i < len(list) && err == nil; i++ {
		if f := list[i]; f.key != 0 && l.ordered() { // refill decides which of the key's events is next
			l.keyQueue(f.key).spill(f.pos)
			l.fillSlots(f.key)
		} else {
			err = l.loadRetry(r, f.pos)
		}
	}
	return err
}

// loadRetry tracks the entry of an event, or updates its item. The entry may be missing, because a
// later command in the same batch has settled the event.
func (l *partitionDispatcher) loadRetry(r storage.Reader, pos base.Position) error {
	e, ok, err := timeline.ReadRetry(r, l.partition, l.group.Group, pos)
	if ok {
		l.retry(&e)
	}
	return err
}

// refill looks on disk for the next event of a key that has a free slot.
func (l *partitionDispatcher) refill(r storage.Reader, key uint64) error {
	q := l.keyQueues[key]
	if q == nil || !q.refilling {
		return nil
	}
	q.refilling, q.spilled = false, false
	err := timeline.ScanRetriesOfKey(r, l.partition, l.group.Group, key, q.from, func(t timeline.RetryTurn) bool {
		// In a shared group, an entry that loadDue has yet to reach needs no slot.
		q.from = t.Position
		q.spilled = l.items[q.from] == nil && (l.ordered() || t.Compare(l.loaded) <= 0)
		return !q.spilled
	})
	if pos := q.from; q.spilled && err == nil && (len(q.rest) == 0 || pos.Compare(q.rest[0].pos) < 0) {
		served := q.served
		l.pinned = pos
		err = l.loadRetry(r, pos)
		l.pinned = base.Position{}
		if it := l.items[pos]; it != nil && it.hasSlot && served {
			l.waiting.remove(it)
			l.waitInTurn(it)
		}
	}
	l.fillSlots(key)
	return err
}

// wakeKeysOf is called for events that the group has finished with, although the dispatcher did not
// track them. In an ordered group, the later events of their keys may have been waiting for them.
func (l *partitionDispatcher) wakeKeysOf(r storage.Reader, positions []base.Position) error {
	for i := 0; i < len(positions) && l.ordered() && l.group.Indexed; i++ {
		if l.items[positions[i]] != nil {
			continue
		}
		ev, ok, err := timeline.ReadEvent(r, l.partition, positions[i])
		if err != nil {
			return err
		}
		if key := timeline.KeyHash(ev.OrderingKey); !ok {
			l.rewind(timeline.RetryTurn{})
		} else if key != 0 {
			l.keyQueue(key)
			l.fillSlots(key)
		}
	}
	return nil
}

// crowdsOut reports whether the events that wait for their keys take room that others need. They
// may use up neither the partition's capacity, nor more than half of the memory that all groups of
// the node share.
func (l *partitionDispatcher) crowdsOut() bool {
	if m, p := l.parent.opts.Memory, &l.group.Policy; l.queued >= p.LongList() &&
		l.parent.LongLists && !p.LimitsRetries() && m != nil && m.Used() >= m.Limit()/2 {
		return true
	}
	n, limit := l.capacity()
	return l.more && n <= 0 && limit != wire.RetryFull
}

// setAsideBacklog moves the tracked events to the retry list if those that wait for their keys
// crowd out others. The cursor can then pass them, and the dispatcher can forget most of them.
func (l *partitionDispatcher) setAsideBacklog() {
	if l.queued == 0 || l.scan == l.setAsideTo || !l.crowdsOut() {
		return
	}
	l.setAsideTo = l.scan
	for _, it := range slices.SortedFunc(maps.Values(l.items), inOrder) {
		if it.cursor == blocksCursor && it.report == 0 && !it.cancelled && !slices.Contains(l.blocked, it) {
			l.parent.setAside(it)
		}
	}
}
