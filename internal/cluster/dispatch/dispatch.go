// Package dispatch delivers the due events of a range to subscriber sessions, at least once and
// with credit-based flow control (E7).
//
// The range's leader has one Dispatcher per term. The Dispatcher tracks which events are in flight,
// to which session, and their ack deadlines. It records some of that for the next leader (E13). The
// Dispatcher is a passive state machine that its replica drives; it knows nothing about leases,
// logs or the network.
package dispatch

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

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
	// InvariantBroken, if set, makes each tick check all invariants, and receives the violations.
	// That is too slow for anything but tests.
	InvariantBroken func(error)
}

func (o *Options) setDefaults() {
	if o.SessionTimeout == 0 {
		o.SessionTimeout = membertime.Session
	}
	if o.BatchEvents == 0 {
		o.BatchEvents = 500
	}
	if o.BatchBytes == 0 {
		o.BatchBytes = 1 << 20
	}
}

// Dispatcher delivers the due events of one range to sessions.
type Dispatcher struct {
	// Marked is set if some events might be locked by transactions. Pump then checks each event,
	// and skips the locked ones. The replica that owns this Dispatcher must update Marked before it
	// calls Pump.
	Marked bool
	// LongLists is set if the range's feature level lets retry lists grow without bound. The
	// replica updates it like Marked.
	LongLists bool
	// RecordsNames is set if the range's feature level allows Assignment.NameHash. The replica
	// must set it before the first Recording.
	RecordsNames bool
	// Expires is set if the cluster's feature level lets events expire. The replica updates it like
	// Marked.
	Expires bool
	// RecordsAttempts is set if the range's feature level allows timeline.Execution. The replica
	// updates it like RecordsNames.
	RecordsAttempts bool

	opts             Options
	sessions         []*session        // the open ones, in the order in which they were opened
	absent           []*session        // the absent and the abandoned ones
	resumed          bool              // Resume has read the assignments of earlier leaders
	takeover         takeover          // set by Resume
	resumedDeadlines []resumedDeadline // until CorrectDeadlines is called
	undated          bool              // the log has a deadline without the oracle's time
	// one dispatcher per consumer group, in the order in which they were opened
	partitions map[base.PartitionID][]*partitionDispatcher
	busy       []*partitionDispatcher // the partition dispatchers that may have events to deliver
	rand       *rand.Rand             // shuffles that list; its seed is fixed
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
	// reportsAwaited is set if one of the reports ends an event for which others may be waiting.
	reportsAwaited bool
	// deliveredUpTo maps each partition to the highest event position that may have been delivered.
	// A partitionDispatcher saves its position here before it is discarded or reset, because
	// MayHaveDelivered still needs that position.
	deliveredUpTo map[base.PartitionID]base.Position

	changed       []eventRef // the events whose assignments the next Recording must update
	waiting       []func()   // called when that Recording is committed
	lastRecording *Recording // the latest Recording, while it is in flight
	excusedUntil  clock.Mono // see Excuse
	yieldingUntil clock.Mono // until then, all deliveries are recorded before they are sent

	limits limits

	badTransition error // the first transition that its table lacks
}

// New returns a Dispatcher that has no sessions yet.
func New(o Options) *Dispatcher {
	o.setDefaults()
	return &Dispatcher{
		opts:          o,
		rand:          rand.New(rand.NewPCG(1, 1)),
		partitions:    make(map[base.PartitionID][]*partitionDispatcher),
		deliveredUpTo: make(map[base.PartitionID]base.Position),
		opened:        make(map[timeline.GroupPartition]bool),
	}
}

// Idle reports whether the Dispatcher has no state to keep. That is the case if it has no sessions,
// and no longer tracks any unacked events of closed sessions.
func (d *Dispatcher) Idle() bool { return len(d.partitions) == 0 && d.limits.idle() }

// NeedsTicks reports whether the Dispatcher has timeouts to watch, or commands to propose.
func (d *Dispatcher) NeedsTicks() bool {
	return len(d.sessions)+len(d.absent)+len(d.changed)+len(d.reports)+d.load.InFlight > 0 || d.limits.needsTicks()
}

// dropIfIdle discards a partitionDispatcher that has no sessions and no state that must be kept.
func (d *Dispatcher) dropIfIdle(l *partitionDispatcher) {
	// An absent session can still refer to a dispatcher that was discarded.
	if !l.forgettable() || !slices.Contains(d.partitions[l.partition], l) {
		return
	}
	d.opts.Memory.Put(len(l.items) * itemBytes)
	l.saveDeliveredBound()
	l.items = nil
	same := func(m *partitionDispatcher) bool { return m == l }
	d.busy = slices.DeleteFunc(d.busy, same)
	d.partitions[l.partition] = slices.DeleteFunc(d.partitions[l.partition], same)
	if len(d.partitions[l.partition]) == 0 {
		delete(d.partitions, l.partition)
	}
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
		var assigned []*item
		for _, it := range l.items {
			l.end(it, itemWaiting)
			if it.assigned {
				assigned = append(assigned, it)
			}
		}
		slices.SortFunc(assigned, inOrder)
		for _, it := range assigned {
			d.unassign(it)
		}
		if !ok {
			for _, s := range l.sessions {
				s.become(sessionOrphaned)
			}
		}
		if err := l.begin(r, rec); err != nil {
			return err
		}
		d.dropIfIdle(l)
		return nil
	}
	if rec.Policy != l.group.Policy {
		l.markDue()
	}
	oldSlots := l.slotsPerKey()
	switchesToIndex := rec.Indexed && (l.retriesUnread || !l.group.Indexed)
	l.group = rec
	if l.slotsPerKey() != oldSlots || switchesToIndex {
		l.retriesUnread = l.retriesUnread && !rec.Indexed
		l.reslot()
	}
	if err := l.wakeKeysOf(r, c.Settled); err != nil {
		return err
	}
	if c.Gone != (base.Position{}) {
		if err := l.dropExpired(r, c.Gone); err != nil {
			return err
		}
	}
	l.settled(l.withoutStaleAnswers(c))
	for _, pos := range c.Retrying {
		if err := l.loadRetry(r, pos); err != nil {
			return err
		}
	}
	held, err := l.cursorBlockers(r)
	if err != nil {
		return err
	}
	for _, it := range held {
		d.setAside(it)
	}
	d.dropIfIdle(l)
	return nil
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
			if l.items[it.pos] == it && !it.outstanding() {
				l.giveBack(it)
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
	d.sessions = nil
	d.busy = nil
	d.expiry = expiry{}
	d.reports = nil
	d.toOpen = nil
	d.absent = nil
	d.resumed = false
	d.changed = nil
	d.waiting = nil
	d.lastRecording = nil
	d.resumedDeadlines = nil
	clear(d.partitions)
	clear(d.opened)
	d.limits = limits{lastStamp: d.limits.lastStamp}
}
