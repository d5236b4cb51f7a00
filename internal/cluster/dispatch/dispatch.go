// Package dispatch delivers the due events of a range to subscriber sessions, at least once and
// with credit-based flow control (E7).
//
// The range's leader has one Dispatcher per term. The Dispatcher tracks which events are in flight,
// to which session, and their ack deadlines. None of this state is replicated. The Dispatcher is a
// passive state machine that its replica drives; it knows nothing about leases, logs or the
// network.
package dispatch

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// SessionID identifies a delivery session. It consists of the gateway's node ID and a number that
// is unique on that node.
type SessionID struct {
	Gateway base.NodeID
	ID      uint64
}

// Batch is a message from a Dispatcher to a session. It carries events, or reports that the session
// has ended.
type Batch struct {
	Session SessionID
	// First is the sequence number of the batch's first delivery. A session numbers its deliveries
	// consecutively from 0, so the gateway can detect a lost batch.
	First      uint64
	Deliveries []wire.Delivery
	End        *fault.Error // if set, the session has ended with this error, and no more batches follow
}

// Options are the settings of a Dispatcher.
type Options struct {
	SessionTimeout time.Duration // a session ends if it is not refreshed for this time; default 6 s
	BatchEvents    int           // maximum number of events in a batch; default 500
	BatchBytes     int           // maximum size of a batch, not counting its last event; default 1 MiB
	// TimerResolution is the granularity of timers, in whole milliseconds. The Dispatcher rounds
	// ack deadlines up to a multiple of TimerResolution. The replica rounds its timers for due
	// times and retries in the same way. Zero disables the rounding.
	TimerResolution time.Duration
	// Memory limits the memory used to track events. All Dispatchers of a node share this budget.
	// If Memory is nil, there is no limit.
	Memory *admission.Pool
}

func (o *Options) setDefaults() {
	if o.SessionTimeout == 0 {
		o.SessionTimeout = 6 * time.Second
	}
	if o.BatchEvents == 0 {
		o.BatchEvents = 500
	}
	if o.BatchBytes == 0 {
		o.BatchBytes = 1 << 20
	}
}

// deadline returns now plus `ms` milliseconds, rounded up to a multiple of TimerResolution.
func (o *Options) deadline(now clock.Mono, ms int64) clock.Mono {
	at := now.Add(time.Duration(ms) * time.Millisecond)
	if r := clock.Mono(o.TimerResolution); r > 0 {
		at = (at + r - 1) / r * r
	}
	return at
}

// Dispatcher delivers the due events of one range to sessions.
type Dispatcher struct {
	// Marked is set if some events might be locked by transactions. Pump then checks each event,
	// and skips the locked ones. The replica that owns this Dispatcher must update Marked before it
	// calls Pump.
	Marked bool

	opts     Options
	sessions []*session // in the order in which they were opened
	// one dispatcher per consumer group, in the order in which they were opened
	partitions map[base.PartitionID][]*partitionDispatcher
	busy       []*partitionDispatcher // the partition dispatchers that may have events to deliver
	// first is the index in `busy` at which the next call to Pump starts. It rotates, for fairness.
	first int
	// expiry holds the ack deadlines of deliveries. A delivery gets a deadline when the application
	// takes it from the client's prefetch buffer.
	expiry expiry
	// opened tracks the timeline.OpenGroup commands of this leader. Such a command fences off the
	// deliveries of earlier leaders. A new leader must commit one before it delivers to a group in
	// ordered mode. The map value is false while the command is pending, and true once it has been
	// applied.
	opened  map[timeline.GroupPartition]bool
	toOpen  []timeline.GroupPartition // groups and partitions to include in the next OpenGroup command
	load    Load                      // totals as of the last call to Expire
	reports []*item                   // failed deliveries that the leader has not yet recorded in the log
	// deliveredUpTo maps each partition to the highest event position that may have been delivered.
	// A partitionDispatcher saves its position here before it is discarded or reset, because
	// MayHaveDelivered still needs that position.
	deliveredUpTo map[base.PartitionID]base.Position
}

type session struct {
	id         SessionID
	topic      base.TopicID
	group      base.GroupID
	partitions []*partitionDispatcher
	granted    uint64 // total number of flow-control credits granted since the session opened
	sent       uint64 // number of deliveries since the session opened
	taken      uint64 // the application has taken every delivery numbered below this from its prefetch buffer
	window     int    // limit for `unsettled`; 0 means none
	unsettled  int    // deliveries that are in flight
	ranges     int    // see SessionUpdate.Ranges
	// answers counts the acks and nacks of the session's deliveries, and reached is the number that
	// follows the delivery with the latest one.
	answers, reached uint64
	// caughtUp is the heartbeat at which the client has answered everything sent to it so far.
	caughtUp uint64
	// untaken lists the deliveries that the application has not yet taken from its prefetch buffer.
	// Some of their events may already be settled.
	untaken []*delivery
	// heartbeat is the highest SessionUpdate.Heartbeat received so far. That counter increases as
	// the application makes progress.
	heartbeat uint64
	// lastProgress is when the application last made progress. It is also reset when a delivery is
	// sent to a session that had none waiting, so that idle time does not count as a stall.
	lastProgress clock.Mono
	stalled      bool // the application makes no progress, so its deliveries were reassigned
	lastSeen     clock.Mono
	groupDeleted bool // the session's group was deleted
	// unresponsive is set when a session with a window has settled nothing for a whole ack
	// deadline. It is cleared when the client has worked through its buffer; see item.answered.
	unresponsive bool
	// An unresponsive session gets a probe from nextProbe on, even if other members are idle.
	nextProbe    clock.Mono
	probePauseMS int64
	probeDue     bool
}

func (s *session) credit() int {
	if s.stalled {
		return 0
	}
	if s.window > 0 {
		return max(0, min(int(s.granted-s.sent), s.window-s.unsettled))
	}
	return int(s.granted - s.sent)
}

func (s *session) responsive() bool { return !s.unresponsive && !s.stalled }

func (s *session) idle() bool { return s.responsive() && s.credit() > 0 }

// New returns a Dispatcher that has no sessions yet.
func New(o Options) *Dispatcher {
	o.setDefaults()
	return &Dispatcher{
		opts:          o,
		partitions:    make(map[base.PartitionID][]*partitionDispatcher),
		deliveredUpTo: make(map[base.PartitionID]base.Position),
		opened:        make(map[timeline.GroupPartition]bool),
	}
}

// Idle reports whether the Dispatcher has no state to keep. That is the case if it has no sessions,
// and no longer tracks any unacked events of closed sessions.
func (d *Dispatcher) Idle() bool { return len(d.partitions) == 0 }

// Sessions returns the number of open sessions.
func (d *Dispatcher) Sessions() int { return len(d.sessions) }

// Open opens a subscriber's session, which starts with no flow-control credits. It does nothing if
// the session is already open. The caller must ensure that the consumer group g exists in all the
// given partitions.
func (d *Dispatcher) Open(
	now clock.Mono, r storage.Reader, id SessionID, parts []base.PartitionID, g base.GroupID,
) error {
	if d.session(id) != nil {
		return nil
	}
	s := &session{id: id, group: g, lastSeen: now, partitions: make([]*partitionDispatcher, 0, len(parts))}
	for _, p := range parts {
		s.topic = p.Topic
		l, err := d.openPartition(r, p, g)
		if err != nil {
			d.drop(s, 0)
			return err
		}
		s.partitions = append(s.partitions, l)
	}
	for _, l := range s.partitions {
		if !slices.Contains(l.sessions, s) { // the list `parts` may contain duplicates
			l.sessions = append(l.sessions, s)
		}
	}
	d.sessions = append(d.sessions, s)
	return nil
}

// SessionUpdate is a gateway's report about an open session. Updates may be delayed or duplicated.
type SessionUpdate struct {
	Granted   uint64         // total number of flow-control credits granted since the session opened
	Taken     uint64         // the application has taken every delivery numbered below this from its prefetch buffer
	Heartbeat uint64         // a counter that increases as the application processes events, even those of other ranges
	Returned  []wire.Numbers // deliveries that never reached an application, to be redelivered
	Extended  []wire.Extension
	// Window, if not 0, limits the deliveries in flight. Unlike credits, it also counts the acks
	// that arrive through other gateways. The client of such a session does not report what its
	// application takes, and is assumed to process its deliveries in order.
	Window int
	// Ranges is the number of ranges that deliver to the client of a session with a window. If
	// there are several, Heartbeat counts the client's acks and nacks in all of them.
	Ranges int
	// Sent is the number of deliveries that this client has been sent from all those ranges.
	Sent uint64
}

// Refresh applies a gateway's update to a session and keeps the session alive. It returns the
// number that the session's next delivery will have. ok is false if the session is not open. The
// ack deadline of a delivery starts when an update reports that the application has taken the
// delivery from its prefetch buffer.
func (d *Dispatcher) Refresh(now clock.Mono, id SessionID, n SessionUpdate) (next uint64, ok bool) {
	s := d.session(id)
	if s == nil {
		return 0, false
	}
	s.lastSeen = now
	if n.Heartbeat > s.heartbeat {
		s.heartbeat, s.lastProgress, s.stalled = n.Heartbeat, now, false
	}
	s.granted, s.window, s.ranges = max(s.granted, n.Granted), n.Window, n.Ranges
	// Sent also counts deliveries that will never be answered, so the windows bound it. The bound
	// is twice their sum, because the heartbeat lags.
	s.caughtUp = min(n.Sent, s.heartbeat+uint64(2*s.window*s.ranges))
	s.giveBack(n.Returned)
	d.take(now, s, n.Taken)
	d.extend(now, s, n.Extended)
	return s.sent, true
}

// Answers returns the number of acks and nacks of a session with a window, and 0 for other
// sessions.
func (d *Dispatcher) Answers(id SessionID) uint64 {
	if s := d.session(id); s != nil && s.window > 0 {
		return s.answers
	}
	return 0
}

// Pause reports whether any of a session's partitions has paused the delivery of new events. It
// returns the reason for the pause, or wire.NotPaused.
func (d *Dispatcher) Pause(id SessionID) (cause wire.Pause) {
	if s := d.session(id); s != nil {
		for _, l := range s.partitions {
			cause = max(cause, l.pause())
		}
	}
	return cause
}

// DeliveryStatus returns the status of a group in one partition: its number of members, its number
// of events in flight, and whether delivery is paused.
func (d *Dispatcher) DeliveryStatus(p base.PartitionID, g base.GroupID) wire.DeliveryStatus {
	h := wire.DeliveryStatus{Partition: p.Partition}
	l := d.partitionFor(p, g)
	if l == nil {
		return h
	}
	h.Members, h.InFlight, h.Pause = uint32(len(l.sessions)), uint32(l.inFlight), l.pause()
	return h
}

// Flights returns the in-flight deliveries of the event at pos. Each consumer group has at most
// one. `now` is the local monotonic time, and `nowMS` is the timestamp oracle's time.
func (d *Dispatcher) Flights(now clock.Mono, nowMS int64, p base.PartitionID, pos base.Position) (list []wire.Flight) {
	for _, l := range d.partitions[p] {
		it := l.items[pos]
		if it == nil || it.flight == nil {
			continue
		}
		f := wire.Flight{Group: l.group.Group, SinceMS: it.flight.sinceMS}
		if it.flight.deadline != 0 {
			f.UntilMS = nowMS + it.flight.deadline.Sub(now).Milliseconds()
		}
		list = append(list, f)
	}
	return list
}

// Load holds the totals of a Dispatcher over all its groups and partitions.
type Load struct {
	InFlight int // number of events that were delivered and still await an ack or a failure
	Paused   [wire.Pauses]int
}

// Add adds the totals in o, which belong to another range, to s.
func (s *Load) Add(o *Load) {
	s.InFlight += o.InFlight
	for cause, n := range o.Paused {
		s.Paused[cause] += n
	}
}

// Load returns the totals as of the last call to Expire.
func (d *Dispatcher) Load() Load { return d.load }

func (d *Dispatcher) updateLoad() {
	d.load = Load{}
	for _, list := range d.partitions {
		for _, l := range list {
			d.load.InFlight += l.inFlight
			d.load.Paused[l.pause()]++
		}
	}
}

// extend sets new ack deadlines for deliveries that the session's application is already
// processing.
func (d *Dispatcher) extend(now clock.Mono, s *session, list []wire.Extension) {
	for _, e := range list {
		l := d.partitionFor(base.PartitionID{Topic: s.topic, Partition: e.Partition}, s.group)
		if l == nil {
			continue
		}
		if it := l.items[e.Position]; it != nil && it.flight != nil && it.flight.session == s &&
			it.flight.deadline != 0 {
			d.expiry.add(d.opts.deadline(now, e.ByMS), it.flight)
		}
	}
}

// Return makes the given deliveries available to their consumer group again. Call it if this node
// has failed to send them to the session.
func (d *Dispatcher) Return(id SessionID, numbers ...wire.Numbers) {
	if s := d.session(id); s != nil {
		s.giveBack(numbers)
	}
}

// giveBack makes the events of the given deliveries available to the consumer group again. These
// deliveries never reached an application, so they do not count as delivery attempts.
func (s *session) giveBack(numbers []wire.Numbers) {
	byNumber := func(del *delivery, n uint64) int { return cmp.Compare(del.number, n) }
	for _, n := range numbers {
		from, _ := slices.BinarySearchFunc(s.untaken, n.From, byNumber)
		to, _ := slices.BinarySearchFunc(s.untaken, n.To, byNumber)
		if from >= to {
			continue
		}
		for _, del := range s.untaken[from:to] {
			if del.inFlight() {
				del.item.deliveries--
				del.item.owner.giveBack(del.item)
			}
		}
		s.untaken = slices.Delete(s.untaken, from, to)
	}
}

// take starts the ack deadlines of the deliveries that the application has taken from the client's
// prefetch buffer. Those are all deliveries with a number less than the argument `below`.
func (d *Dispatcher) take(now clock.Mono, s *session, below uint64) {
	if below = min(below, s.sent); below > s.taken {
		s.taken, s.lastProgress, s.stalled = below, now, false
	}
	n := 0
	for ; n < len(s.untaken) && s.untaken[n].number < below; n++ {
		if del := s.untaken[n]; del.inFlight() {
			del.caughtUp = s.caughtUp
			d.startDeadline(now, del)
		}
	}
	if n > 0 {
		clear(s.untaken[:n])
		s.untaken = s.untaken[n:]
	}
}

// relayMS is the time within which a range learns of an ack in another range. That takes two
// refreshes of a session.
const relayMS = 3000

func (d *Dispatcher) startDeadline(now clock.Mono, del *delivery) {
	s, ms := del.session, del.item.owner.group.Policy.AckDeadlineMS
	if s.ranges > 1 {
		ms += relayMS
	}
	del.progress = s.answers + s.heartbeat
	d.expiry.add(d.opts.deadline(now, ms), del)
}

// queued reports whether the client of a session with a window is still working through earlier
// deliveries.
func (del *delivery) queued() bool {
	s := del.session
	return s.window > 0 && s.answers+s.heartbeat > del.progress && s.reached <= del.number &&
		(s.ranges <= 1 || s.heartbeat < del.caughtUp)
}

// Close ends a session, and immediately makes its unfinished events available to the consumer group
// again.
//
// The deliveries listed in `returned` never reached the subscriber, so they do not count as
// delivery attempts. Of the others, those numbered below `taken` reached the application, so they
// do count.
func (d *Dispatcher) Close(id SessionID, returned []wire.Numbers, taken uint64) {
	if s := d.session(id); s != nil {
		s.giveBack(returned)
		d.drop(s, taken)
	}
}

func (d *Dispatcher) drop(s *session, taken uint64) {
	var held []*delivery
	for _, l := range s.partitions {
		held = append(held, l.leave(s)...)
	}
	for i := 0; s.window > 0 && i < len(held); i++ { // only the first can have crashed the client
		taken = min(taken, held[i].number+1)
	}
	for _, del := range held {
		d.lost(del.item, del.number < taken)
	}
	for _, l := range s.partitions {
		d.dropIfIdle(l)
	}
	d.sessions = slices.DeleteFunc(d.sessions, func(t *session) bool { return t == s })
}

// reassignStalled takes prefetched deliveries away from a stalled session, so that another group
// member can process them. A session is stalled if its application has made no progress for longer
// than the ack deadline. Nothing is reassigned unless another member has flow-control credits.
//
// The stalled application still has those events in its buffer, and may process them later. Each
// reassignment is therefore recorded in the log, so that the redelivery gets a different attempt
// number.
func (d *Dispatcher) reassignStalled(now clock.Mono, s *session) {
	s.untaken = slices.DeleteFunc(s.untaken, func(del *delivery) bool {
		if !del.inFlight() {
			return true
		}
		l := del.item.owner
		idle := func(o *session) bool { return o != s && o.idle() }
		if d.opts.deadline(s.lastProgress, l.group.Policy.AckDeadlineMS).Add(d.opts.SessionTimeout/2) >= now ||
			!slices.ContainsFunc(l.sessions, idle) {
			return false
		}
		s.stalled = true
		l.end(del.item)
		d.report(del.item, timeline.FailureUntaken)
		return true
	})
}

// dropIfIdle discards a partitionDispatcher that has no sessions and no state that must be kept.
func (d *Dispatcher) dropIfIdle(l *partitionDispatcher) {
	if !l.forgettable() {
		return
	}
	d.opts.Memory.Put(len(l.items) * itemBytes)
	l.saveDeliveredBound()
	l.items = nil
	same := func(m *partitionDispatcher) bool { return m == l }
	d.busy = slices.DeleteFunc(d.busy, same)
	if d.partitions[l.partition] = slices.DeleteFunc(d.partitions[l.partition],
		same); len(d.partitions[l.partition]) == 0 {
		delete(d.partitions, l.partition)
	}
}

func (d *Dispatcher) session(id SessionID) *session {
	for _, s := range d.sessions {
		if s.id == id {
			return s
		}
	}
	return nil
}

func (d *Dispatcher) partitionFor(p base.PartitionID, g base.GroupID) *partitionDispatcher {
	for _, l := range d.partitions[p] {
		if l.group.Group == g {
			return l
		}
	}
	return nil
}

func (d *Dispatcher) openPartition(r storage.Reader, p base.PartitionID, g base.GroupID) (*partitionDispatcher, error) {
	if l := d.partitionFor(p, g); l != nil && !l.group.Deleted() {
		return l, nil
	}
	rec, ok, err := timeline.ReadGroup(r, p, g)
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, fault.New(fault.NotFound, "group %d does not exist in partition %v", g, p)
	}
	l := &partitionDispatcher{parent: d, partition: p}
	if err := l.begin(r, rec); err != nil {
		return nil, err
	}
	if l.ordered() {
		l.requireOpen()
	}
	d.partitions[p] = append(d.partitions[p], l)
	return l, nil
}

// Changed updates the in-memory state of a group in a partition after a command has changed that
// group.
func (d *Dispatcher) Changed(r storage.Reader, c *command.GroupChange) error {
	l := d.partitionFor(c.Partition, c.Group)
	if l == nil {
		return nil
	}
	rec, ok, err := timeline.ReadGroup(r, c.Partition, c.Group)
	if err != nil {
		return err
	}
	// The group was deleted, or it has a new generation. A new generation starts when the group is
	// reset, or when a new leader fences it with an OpenGroup command. In all these cases, the
	// deliveries in flight are no longer valid.
	if !ok || rec.Generation != l.group.Generation {
		for _, it := range l.items {
			l.end(it)
		}
		for _, s := range l.sessions {
			s.groupDeleted = !ok
		}
		err := l.begin(r, rec)
		d.dropIfIdle(l)
		return err
	}
	if rec.Policy != l.group.Policy {
		l.markDue()
	}
	l.group = rec
	if c.Gone != (base.Position{}) {
		if err := l.dropExpired(r, c.Gone); err != nil {
			return err
		}
	}
	l.settled(c.Settled)
	for _, pos := range c.Retrying {
		e, ok, err := timeline.ReadRetry(r, c.Partition, c.Group, pos)
		if err != nil {
			return err
		}
		if ok { // if the retry entry is missing, a later command in the same batch has settled the event
			l.retry(&e)
		}
	}
	held, err := l.cursorBlockers(r)
	for _, it := range held {
		d.report(it, timeline.FailureAside)
	}
	d.dropIfIdle(l)
	return err
}

// Released notifies the Dispatcher that some blocked events in a partition may have become
// deliverable. The replica calls it after a transaction has released its locks, or after an event's
// guard condition has been evaluated. Released also rereads the consumer groups' records, because
// their cursors may have advanced.
func (d *Dispatcher) Released(r storage.Reader, p base.PartitionID) error {
	for _, l := range slices.Clone(d.partitions[p]) {
		if err := d.Changed(r, &command.GroupChange{Partition: p, Group: l.group.Group}); err != nil {
			return err
		}
	}
	for _, l := range d.partitions[p] {
		kept := l.blocked
		l.blocked = nil
		for _, it := range kept {
			if l.items[it.pos] == it && it.flight == nil {
				l.wait(it)
			}
		}
	}
	return nil
}

// Raised notifies the Dispatcher that events of a partition have fallen due.
func (d *Dispatcher) Raised(p base.PartitionID) {
	for _, l := range d.partitions[p] {
		l.markDue()
	}
}

// Expire ends every delivery that has missed its ack deadline. It also ends every session that was
// not refreshed in time.
func (d *Dispatcher) Expire(now clock.Mono, emit func(Batch)) {
	defer d.updateLoad()
	if d.opts.Memory.Full() {
		byID := func(a, b base.PartitionID) int {
			return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
		}
		// Memory is full, so discard the state of idle partitions. The order matters, because the
		// memory that one discard frees can affect whether the next one happens. Sort the
		// partitions to keep the result deterministic.
		for _, p := range slices.SortedFunc(maps.Keys(d.partitions), byID) {
			for _, l := range slices.Clone(d.partitions[p]) {
				d.dropIfIdle(l)
			}
		}
	}
	for _, del := range d.expiry.due(now) {
		if del.queued() {
			d.startDeadline(now, del)
			continue
		}
		d.overdue(now, del)
	}
	for _, s := range slices.Clone(d.sessions) {
		s.probeDue = s.unresponsive && now >= s.nextProbe
		d.reassignStalled(now, s)
		var cause *fault.Error
		switch {
		case s.groupDeleted:
			cause = fault.New(fault.NotFound, "the session ended because its consumer group was deleted")
		case s.lastSeen.Add(d.opts.SessionTimeout) <= now:
			cause = fault.New(fault.Unavailable, "the consumer's session expired because it was not refreshed for %v",
				d.opts.SessionTimeout)
		default:
			continue
		}
		d.drop(s, s.taken)
		emit(Batch{Session: s.id, End: cause})
	}
}

// maxProbePause caps the pause between probes, in ack deadlines. The pause doubles, because a probe
// of a hung client delays its event, and any later event with the same ordering key.
const maxProbePause = 32

// overdue ends a delivery that has missed its ack deadline. A hung client with a window still
// accepts deliveries, and would use up the attempts of events that another member could process. So
// while it is probed, its deliveries do not count as attempts.
func (d *Dispatcher) overdue(now clock.Mono, del *delivery) {
	s, cause := del.session, timeline.FailureOverdue
	if del.item.owner.probes(s) {
		cause = timeline.FailureUntaken
	}
	if s.window > 0 {
		del.item.missedBy = s
		deadlineMS := del.item.owner.group.Policy.AckDeadlineMS
		if s.probeDue || !s.unresponsive && s.answers+s.heartbeat == del.progress {
			s.probePauseMS = min(max(2*s.probePauseMS, deadlineMS), maxProbePause*deadlineMS)
			s.unresponsive, s.probeDue, s.nextProbe = true, false, d.opts.deadline(now, s.probePauseMS)
		}
	}
	del.item.owner.end(del.item)
	d.report(del.item, cause)
}

// NextReady returns the earliest due time or retry time of any waiting event, or 0 if no event is
// waiting. The result is in Unix milliseconds, on the timestamp oracle's clock. NextReady ignores a
// consumer group if none of its members has flow-control credits.
func (d *Dispatcher) NextReady() int64 {
	next := int64(math.MaxInt64)
	for _, l := range d.busy {
		if !l.canDeliver() {
			continue
		}
		if len(l.waiting) > 0 {
			next = min(next, max(1, l.waiting[0].readyMS))
		}
		if l.more && l.nextMS != 0 && l.hasCapacity() {
			next = min(next, l.nextMS)
		}
	}
	if next == math.MaxInt64 {
		return 0
	}
	return next
}

// Pump delivers due events to the sessions that have flow-control credits. It returns true if more
// events are ready.
//
// An event is due once both clockMS and nowMS have reached its due time. clockMS is the range's
// replicated time, and nowMS is the timestamp oracle's time.
//
// Before the first delivery, Pump calls the callback `confirm` to check that the replica is still
// the leader. If `confirm` returns false, the leader lease may have been lost, so Pump delivers
// nothing.
func (d *Dispatcher) Pump(
	now clock.Mono, r storage.Reader, clockMS, nowMS int64, confirm func() bool, emit func(Batch),
) (bool, error) {
	if !slices.ContainsFunc(d.sessions, func(s *session) bool { return s.credit() > 0 }) {
		return false, nil
	}
	more, confirmed := false, false
	// Rotate the starting point. The partitions of a session share its credits, and a partition
	// with a large backlog must not starve the others.
	d.first++
	for i := range d.busy {
		l := d.busy[(d.first+i)%len(d.busy)]
		if !l.ready(nowMS) {
			continue
		}
		picked, err := l.pick(r, clockMS, nowMS, d.opts)
		if err != nil {
			return false, err
		}
		if len(picked) == 0 {
			// None of the events read so far can be delivered yet, but later events may be ready.
			more = more || l.ready(nowMS)
			continue
		}
		if !confirmed {
			if !confirm() {
				for _, p := range picked {
					l.waiting.add(p.item)
				}
				return false, nil
			}
			confirmed = true
		}
		d.deliver(now, nowMS, l, picked, emit)
		more = more || l.ready(nowMS)
	}
	d.busy = slices.DeleteFunc(d.busy, (*partitionDispatcher).clearBusyIfIdle)
	return more, nil
}

// deliver distributes the events in `picked` round-robin among l's sessions. It skips sessions that
// have no flow-control credits.
func (d *Dispatcher) deliver(now clock.Mono, nowMS int64, l *partitionDispatcher, picked []pick, emit func(Batch)) {
	members := l.withCredit()
	even := (len(picked) + members - 1) / members
	for len(picked) > 0 {
		s := l.nextSession()
		share := min(l.creditOf(s), even, len(picked))
		if len(s.untaken) == 0 {
			s.lastProgress = now
		}
		out := Batch{Session: s.id, First: s.sent, Deliveries: make([]wire.Delivery, share)}
		for i, p := range picked[:share] {
			it := p.item
			if it.delivered = true; it.pos.Compare(l.last) > 0 {
				l.last = it.pos
			}
			it.deliveries++
			l.inFlight++
			it.flight = &delivery{item: it, session: s, number: s.sent + uint64(i), sinceMS: nowMS}
			s.untaken = append(s.untaken, it.flight)
			out.Deliveries[i] = wire.Delivery{
				Partition: l.partition, Generation: l.group.Generation, Attempt: it.deliveries, Failures: it.failures,
				DeadlineMS: l.group.Policy.AckDeadlineMS, Replayed: it.replayed, Event: p.event,
			}
		}
		s.sent, s.unsettled = s.sent+uint64(share), s.unsettled+share
		picked = picked[share:]
		emit(out)
	}
}

// EndAll ends every session. The replica calls it when it loses leadership, or when the range is
// about to be split. Afterwards, the Dispatcher keeps only the state that MayHaveDelivered needs.
func (d *Dispatcher) EndAll(cause *fault.Error, emit func(Batch)) {
	for _, s := range d.sessions {
		emit(Batch{Session: s.id, End: cause})
	}
	for _, list := range d.partitions {
		for _, l := range list {
			d.opts.Memory.Put(len(l.items) * itemBytes)
			l.saveDeliveredBound()
		}
	}
	d.sessions, d.busy, d.expiry, d.reports, d.toOpen = nil, nil, expiry{}, nil, nil
	clear(d.partitions)
	clear(d.opened)
}
