package dispatch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A group's rate and its events in flight are limited over all partitions. Each delivery to such a
// group needs a permit. The leader of the topic's first partition is the coordinator that grants
// permits, and the leader of each range is a holder that uses them. This file connects both roles
// to the Dispatcher. LIMITS.md describes the protocol.

const (
	// permitLifetime is how long after a holder's report it may use the permits that answer it.
	permitLifetime = 2 * time.Second
	// repeatInterval is the time after which an unanswered request for permits or for a report is
	// repeated.
	repeatInterval = 500 * time.Millisecond
	// untakenTimeout is how long after a delivery it counts against the rate at the latest.
	untakenTimeout = time.Second
)

// Range describes the range of a Dispatcher.
type Range struct {
	Topic           base.TopicID
	From, To        base.Partition // the range has the partitions [From, To)
	Partitions      uint32         // of the whole topic; 0 only before the first event is published
	SpanEpoch, Term uint64
}

// Leader is the replica, as far as Coordinate needs it.
type Leader interface {
	// Confirm reports whether the replica is still the leader.
	Confirm() bool
	// Send sends a message to the leader of another range. It may lose the message.
	Send(*wire.Permits)
	// Record proposes a command, and reports to `done` whether it was committed.
	Record(c *timeline.Assign, done func(committed bool))
}

// limits is a Dispatcher's state for its limited groups.
type limits struct {
	in           Range
	began        clock.Mono // when the Dispatcher took over the range
	lastStamp    uint64
	holders      []*permitHolder
	coordinators []*coordinator
	outbox       []*wire.Permits // messages that wait until the leadership is confirmed
	notified     bool            // one of the holders has received a message from a local coordinator
}

// SetRange tells the Dispatcher about its range. The replica must call it before Pump and
// ReceivePermits.
func (d *Dispatcher) SetRange(now clock.Mono, in Range) {
	if d.limits.in.Topic == 0 {
		d.limits.began = now
	}
	d.limits.in = in
}

// timestamp returns a reading of the clock that is greater than all earlier ones.
func (f *limits) timestamp(now clock.Mono) uint64 {
	f.lastStamp = max(f.lastStamp+1, uint64(now))
	return f.lastStamp
}

func (f *limits) newTenure(now clock.Mono) wire.Tenure {
	return wire.Tenure{SpanEpoch: f.in.SpanEpoch, Term: f.in.Term, Began: f.timestamp(now)}
}

func (f *limits) idle() bool { return len(f.holders)+len(f.coordinators) == 0 }

func (f *limits) needsTicks() bool {
	return len(f.outbox) > 0 || slices.ContainsFunc(f.holders, (*permitHolder).busy)
}

func (f *limits) holderOf(g base.GroupID) *permitHolder {
	for _, h := range f.holders {
		if h.group == g {
			return h
		}
	}
	return nil
}

func (d *Dispatcher) openHolder(now clock.Mono, g base.GroupID) *permitHolder {
	h := d.limits.holderOf(g)
	if h == nil {
		h = &permitHolder{parent: d, group: g, tenure: d.limits.newTenure(now)}
		d.limits.holders = append(d.limits.holders, h)
	}
	return h
}

// limitedGroup returns a group's record in the range's first partition, or nil if the group does
// not exist or has no limits.
func (d *Dispatcher) limitedGroup(r storage.Reader, g base.GroupID) (*timeline.Group, error) {
	first := base.PartitionID{Topic: d.limits.in.Topic, Partition: d.limits.in.From}
	if l := d.partitionFor(first, g); l != nil {
		if l.group.Deleted() || !l.limited() {
			return nil, nil
		}
		return &l.group, nil
	}
	rec, ok, err := timeline.ReadGroup(r, first, g)
	if err != nil {
		return nil, err
	}
	if !ok || !rec.Policy.LimitsGroup() {
		return nil, nil
	}
	return &rec, nil
}

func (l *partitionDispatcher) limited() bool { return l.group.Policy.LimitsGroup() }

// slotsScarce reports whether the group may be near its limit of events in flight. Otherwise its
// deliveries are recorded as late as those of any group, which costs short jobs no write.
func (l *partitionDispatcher) slotsScarce() bool {
	return l.group.Policy.MaxInFlight != 0 && !l.parent.limits.holderOf(l.group.Group).spare
}

// Limited reports whether the group of a session has a limit for all partitions together.
func (d *Dispatcher) Limited(id SessionID) bool {
	s := d.session(id)
	return s != nil && len(s.partitions) > 0 && s.partitions[0].limited()
}

// heldBackBy returns the limit for which l's events wait, or wire.NotPaused.
func (l *partitionDispatcher) heldBackBy() wire.Pause {
	h := l.parent.limits.holderOf(l.group.Group)
	switch p := &l.group.Policy; {
	case h == nil || !l.limited() || !slices.Contains(h.starved, l):
		return wire.NotPaused
	case p.MaxInFlight == 0 || (p.RateEvents != 0 && h.rateLimited):
		return wire.RateLimited
	}
	return wire.InFlightLimited
}

// ReceivePermits handles a message about a limited group. The caller must call Coordinate later.
func (d *Dispatcher) ReceivePermits(now Times, r storage.Reader, m *wire.Permits) error {
	g, err := d.limitedGroup(r, m.Group)
	if err != nil {
		return err
	}
	if g == nil {
		return nil
	}
	if m.Report == nil {
		d.openHolder(now.Mono, m.Group).receive(now.Mono, m)
		return nil
	}
	f := &d.limits
	i := slices.IndexFunc(f.coordinators, func(c *coordinator) bool { return c.group == m.Group })
	if i < 0 {
		c, err := d.newCoordinator(now, r, g)
		if err != nil {
			return err
		}
		i = len(f.coordinators)
		f.coordinators = append(f.coordinators, c)
	}
	f.coordinators[i].receive(now.Mono, m)
	return nil
}

// Coordinate requests, grants and returns permits. The replica calls it after each Pump. It returns
// true if the replica must call both again at once.
func (d *Dispatcher) Coordinate(now Times, r storage.Reader, leader Leader) (more bool, err error) {
	f := &d.limits
	if f.idle() {
		return false, nil
	}
	flushed := f.flush(leader)
	if !flushed {
		return false, nil
	}
	for _, h := range slices.Clone(f.holders) {
		report, ready, err := h.update(now, r)
		if err != nil {
			return false, err
		}
		if report != nil {
			if err := d.route(now, r, report); err != nil {
				return false, err
			}
		}
		more = more || ready
	}
	f.notified = false
	for _, c := range slices.Clone(f.coordinators) {
		g, err := d.limitedGroup(r, c.group)
		if err != nil {
			return false, err
		}
		if g == nil {
			f.coordinators = slices.DeleteFunc(f.coordinators, func(o *coordinator) bool { return o == c })
			continue
		}
		for _, m := range c.update(now, &g.Policy, leader) {
			if err := d.route(now, r, m); err != nil {
				return false, err
			}
		}
	}
	flushed = f.flush(leader)
	return flushed && (more || f.notified), nil
}

// route handles a message at once if it is for this range, and queues it otherwise.
func (d *Dispatcher) route(now Times, r storage.Reader, m *wire.Permits) error {
	f := &d.limits
	m.Topic = f.in.Topic
	if m.Partition < f.in.From || m.Partition >= f.in.To {
		f.outbox = append(f.outbox, m)
		return nil
	}
	f.notified = true
	return d.ReceivePermits(now, r, m)
}

// flush sends the queued messages, and returns false if they must wait. A deposed leader must
// neither grant permits nor report that it has no events in flight.
func (f *limits) flush(leader Leader) bool {
	if len(f.outbox) > 0 && !leader.Confirm() {
		return false
	}
	for _, m := range f.outbox {
		leader.Send(m)
	}
	f.outbox = nil
	return true
}

// NextGrant returns the time at which a rate allows the next permit that a holder waits for, or 0.
func (d *Dispatcher) NextGrant() (at clock.Mono) {
	for _, c := range d.limits.coordinators {
		if c.wakeAt != 0 && (at == 0 || c.wakeAt < at) {
			at = c.wakeAt
		}
	}
	return at
}
