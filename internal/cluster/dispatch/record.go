package dispatch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The leader records deliveries as assignments, so that members keep their events when another
// leader takes over (E13). This file decides when, and builds the commands.

const (
	// yieldPeriod is how long after Yield the leader expects to be replaced.
	yieldPeriod = 10 * time.Second
	// maxAssignments is the maximum number of assignments in one command.
	maxAssignments = 2000
)

// recordState tells how much the log knows of a delivery.
type recordState uint8

const (
	unrecorded       recordState = iota
	recordingUntaken             // an assignment without a deadline is queued or committed
	recordingTaken               // an assignment with a deadline is queued, or is only presumed
	recordedTaken
)

// eventRef identifies an event of a group. Unlike an item, it stays valid if the dispatcher
// discards its state.
type eventRef struct {
	timeline.GroupPartition
	pos base.Position
}

// Recording is one command that brings assignments up to date.
type Recording struct {
	timeline.Assign
	taken   []*delivery // the deliveries that the command records as taken
	waiting []func()
}

// record queues an update of the assignment of an item that is in flight.
func (d *Dispatcher) record(it *item) {
	del := it.flight
	if del.session.member.ID == 0 {
		return
	}
	it.assigned = true
	del.record = recordingUntaken
	if del.timed() {
		del.record = recordingTaken
	}
	d.changed = append(d.changed, it.ref())
}

// unassign queues the deletion of an item's assignment. After a failure, the caller must wait until
// that is in the log. Otherwise the next leader could repeat the attempt number.
func (d *Dispatcher) unassign(it *item) {
	if it.assigned {
		it.assigned = false
		d.changed = append(d.changed, it.ref())
	}
}

// recordOld records the deliveries that a session's application has held for membertime.Record.
func (d *Dispatcher) recordOld(now clock.Mono, s *session) {
	for _, del := range s.recent {
		if now.Sub(del.takenAt) < membertime.Record {
			break
		}
		if del.heldBy(s) {
			d.ensureRecorded(del)
		}
	}
}

// recordAll records every delivery of a session.
func (d *Dispatcher) recordAll(s *session) {
	for _, del := range slices.Concat(s.recent, s.untaken) {
		if del.heldBy(s) {
			d.ensureRecorded(del)
		}
	}
}

// ensureRecorded records a delivery, unless its assignment is up to date.
func (d *Dispatcher) ensureRecorded(del *delivery) {
	if del.record == unrecorded || (del.record == recordingUntaken && del.timed()) {
		d.record(del.item)
	}
}

// Recorded returns a number below which each delivery of a session has either ended, or is recorded
// as taken. The gateway need not claim those from the next leader.
func (d *Dispatcher) Recorded(id SessionID) uint64 {
	s := d.session(id)
	if s == nil || s.member.ID == 0 {
		return 0
	}
	// A deposed leader refuses the claims of its successor's deliveries. Only a delivery of its own
	// shows that this leader was not deposed (E7).
	if s.refused > 0 && s.emitted == s.claimed {
		return 0
	}
	for len(s.recent) > 0 {
		if del := s.recent[0]; del.heldBy(s) && del.record != recordedTaken {
			return del.number
		}
		s.recent[0] = nil
		s.recent = s.recent[1:]
	}
	return s.taken
}

// Yield prepares for a planned change of leader. It records all deliveries, including prefetched
// ones, because applications report late what they have taken. For yieldPeriod, further deliveries
// are recorded before they are sent. Delivery therefore continues if the change does not happen.
func (d *Dispatcher) Yield(now clock.Mono) {
	d.yieldingUntil = now.Add(yieldPeriod)
	for _, s := range d.sessions {
		d.recordAll(s)
	}
}

// AfterRecording calls f once all assignments that are queued now have been committed. It does not
// call f if the leadership ends first.
func (d *Dispatcher) AfterRecording(f func()) {
	switch {
	case len(d.changed) > 0:
		d.waiting = append(d.waiting, f)
	case d.lastRecording != nil:
		d.lastRecording.waiting = append(d.lastRecording.waiting, f)
	default:
		f()
	}
}

// RecordingAwaited reports whether the next Recording is urgent, and no earlier one is in flight.
// Other updates wait for the next tick, so that they share a command.
func (d *Dispatcher) RecordingAwaited() bool { return len(d.waiting) > 0 && d.lastRecording == nil }

// Recording returns the next command to propose, or nil if all assignments are up to date. The
// caller must pass it to RecordingDone. nowMS is the timestamp oracle's time.
func (d *Dispatcher) Recording(now clock.Mono, nowMS int64) *Recording {
	n := min(len(d.changed), maxAssignments)
	if n == 0 {
		return nil
	}
	c := &Recording{Assign: timeline.Assign{List: make([]timeline.Assignment, n)}}
	for i, ref := range d.changed[:n] {
		a := &c.List[i]
		a.GroupPartition = ref.GroupPartition
		a.Position = ref.pos
		l := d.partitionFor(ref.Partition, ref.Group)
		if l == nil {
			continue
		}
		it := l.items[ref.pos]
		if it == nil || !it.assigned {
			continue
		}
		a.Generation = it.generation()
		a.Attempt = it.deliveries
		a.AtMS = nowMS
		if it.hasSlot {
			a.KeyHash = it.key
		}
		if d.RecordsNames {
			a.NameHash = it.name
		}
		del := it.flight
		if del == nil {
			continue // the delivery has just failed; without a member, the assignment only keeps its number
		}
		m := del.session.member
		a.Member = m.ID
		a.Kind = m.Kind
		a.Name = del.member
		a.SinceMS = del.sinceMS
		if d.RecordsAttempts {
			a.SinceMS = del.execution().StartedMS
		}
		a.Terms = del.terms
		a.Custody = timeline.Custody{Reconnects: m.Reconnects, Presumed: del.state == deliveryPresumed}
		if del.taken() {
			c.taken = append(c.taken, del)
		}
		if del.timed() {
			a.LeftMS = max(del.deadline.Sub(now).Milliseconds(), 1)
			d.undated = d.undated || nowMS == 0
		}
	}
	d.changed = d.changed[n:]
	if len(d.changed) == 0 {
		c.waiting = d.waiting
		d.waiting = nil
	}
	d.lastRecording = c
	return c
}

// RecordingDone reports whether the command of a Recording was committed. If it was not, a later
// Recording repeats it.
func (d *Dispatcher) RecordingDone(c *Recording, committed bool) {
	if d.lastRecording == c {
		d.lastRecording = nil
	}
	if !committed {
		refs := make([]eventRef, len(c.List))
		for i := range c.List {
			refs[i] = eventRef{c.List[i].GroupPartition, c.List[i].Position}
		}
		d.changed = append(refs, d.changed...)
		d.waiting = append(c.waiting, d.waiting...)
		return
	}
	for _, del := range c.taken {
		del.record = recordedTaken
	}
	for _, f := range c.waiting {
		f()
	}
}
