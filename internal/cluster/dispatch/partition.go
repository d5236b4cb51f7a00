package dispatch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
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
	backlogged    bool  // the last read has left due events unread
	lastRead      int   // number of events in the last read, which predicts the next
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
	// successors maps a replaced or cancelled event to the items that wait for its end. Items that
	// are no longer tracked are removed lazily.
	successors map[base.Position][]*item
	// cancelledRuns holds the cancelled events whose deliveries have yet to end, by item.name.
	cancelledRuns map[uint64][]*item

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
	l.group = g
	l.scan = g.Cursor
	l.skipMarks = g.Acked > 0
	l.nextMS = 0
	l.markDue()
	l.saveDeliveredBound()
	l.parent.opts.Memory.Put(len(l.items) * itemBytes)
	l.items = make(map[base.Position]*item)
	l.unlisted = 0
	l.waiting = nil
	l.blocked = nil
	l.keyQueues = make(map[uint64]*keyQueue)
	l.queued = 0
	l.refills = nil
	l.ahead = nil
	l.successors = nil
	l.cancelledRuns = nil
	l.loaded = timeline.RetryTurn{}
	l.nextLoadMS = 0
	l.setAsideTo = base.Position{}
	l.retriesUnread = g.Retrying > 0
	return l.readRetries(r)
}

// readRetries loads the group's retry list, unless it is already loaded or indexed, or must wait
// for memory.
func (l *partitionDispatcher) readRetries(r storage.Reader) error {
	if l.group.Indexed {
		l.retriesUnread = false
	}
	if !l.mayReadRetries() {
		return nil
	}
	l.retriesUnread = false
	return timeline.ScanRetries(r, l.partition, l.group.Group, func(e timeline.Retry) bool {
		l.retry(&e)
		return true
	})
}

// mayReadRetries reports whether the retry list is still unread, and can be read now. An ordered
// group frees no item before that, so it must not wait for memory that its own items may fill.
func (l *partitionDispatcher) mayReadRetries() bool {
	holdsMemory := l.ordered() && len(l.items) > 0
	return l.retriesUnread && (holdsMemory || !l.parent.opts.Memory.Full())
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
	hasWork := l.mayReadNew(nowMS) || l.mayReadRetries() || l.waiting.ready(nowMS) || len(l.refills) > 0
	return hasWork && l.canDeliver()
}

// mayReadNew reports whether there may be due events that l has not read yet, and has room for.
func (l *partitionDispatcher) mayReadNew(nowMS int64) bool {
	return l.more && l.nextMS <= nowMS && l.hasCapacity()
}

// canDeliver reports whether deliveries are allowed and some session has flow-control credits. An
// ordered group gets no deliveries until its whole retry list is loaded. The list could hold an
// earlier event with the same ordering key as a new event.
func (l *partitionDispatcher) canDeliver() bool {
	unknown := l.ordered() && l.retriesUnread && !l.mayReadRetries()
	return !l.group.Policy.Paused && !l.awaitingOpen && !unknown && l.credit() > 0
}

// forgettable reports whether l can be discarded from memory. l must have no sessions. Normally it
// must also have no state that exists only in memory. When memory is low, l can be discarded even
// if some delivery counts are not in the log yet. Losing those counts is acceptable, because a
// change of leader would lose them too.
func (l *partitionDispatcher) forgettable() bool {
	short := l.parent.opts.Memory.Full()
	if len(l.sessions) > 0 || l.inFlight > 0 {
		return false
	}
	if l.unlisted > 0 && !short {
		return false
	}
	for _, it := range l.items {
		if it.report != 0 || (it.deliveries > it.recorded && !short) {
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
	it.flight = &delivery{item: it, session: s, sinceMS: sinceMS, member: s.name}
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
		del.session.window.leave(del)
		l.inFlight--
	}
	it.become(next)
	it.flight = nil
	it.failed = nil
	it.report = 0
}

// drop stops tracking an item, because the group has finished with its event.
func (l *partitionDispatcher) drop(it *item) {
	l.unplace(it)
	l.end(it, itemWaiting)
	l.parent.unassign(it)
	l.forget(it)
	l.fillSlots(it.key)
	l.unblockID(it)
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
	waitsInMemory := len(l.waiting)+len(l.refills) > 0
	waitsOnDisk := l.retriesUnread || (l.group.Indexed && l.nextLoadMS != never)
	l.busy = l.more || waitsInMemory || waitsOnDisk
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
	it.readyMS = it.notBeforeMS
	it.turn = 0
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
	left := l.leaveToLoader(it)
	if left {
		return
	}
	l.waiting.add(it)
	l.markBusy()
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
		l.catchUp() // Otherwise a later event of the same key could take the slot of an item in l.ahead.
	}
	l.releaseSuccessors(positions)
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
		if it.listed() {
			_, hasEntry, err := timeline.ReadRetry(r, l.partition, l.group.Group, it.pos)
			if err != nil {
				return err
			}
			if hasEntry {
				continue
			}
		}
		kept := l.keepForHolder(it)
		if !kept {
			l.drop(it)
		}
	}
	l.recheckSuccessors()
	return nil
}

// retry starts tracking the event in retry list entry e, or updates its item if the event is
// already tracked.
func (l *partitionDispatcher) retry(e *timeline.Retry) {
	it := l.items[e.Position]
	if it == nil {
		it = l.track(e.Position, e.KeyHash)
		it.delivered = true // an earlier leader might have delivered the event, so assume that it did
	}
	// The item may be left on disk before a read reaches its event, which must not seem new then.
	l.skipMarks = l.skipMarks || e.Position.Compare(l.scan) > 0
	it.round = e.Round
	l.setCursorRole(it, inRetryList)
	it.recorded = e.Deliveries
	it.untaken = e.Untaken
	it.failures = e.Failures
	it.replayed = e.Replayed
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
	if l.joinsBacklog(it) {
		l.rewind(timeline.RetryTurn{NotBeforeMS: it.notBeforeMS}) // such as during a large replay
	}
	l.giveBack(it)
}

// joinsBacklog reports whether a retry that is due should wait on disk, because plenty of events
// are ready and no key queue depends on it.
func (l *partitionDispatcher) joinsBacklog(it *item) bool {
	if !l.group.Indexed || it.notBeforeMS > l.nowMS {
		return false
	}
	plentyReady := l.waiting.readyBy(l.nowMS) >= 2*l.parent.opts.BatchEvents
	return plentyReady && !it.hasSlot && l.keyQueues[it.key] == nil
}
