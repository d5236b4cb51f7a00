package dispatch

import (
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// partitionDispatcher delivers the events of one partition to one consumer group. Each due event is
// in exactly one of three states: not read yet, tracked in the map `items`, or settled (the group
// has finished with it).
type partitionDispatcher struct {
	parent     *Dispatcher
	partition  base.PartitionID
	sessions   []*session
	roundRobin int // index of the session that received the last batch

	group timeline.Group // the group's replicated record, as of the last applied command
	scan  base.Position  // read position; each event up to here is either finished or tracked in l.items
	last  base.Position  // highest position delivered since l was last reset (see begin)
	// the group might have finished with some unread events, so reads must check for stored acks
	skipMarks     bool
	more          bool  // there may be due events that have not been read yet
	nextMS        int64 // lower bound on the due time of all unread events, in Unix milliseconds
	busy          bool  // l is in Dispatcher.busy
	retriesUnread bool  // the retry list has not been read yet, because memory was low

	items    map[base.Position]*item
	unlisted int // number of tracked events outside the retry list; the group's cursor cannot move past them
	inFlight int // number of items that are in flight
	waiting  queue
	retried  bool // the last batch contained a retry, so new events have the next turn
	// blocked holds the items that cannot be delivered yet, because a transaction has locked the
	// event or its guard (a condition on keys) has not been evaluated. Items that are no longer
	// tracked are removed from this list lazily.
	blocked   []*item
	keyQueues map[uint64]*keyQueue // by the hash of the ordering key
	queued    int                  // number of items that wait in key queues for a slot
	refills   []uint64             // keys that have a free slot, and may have events on disk
	turns     uint32               // counts the calls of waitInTurn
	skipping  bool                 // most events of the last read had to wait for their keys
	// ahead holds the items of an ordered group that lie beyond the read position l.scan; see
	// enqueue.
	ahead []*item

	nowMS      int64              // the timestamp oracle's time at the last Pump
	loaded     timeline.RetryTurn // loadDue has read an indexed retry list up to here
	nextLoadMS int64              // lower bound on the retry time of the untracked entries that follow it
	pinned     base.Position      // an event that must stay tracked for the moment
	setAsideTo base.Position      // the read position when setAsideBacklog last acted

	awaitingOpen   bool // true until an OpenGroup command has invalidated earlier leaders' deliveries; blocks delivery
	nextAsideCheck int  // cursorBlockers skips its search until the group has this many out-of-order acks
}

// begin discards all in-memory delivery state of l, and starts again from the group's replicated
// state g.
func (l *partitionDispatcher) begin(r storage.Reader, g timeline.Group) error {
	l.group, l.scan, l.skipMarks = g, g.Cursor, g.Acked > 0
	l.nextMS = 0
	l.markDue()
	l.saveDeliveredBound()
	l.parent.opts.Memory.Put(len(l.items) * itemBytes)
	l.items, l.unlisted, l.waiting, l.blocked = make(map[base.Position]*item), 0, nil, nil
	l.keyQueues, l.queued, l.refills, l.ahead = make(map[uint64]*keyQueue), 0, nil, nil
	l.loaded, l.nextLoadMS, l.setAsideTo = timeline.RetryTurn{}, 0, base.Position{}
	l.retriesUnread = g.Retrying > 0
	return l.readRetries(r)
}

// readRetries loads the group's retry list, unless it is already loaded or indexed, or memory is
// low.
func (l *partitionDispatcher) readRetries(r storage.Reader) error {
	if l.retriesUnread = l.retriesUnread && !l.group.Indexed; !l.retriesUnread || l.parent.opts.Memory.Full() {
		return nil
	}
	l.retriesUnread = false
	return timeline.ScanRetries(r, l.partition, l.group.Group, func(e timeline.Retry) bool {
		l.retry(&e)
		return true
	})
}

func (l *partitionDispatcher) credit() int {
	n := 0
	for _, s := range l.sessions {
		n += l.creditOf(s)
	}
	return n
}

// withCredit returns the number of sessions with credits.
func (l *partitionDispatcher) withCredit() int {
	n := 0
	for _, s := range l.sessions {
		if l.creditOf(s) > 0 {
			n++
		}
	}
	return n
}

// nextSession returns the next session that has delivery credits left. The caller must ensure that
// such a session exists.
func (l *partitionDispatcher) nextSession() *session {
	for {
		l.roundRobin = (l.roundRobin + 1) % len(l.sessions)
		if s := l.sessions[l.roundRobin]; l.creditOf(s) > 0 {
			return s
		}
	}
}

// ready reports whether l might have an event to deliver now, and also has a session that can
// receive it.
func (l *partitionDispatcher) ready(nowMS int64) bool {
	return (l.mayReadNew(nowMS) || l.retriesUnread && !l.parent.opts.Memory.Full() || l.waiting.ready(nowMS) ||
		len(l.refills) > 0) && l.canDeliver()
}

// mayReadNew reports whether there may be due events that l has not read yet, and has room for.
func (l *partitionDispatcher) mayReadNew(nowMS int64) bool {
	return l.more && l.nextMS <= nowMS && l.hasCapacity()
}

// canDeliver reports whether deliveries are allowed and some session has flow-control credits. An
// ordered group gets no deliveries until its whole retry list is loaded. The list could hold an
// earlier event with the same ordering key as a new event.
func (l *partitionDispatcher) canDeliver() bool {
	unknown := l.ordered() && l.retriesUnread && l.parent.opts.Memory.Full()
	return !l.group.Policy.Paused && !l.awaitingOpen && !unknown && l.credit() > 0
}

// forgettable reports whether l can be discarded from memory. l must have no sessions. Normally it
// must also have no state that exists only in memory. When memory is low, l can be discarded even
// if some delivery counts are not in the log yet. Losing those counts is acceptable, because a
// change of leader would lose them too.
func (l *partitionDispatcher) forgettable() bool {
	short := l.parent.opts.Memory.Full()
	if len(l.sessions) > 0 || l.inFlight > 0 || l.unlisted > 0 && !short {
		return false
	}
	for _, it := range l.items {
		if it.report != 0 || it.deliveries > it.recorded && !short {
			return false
		}
	}
	return true
}

// track starts tracking the event at pos, and returns the new item. The argument `key` is the hash
// of the event's ordering key.
func (l *partitionDispatcher) track(pos base.Position, key uint64) *item {
	it := &item{owner: l, pos: pos, key: key}
	l.parent.opts.Memory.Hold(itemBytes)
	l.items[pos] = it
	l.setCursorRole(it, blocksCursor)
	return it
}

func (l *partitionDispatcher) setCursorRole(it *item, role cursorRole) {
	if it.cursor == blocksCursor {
		l.unlisted--
	}
	if role == blocksCursor {
		l.unlisted++
	}
	it.cursor = role
}

// start puts a waiting item in flight to a session.
func (l *partitionDispatcher) start(it *item, s *session, sinceMS int64) *delivery {
	it.become(itemInFlight)
	it.delivered = true
	it.flight = &delivery{item: it, session: s, sinceMS: sinceMS}
	it.flight.terms.AllowedMS = l.group.Policy.AckDeadlineMS
	l.inFlight++
	s.unsettled++
	return it.flight
}

// end ends an item's delivery, if it has one, and discards any failure that is not in the log yet.
func (l *partitionDispatcher) end(it *item, next itemState) {
	if del := it.flight; del != nil {
		del.become(deliveryEnded)
		del.session.unsettled--
		l.inFlight--
	}
	it.become(next)
	it.flight = nil
	it.report = 0
}

// drop stops tracking an item, because the group has finished with its event.
func (l *partitionDispatcher) drop(it *item) {
	l.unplace(it)
	l.end(it, itemWaiting)
	l.parent.unassign(it)
	l.forget(it)
	l.fillSlots(it.key)
}

// forget frees the memory of an item that is in no queue.
func (l *partitionDispatcher) forget(it *item) {
	it.become(itemForgotten)
	if it.cursor == blocksCursor {
		l.unlisted--
	}
	l.parent.opts.Memory.Put(itemBytes)
	delete(l.items, it.pos)
}

// markDue records that there may be due events that have not been read yet.
func (l *partitionDispatcher) markDue() {
	l.more = true
	l.markBusy()
}

// markBusy adds l to Dispatcher.busy, the list of partition dispatchers that Dispatcher.Pump checks
// for events to deliver.
func (l *partitionDispatcher) markBusy() {
	if !l.busy {
		l.busy = true
		l.parent.busy = append(l.parent.busy, l)
	}
}

// clearBusyIfIdle clears l.busy and returns true if l has nothing to deliver. The caller then
// removes l from Dispatcher.busy.
func (l *partitionDispatcher) clearBusyIfIdle() bool {
	l.busy = l.more || l.retriesUnread || len(l.waiting)+len(l.refills) > 0 ||
		l.group.Indexed && l.nextLoadMS != never
	return !l.busy
}

// giveBack ends an item's delivery and queues the item for redelivery.
func (l *partitionDispatcher) giveBack(it *item) {
	l.unplace(it)
	l.end(it, itemWaiting)
	l.parent.unassign(it)
	l.place(it)
}

// place queues an item that is in no queue and has no slot.
func (l *partitionDispatcher) place(it *item) {
	it.readyMS, it.turn = it.notBeforeMS, 0
	switch {
	case it.cancelled:
		l.drop(it)
	case l.keyed(it) && (l.ordered() || it.notBeforeMS <= l.nowMS):
		l.enqueue(it)
	default: // during its backoff, an event of a shared group needs no slot
		l.wait(it)
		l.fillSlots(it.key)
	}
}

// wait queues an item for delivery at its readyMS, unless it can wait on disk.
func (l *partitionDispatcher) wait(it *item) {
	if !l.leaveToLoader(it) {
		l.waiting.add(it)
		l.markBusy()
	}
}

// settled stops tracking the events at the given positions, because the group has finished with
// them. If the group's cursor is now beyond the read position l.scan, it also advances l.scan to
// the cursor.
func (l *partitionDispatcher) settled(positions []base.Position) {
	for _, pos := range positions {
		if it := l.items[pos]; it != nil {
			it.answered()
			l.drop(it)
		}
		// A consumer can ack an event that it received from an earlier leader, before this leader
		// has read that event. Later reads must then skip such events.
		l.skipMarks = l.skipMarks || pos.Compare(l.scan) > 0
	}
	if l.group.Cursor.Compare(l.scan) > 0 {
		l.scan = l.group.Cursor
	}
}

// dropExpired stops tracking the events at or before position upTo, because retention has deleted
// them. The exception is an event whose entry in the retry list holds a copy of the event.
func (l *partitionDispatcher) dropExpired(r storage.Reader, upTo base.Position) error {
	var gone []*item
	for pos, it := range l.items {
		if pos.Compare(upTo) <= 0 {
			gone = append(gone, it)
		}
	}
	l.rewind(timeline.RetryTurn{}) // a deleted event may have blocked its key
	slices.SortFunc(gone, inOrder) // do not depend on map iteration order
	for _, it := range gone {
		kept := false
		if it.listed() {
			var err error
			if _, kept, err = timeline.ReadRetry(r, l.partition, l.group.Group, it.pos); err != nil {
				return err
			}
		}
		if !kept && !l.keepForHolder(it) {
			l.drop(it)
		}
	}
	return nil
}

// retry starts tracking the event in retry list entry e, or updates its item if the event is
// already tracked.
func (l *partitionDispatcher) retry(e *timeline.Retry) {
	it := l.items[e.Position]
	if it == nil {
		it = l.track(e.Position, e.KeyHash)
		it.delivered = true // an earlier leader might have delivered the event, so assume that it did
		l.skipMarks = l.skipMarks || e.Position.Compare(l.scan) > 0
	}
	it.round = e.Round
	l.setCursorRole(it, inRetryList)
	it.recorded, it.untaken, it.failures, it.replayed = e.Deliveries, e.Untaken, e.Failures, e.Replayed
	it.nacks = e.Failures - e.Overdue
	it.notBeforeMS = e.NotBeforeMS
	if it.deliveries > e.Deliveries && it.outstanding() { // the entry does not end the current delivery
		if it.report == timeline.FailureAside {
			it.report = 0
		}
		return
	}
	it.deliveries = max(it.deliveries, e.Deliveries)
	it.answered()
	if l.group.Indexed && it.notBeforeMS <= l.nowMS && l.waiting.readyBy(l.nowMS) >= 2*l.parent.opts.BatchEvents &&
		!it.hasSlot && l.keyQueues[it.key] == nil {
		l.rewind(timeline.RetryTurn{NotBeforeMS: it.notBeforeMS}) // such as during a large replay
	}
	l.giveBack(it)
}

func (l *partitionDispatcher) hasCapacity() bool { n, _ := l.capacity(); return n > 0 }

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
	n, limit = int(l.group.Policy.Window)-int(l.group.Acked)-l.unlisted, wire.WindowFull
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
	if l.unlisted == 0 && (len(l.ahead) > 0 || l.ordered() && l.group.Indexed && l.group.Acked > 0) {
		list = max(list, 1)
	}
	if list <= n {
		n, limit = list, wire.RetryFull
	}
	if l.parent.opts.Memory.Full() {
		if l.retriesUnread || l.unlisted > 0 {
			return 0, wire.MemoryFull
		}
		n = min(n, 1)
	}
	return n, limit
}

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
	var gone, slotless []*item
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
		if keeps, err := l.blockIfHeld(r, it, &ev); keeps || err != nil {
			if err != nil {
				return nil, 0, err
			}
			continue
		}
		if bytes += ev.Weight(); bytes > maxBytes && len(picked) > 0 {
			break
		}
		picked = append(picked, pick{it, ev})
	}
	l.waiting = slices.Delete(l.waiting, 0, taken)
	for _, it := range gone {
		if it.listed() && l.parent.LongLists { // the entry has outlived its event, and would be loaded again
			it.cancelled, it.deliveries = true, it.deliveries+1
			l.parent.fail(it, timeline.FailureUntaken)
		} else {
			l.drop(it)
		}
	}
	for _, it := range slotless {
		l.unplace(it)
		l.enqueue(it)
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
	if held {
		l.blocked = append(l.blocked, it)
	}
	return held, err
}

// pickNew reads due events, starting after the read position l.scan. It appends each deliverable
// event to the slice `picked` and returns that slice. It skips events that the group has already
// finished with.
func (l *partitionDispatcher) pickNew(
	r storage.Reader, clockMS, nowMS int64, n, maxBytes int, picked []pick,
) ([]pick, error) {
	for held := false; l.more && l.nextMS <= nowMS && !held; {
		from, read := l.scan, 0
		l.nextMS = 0
		var fresh []timeline.Event
		_, err := timeline.ScanDue(r, l.partition, from, clockMS, n, maxBytes, func(ev timeline.Event) bool {
			read++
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
		if err == nil && l.skipMarks {
			fresh, err = l.unsettled(r, from, fresh)
		}
		if err != nil {
			return nil, err
		}
		if read == 0 {
			l.more, l.skipMarks = false, false
		}
		l.catchUp()
		held = len(fresh) > 0
		before := len(picked)
		for _, ev := range fresh {
			if it := l.items[ev.Position]; it != nil { // a member has it from an earlier leader
				if !it.listed() {
					l.setCursorRole(it, blocksCursor)
				}
				continue
			}
			it := l.track(ev.Position, timeline.KeyHash(ev.OrderingKey))
			if !l.admit(it) {
				continue
			}
			keeps, err := l.blockIfHeld(r, it, &ev)
			if err != nil {
				return nil, err
			}
			if !keeps {
				picked = append(picked, pick{it, ev})
			}
		}
		if held {
			l.skipping = l.queued > 0 && 2*(len(picked)-before) < len(fresh)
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
	return slices.DeleteFunc(events, func(ev timeline.Event) bool { return settled[ev.Position] }), err
}

// cursorBlockers returns the slow events that keep the group's cursor from advancing. The caller
// moves them to the retry list, which lets the cursor pass them.
//
// The result is empty until the group has used half of its limit on out-of-order acks. After that,
// an event counts as slow if both of these are true:
//   - At least half of the out-of-order acks are for later events.
//   - The event is in flight, or is waiting for an earlier event with the same ordering key.
func (l *partitionDispatcher) cursorBlockers(r storage.Reader) (held []*item, err error) {
	marks, half := int(l.group.Acked), int(l.group.Policy.Window)/2
	if marks < max(half, 1) {
		l.nextAsideCheck = 0
		return nil, nil
	}
	if marks < l.nextAsideCheck {
		return nil, nil
	}
	l.nextAsideCheck = marks + half/8 + 1
	middle, n := l.group.Cursor, 0
	err = timeline.AckedAbove(r, l.partition, l.group.Group, l.group.Cursor, l.scan, func(p base.Position) bool {
		middle, n = p, n+1
		return n < (marks+1)/2
	})
	for pos, it := range l.items {
		slow := it.state == itemInFlight || (l.keyed(it) && !it.hasSlot)
		if slow && !it.listed() && it.report == 0 && pos.Compare(middle) < 0 {
			held = append(held, it)
		}
	}
	slices.SortFunc(held, inOrder)
	return held, err
}
