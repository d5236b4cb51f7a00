package dispatch

import (
	"cmp"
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
//
// The entries of a key that a dead letter blocks are found when Dispatcher.Unblocked is called.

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
	if !l.group.Indexed || !it.listed() {
		return false
	}
	return it.deliveries == it.recorded && it.report == 0 && it.pos != l.pinned
}

// leaveToLoader forgets a waiting item that loadDue has yet to reach, and reports whether it did.
func (l *partitionDispatcher) leaveToLoader(it *item) bool {
	if !l.mayForget(it) || it.retryTurn().Compare(l.loaded) <= 0 {
		return false
	}
	if it.hasSlot {
		q := l.keyQueues[it.key]
		othersWait := len(q.rest) > 0 || (q.spilled && !l.ordered())
		if othersWait || q.used > 1 {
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
	l.forget(it)
	if it.retryTurn().Compare(l.loaded) > 0 {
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
	return ready == 0 || (ready < l.parent.opts.BatchEvents && !l.parent.opts.Memory.Full())
}

// nextLoad returns when loadDue has work, or `never`. While enough events are ready, an entry on
// disk waits until it would be the first of them.
func (l *partitionDispatcher) nextLoad() int64 {
	if !l.group.Indexed || (!l.wantsMore() && l.waiting[0].readyMS <= l.nextLoadMS) {
		return never
	}
	return l.nextLoadMS
}

// prepare finds events that wait on disk or behind the backlog of a busy key, and returns true if
// it has more to do. It needs no credits, so that it also makes progress while all members are
// busy.
func (l *partitionDispatcher) prepare(r storage.Reader, clockMS, nowMS int64) (more bool, err error) {
	l.nowMS = nowMS
	if len(l.sessions) == 0 || l.group.Policy.Paused || l.awaitingOpen {
		return false, nil
	}
	if l.nextLoad() <= nowMS {
		if err := l.loadDue(r); err != nil {
			return false, err
		}
	}
	if l.readsAhead() {
		o := &l.parent.opts
		room, _ := l.capacity()
		found, err := l.pickNew(r, clockMS, nowMS, min(room, o.BatchEvents), o.BatchBytes, nil)
		if err != nil {
			return false, err
		}
		for _, p := range found {
			l.waitInTurn(p.item)
		}
	}
	for len(l.refills) > 0 {
		key := l.refills[0]
		l.refills = l.refills[1:]
		if err := l.refill(r, key); err != nil {
			return false, err
		}
	}
	l.setAsideBacklog()
	return l.nextLoad() <= nowMS || l.readsAhead(), nil
}

// readsAhead reports whether to read events for which there are no credits, in search of other
// keys. Members that are fewer than a key's slots never make a key wait, so a group with a limit
// per key also does that whenever its members are busy or its other limits apply.
func (l *partitionDispatcher) readsAhead() bool {
	seeksKeys := l.skipping
	if !seeksKeys && l.group.Policy.KeyInFlight > 0 {
		seeksKeys = l.limited() || l.credit() == 0
	}
	if !seeksKeys || l.retriesUnread {
		return false
	}
	return l.mayReadNew(l.nowMS) && l.wantsMore()
}

// loadDue tracks the next entries whose retry time has come.
func (l *partitionDispatcher) loadDue(r storage.Reader) error {
	type found struct {
		pos base.Position
		key uint64
	}
	var list []found
	limit := l.parent.opts.BatchEvents
	read := 0
	if l.parent.opts.Memory.Full() {
		limit = 1
	}
	l.nextLoadMS = never
	blocks := timeline.NewBlockedKeys(r, l.partition, &l.group)
	err := timeline.ScanRetriesByTime(r, l.partition, l.group.Group, l.loaded,
		func(t timeline.RetryTurn, key uint64) bool {
			read++
			if t.NotBeforeMS > l.nowMS || len(list) == limit || read > maxIndexScan {
				l.nextLoadMS = t.NotBeforeMS
				return false
			}
			l.loaded = t
			switch q := l.keyQueues[key]; {
			case l.items[t.Position] != nil:
			case q != nil && (q.blocked || q.used >= l.slotsPerKey()):
				q.spill(t.Position)
			case q == nil && blocks.Has(key): // Unblocked finds the entry
			default:
				list = append(list, found{t.Position, key})
			}
			return true
		})
	if err := cmp.Or(err, blocks.Err()); err != nil {
		return err
	}
	if l.nextLoadMS > l.nowMS { // entries that are set aside from now on need not wait for loadDue
		l.loaded = timeline.RetryTurn{NotBeforeMS: l.nowMS, Position: base.Position{DueMS: math.MaxInt64}}
	}
	for _, f := range list {
		if f.key != 0 && l.ordered() { // refill decides which of the key's events is next
			l.keyQueue(f.key).spill(f.pos)
			l.fillSlots(f.key)
			continue
		}
		if err := l.loadRetry(r, f.pos); err != nil {
			return err
		}
	}
	return nil
}

// loadRetry tracks the entry of an event, or updates its item. The entry may be missing, because a
// later command in the same batch has settled the event.
func (l *partitionDispatcher) loadRetry(r storage.Reader, pos base.Position) error {
	e, ok, err := timeline.ReadRetry(r, l.partition, l.group.Group, pos)
	if err != nil {
		return err
	}
	if ok {
		l.retry(&e)
	}
	return nil
}

// refill looks on disk for the next event of a key that has a free slot.
func (l *partitionDispatcher) refill(r storage.Reader, key uint64) error {
	q := l.keyQueues[key]
	if q == nil || !q.refilling {
		return nil
	}
	q.refilling = false
	q.spilled = false
	err := timeline.ScanRetriesOfKey(r, l.partition, l.group.Group, key, q.from, func(t timeline.RetryTurn) bool {
		// In a shared group, an entry that loadDue has yet to reach needs no slot.
		q.from = t.Position
		q.spilled = l.items[q.from] == nil && (l.ordered() || t.Compare(l.loaded) <= 0)
		return !q.spilled
	})
	if err != nil {
		return err
	}
	if q.nextOnDisk() {
		pos := q.from
		served := q.served
		l.pinned = pos
		err = l.loadRetry(r, pos)
		l.pinned = base.Position{}
		if err != nil {
			return err
		}
		if it := l.items[pos]; it != nil && it.hasSlot && served {
			l.waiting.remove(it)
			l.waitInTurn(it)
		}
	}
	l.fillSlots(key)
	return nil
}

// wakeKeysOf is called for events that the group has finished with, although the dispatcher did not
// track them. In an ordered group, the later events of their keys may have been waiting for them.
func (l *partitionDispatcher) wakeKeysOf(r storage.Reader, positions []base.Position) error {
	if !l.ordered() || !l.group.Indexed {
		return nil
	}
	for _, pos := range positions {
		if l.items[pos] != nil {
			continue
		}
		ev, ok, err := timeline.ReadEvent(r, l.partition, pos)
		if err != nil {
			return err
		}
		if !ok {
			l.rewind(timeline.RetryTurn{})
			continue
		}
		if key := timeline.KeyHash(ev.OrderingKey); key != 0 {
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
	memory := l.parent.opts.Memory
	policy := &l.group.Policy
	maySpill := l.queued >= policy.LongList() && l.parent.LongLists && !policy.LimitsRetries()
	if maySpill && memory != nil && memory.Used() >= memory.Limit()/2 {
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
		movable := it.cursor == blocksCursor && it.report == 0 && !it.cancelled
		if movable && !slices.Contains(l.blocked, it) {
			l.parent.setAside(it)
		}
	}
}
