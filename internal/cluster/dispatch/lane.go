package dispatch

import (
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// partitionDispatcher hands out the events of one partition to one group. Each due event is in exactly one
// place: after scan (not read yet), among the items, or settled.
type partitionDispatcher struct {
	parent     *Dispatcher
	partition  base.PartitionID
	sessions   []*session
	roundRobin int // session that gets the next event

	group         timeline.Group // as last applied
	scan          base.Position  // all events up to here are items or settled
	last          base.Position  // the last event that it handed out since it began
	skipMarks     bool           // there may be settled events above scan
	more          bool           // the range's clock may have passed events above scan
	nextMS        int64          // none of them is due before this time of the oracle
	busy          bool           // it is in the dispatcher's list of those
	retriesUnread bool           // memory was short, so it has yet to read the group's retry list

	items          map[base.Position]*item
	unlisted       int // number of items that are not in the retry list, so that the cursor waits for them
	inFlight       int // number of items that members have
	waiting        queue
	blocked        []*item             // transactions or their guards keep them from the group; some may be settled
	keyQueues      map[uint64]keyQueue // of an ordered group, by the hash of the key; nil: the group is shared
	ahead          []*item             // above scan, not in line yet; some may be settled
	awaitingOpen   bool                // nothing may be handed out before the group's generation has risen
	nextAsideCheck int                 // number of marks from which on the lane looks again for events that hold the cursor back
}

// begin makes the lane as the log knows it.
func (l *partitionDispatcher) begin(r storage.Reader, g timeline.Group) error {
	l.group, l.scan, l.skipMarks = g, g.Cursor, g.Acked > 0 && !plant.On(plant.AcksForgotten)
	l.nextMS = 0
	l.markDue()
	l.saveDeliveredBound()
	l.parent.opts.Memory.Put(len(l.items) * itemBytes)
	l.items, l.unlisted, l.waiting, l.blocked = make(map[base.Position]*item), 0, nil, nil
	l.keyQueues, l.ahead = nil, nil
	if g.Policy.Mode == timeline.Ordered {
		l.keyQueues = make(map[uint64]keyQueue)
	}
	l.retriesUnread = g.Retrying > 0 && !plant.On(plant.RetriesForgotten)
	if plant.On(plant.EventsForgotten) {
		last := base.Position{DueMS: math.MaxInt64}
		if err := timeline.AckedAbove(r, l.partition, g.Group, g.Cursor, last, func(pos base.Position) bool {
			l.scan = pos
			return true
		}); err != nil {
			return err
		}
	}
	return l.readRetries(r)
}

// readRetries reads the group's retry list, once there is memory for it.
func (l *partitionDispatcher) readRetries(r storage.Reader) error {
	if !l.retriesUnread || l.parent.opts.Memory.Full() {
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
		n += s.credit()
	}
	return n
}

// withCredit returns the number of sessions with credits.
func (l *partitionDispatcher) withCredit() int {
	n := 0
	for _, s := range l.sessions {
		if s.credit() > 0 {
			n++
		}
	}
	return n
}

// nextSession returns the next session with credits. There must be one.
func (l *partitionDispatcher) nextSession() *session {
	for {
		l.roundRobin = (l.roundRobin + 1) % len(l.sessions)
		if s := l.sessions[l.roundRobin]; s.credit() > 0 {
			return s
		}
	}
}

// ready says whether there may be an event to hand out, and a session that may have it.
func (l *partitionDispatcher) ready(nowMS int64) bool {
	return (l.more && l.nextMS <= nowMS && l.hasCapacity() || l.retriesUnread && !l.parent.opts.Memory.Full() ||
		l.waiting.ready(nowMS)) && l.canDeliver()
}

// canDeliver says whether the lane may hand out, and has a session with credits. An ordered lane must
// know the whole retry list, because any event there may have to go first.
func (l *partitionDispatcher) canDeliver() bool {
	unknown := l.ordered() && l.retriesUnread && l.parent.opts.Memory.Full()
	return !l.group.Policy.Paused && !l.awaitingOpen && !unknown && l.credit() > 0
}

// forgettable says whether the lane can be dropped without losing anything, including how often
// events were handed out. What the log knows can be read again. If memory is short, a lane without
// members forgets what only this orderer knows, as if a new one had taken over.
func (l *partitionDispatcher) forgettable() bool {
	short := l.parent.opts.Memory.Full()
	if len(l.sessions) > 0 || l.unlisted > 0 && !short {
		return false
	}
	for _, it := range l.items {
		if it.report != 0 || it.deliveries > it.recorded && !short {
			return false
		}
	}
	return true
}

// track remembers an event. key is the hash of its ordering key.
func (l *partitionDispatcher) track(pos base.Position, key uint64) *item {
	it := &item{owner: l, pos: pos}
	l.parent.opts.Memory.Hold(itemBytes)
	l.items[pos] = it
	l.unlisted++
	if l.ordered() && key != 0 {
		l.addToKeyQueue(it, key)
	}
	return it
}

// end ends an event's delivery.
func (l *partitionDispatcher) end(it *item) {
	if it.flight != nil {
		l.inFlight--
	}
	it.flight, it.report = nil, 0
}

// drop forgets an event.
func (l *partitionDispatcher) drop(it *item) {
	l.waiting.remove(it)
	l.parent.opts.Memory.Put(itemBytes)
	delete(l.items, it.pos)
	l.end(it)
	if !it.listed {
		l.unlisted--
	}
	if it.key != 0 {
		l.leaveKeyQueue(it)
	}
}

// leave removes a session and returns its deliveries.
func (l *partitionDispatcher) leave(s *session) (held []*delivery) {
	i := slices.Index(l.sessions, s)
	if i < 0 {
		return nil
	}
	l.sessions = slices.Delete(l.sessions, i, i+1)
	for _, it := range l.items {
		if it.flight != nil && it.flight.session == s {
			held = append(held, it.flight)
		}
	}
	// the order of a map is random
	slices.SortFunc(held, func(a, b *delivery) int { return a.item.pos.Compare(b.item.pos) })
	return held
}

// markDue says that there may be due events above scan.
func (l *partitionDispatcher) markDue() {
	l.more = true
	l.markBusy()
}

// markBusy puts the lane into the list of those that may have something to hand out.
func (l *partitionDispatcher) markBusy() {
	if !l.busy {
		l.busy = true
		l.parent.busy = append(l.parent.busy, l)
	}
}

// clearBusyIfIdle takes the lane from that list if it has nothing to hand out.
func (l *partitionDispatcher) clearBusyIfIdle() bool {
	l.busy = l.more || l.retriesUnread || len(l.waiting) > 0
	return !l.busy
}

// giveBack ends a delivery. The event waits for the next one.
func (l *partitionDispatcher) giveBack(it *item) {
	l.end(it)
	if it.key != 0 {
		l.yield(it)
	}
	l.wait(it)
}

// wait has an event wait for a member, unless others of its key go first, or the log is to learn
// something of it before.
func (l *partitionDispatcher) wait(it *item) {
	if it.report == 0 && l.isKeyHead(it) {
		l.waiting.add(it)
		l.markBusy()
	}
}

// settled removes settled events.
func (l *partitionDispatcher) settled(positions []base.Position) {
	for _, pos := range positions {
		if it := l.items[pos]; it != nil {
			l.drop(it)
		}
		// This may be an event that an earlier orderer handed out.
		l.skipMarks = l.skipMarks || pos.Compare(l.scan) > 0
	}
	if l.group.Cursor.Compare(l.scan) > 0 {
		l.scan = l.group.Cursor
	}
}

// dropExpired forgets the events up to a position that retention deleted, but for those of which the retry
// list has a copy.
func (l *partitionDispatcher) dropExpired(r storage.Reader, upTo base.Position) error {
	var gone []*item
	for pos, it := range l.items {
		if pos.Compare(upTo) <= 0 {
			gone = append(gone, it)
		}
	}
	slices.SortFunc(gone, inOrder) // the order of a map is random
	for _, it := range gone {
		kept := false
		if it.listed {
			var err error
			if _, kept, err = timeline.ReadRetry(r, l.partition, l.group.Group, it.pos); err != nil {
				return err
			}
		}
		if !kept {
			l.drop(it)
		}
	}
	return nil
}

// retry takes note of an entry of the retry list.
func (l *partitionDispatcher) retry(e *timeline.Retry) {
	it := l.items[e.Position]
	if it == nil {
		it = l.track(e.Position, e.KeyHash)
		it.delivered = true // for all that the lane knows
		l.skipMarks = l.skipMarks || e.Position.Compare(l.scan) > 0
	}
	if !it.listed {
		it.listed = true
		l.unlisted--
	}
	l.waiting.remove(it)
	it.recorded, it.untaken, it.failures, it.readyMS, it.replayed = e.Deliveries, e.Untaken, e.Failures, e.NotBeforeMS,
		e.Replayed
	if it.flight != nil && it.deliveries > e.Deliveries { // the session still has it
		it.report = 0
		return
	}
	it.deliveries = max(it.deliveries, e.Deliveries)
	l.giveBack(it)
}

func (l *partitionDispatcher) hasCapacity() bool { n, _ := l.capacity(); return n > 0 }

// pause says why the lane hands out nothing new although there may be more.
func (l *partitionDispatcher) pause() wire.Pause {
	if l.group.Policy.Paused {
		return wire.Paused
	}
	if n, full := l.capacity(); n <= 0 && (l.more || l.retriesUnread) {
		return full
	}
	return wire.NotPaused
}

// capacity returns how many new events may be handed out, and what limits them. There must be room for
// what becomes of them: for acks in the window, and for failures in the retry list. The lowest
// unsettled event needs no room in the window, because its ack moves the cursor. So even a full
// window empties again. Nor does the lowest one need room in the retry list if events there wait
// until scan has reached them. If memory is short, the lane goes on with one event at a time.
func (l *partitionDispatcher) capacity() (n int, limit wire.Pause) {
	n, limit = int(l.group.Policy.Window)-int(l.group.Acked)-l.unlisted, wire.WindowFull
	if l.unlisted == 0 {
		n = max(n, 1)
	}
	list := int(l.group.Policy.RetryLimit) - len(l.items)
	if l.unlisted == 0 && len(l.ahead) > 0 {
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

// pick is an event to hand out.
type pick struct {
	item  *item
	event timeline.Event
}

// pick chooses events to hand out: first those that wait, then those after scan.
func (l *partitionDispatcher) pick(r storage.Reader, clockMS, nowMS int64, o Options) ([]pick, error) {
	if err := l.readRetries(r); err != nil {
		return nil, err
	}
	n := min(l.credit(), o.BatchEvents)
	picked, bytes, err := l.pickWaiting(r, nowMS, n, o.BatchBytes)
	if err != nil {
		return nil, err
	}
	room, _ := l.capacity()
	n = min(n-len(picked), room)
	if n <= 0 || !l.more || bytes >= o.BatchBytes {
		return picked, nil
	}
	return l.pickNew(r, clockMS, nowMS, n, o.BatchBytes-bytes, picked)
}

func (l *partitionDispatcher) pickWaiting(r storage.Reader, nowMS int64, n, maxBytes int) (picked []pick, bytes int, err error) {
	taken := 0
	var gone []*item
	for ; taken < len(l.waiting) && l.waiting[taken].readyMS <= nowMS && len(picked) < n; taken++ {
		it := l.waiting[taken]
		ev, ok, err := timeline.RetriedEvent(r, l.partition, l.group.Group, it.pos)
		if err != nil {
			return nil, 0, err
		}
		if !ok || withdrawn(&ev) {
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
		l.drop(it)
	}
	return picked, bytes, nil
}

// blockIfHeld says whether an event is kept from the group: nobody has decided about its guard, or a
// transaction acks, cancels or moves it, and is not over. Released lets the event go on.
func (l *partitionDispatcher) blockIfHeld(r storage.Reader, it *item, ev *timeline.Event) (bool, error) {
	if ev.Undecided() {
		l.blocked = append(l.blocked, it)
		return true, nil
	}
	if !l.parent.Marked || plant.On(plant.MarkedHandedOut) {
		return false, nil
	}
	held, err := timeline.Held(r, l.partition, l.group.Group, it.pos)
	if held {
		l.blocked = append(l.blocked, it)
	}
	return held, err
}

// pickNew chooses events above scan that are due. It skips events that are settled already.
func (l *partitionDispatcher) pickNew(r storage.Reader, clockMS, nowMS int64, n, maxBytes int, picked []pick) ([]pick, error) {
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
			if !withdrawn(&ev) {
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
		for _, ev := range fresh {
			it := l.track(ev.Position, l.keyOf(&ev))
			if !l.isKeyHead(it) {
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
	}
	return picked, nil
}

// unsettled removes events that the cursor may pass from events in (from, scan].
func (l *partitionDispatcher) unsettled(r storage.Reader, from base.Position, events []timeline.Event) ([]timeline.Event, error) {
	settled := make(map[base.Position]bool)
	err := timeline.AckedAbove(r, l.partition, l.group.Group, from, l.scan, func(p base.Position) bool {
		settled[p] = true
		return true
	})
	return slices.DeleteFunc(events, func(ev timeline.Event) bool { return settled[ev.Position] }), err
}

// cursorBlockers returns the events that hold the cursor back, in flight or in line, if the window is half
// full because of them. They are those below the middle one of the acked events.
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
		if (it.flight != nil || !l.isKeyHead(it)) && !it.listed && it.report == 0 && pos.Compare(middle) < 0 {
			held = append(held, it)
		}
	}
	slices.SortFunc(held, inOrder)
	return held, err
}
