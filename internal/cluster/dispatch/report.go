package dispatch

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The leader detects some delivery failures itself, without a nack from a client. Examples are
// missed ack deadlines and deliveries to closed sessions. This file collects those failures into
// Settle commands, which record them in the log. The same commands also move slow events to the
// retry list (timeline.FailureAside), so that those events do not hold back the group's cursor.

// maxReport is the maximum number of failures in one command.
const maxReport = 1000

// fail ends an item's delivery. A later command records the failure in the log.
func (d *Dispatcher) fail(it *item, cause timeline.FailureKind) {
	del := it.flight
	it.owner.end(it, itemFailed)
	it.failed = del
	it.report = cause
	d.reports = append(d.reports, it)
}

// endUndelivered has the log end an event that is obsolete or expired, which any failure does.
func (l *partitionDispatcher) endUndelivered(it *item) {
	it.deliveries++
	l.parent.fail(it, timeline.FailureUntaken)
	l.parent.reportsAwaited = true
}

// ReportsAwaited reports whether the caller should call Reports before the next tick. A key with
// many expired events would otherwise end only one of them per tick.
func (d *Dispatcher) ReportsAwaited() bool { return d.reportsAwaited }

// setAside has a later command add an item to the retry list. The item keeps its state.
func (d *Dispatcher) setAside(it *item) {
	it.report = timeline.FailureAside
	d.reports = append(d.reports, it)
}

// lost ends a delivery whose member has left, or has never received it. The argument `taken` says
// whether the application had the event. Only then does the delivery count as an attempt.
//
// A loss that is recorded in the log gives the next delivery a new attempt number, which outdates
// the lost one. That costs a write, so a shared group does not record the loss of untaken events.
func (d *Dispatcher) lost(it *item, taken bool) {
	s := it.flight.session
	mayStillRun := s.state == sessionAbandoned && s.member.ID != 0 && !s.member.Polls()
	lastDelivery := taken && it.deliveries-it.untaken >= it.owner.group.Policy.MaxDeliveries
	endsAttempt := taken && d.RecordsAttempts
	recorded := it.owner.ordered() || mayStillRun || lastDelivery || endsAttempt
	if recorded && it.assigned && s.member.Roams() {
		// The assignment loses its member, so that AfterRecording also covers this loss.
		d.changed = append(d.changed, it.ref())
	}
	switch {
	case recorded && taken:
		d.fail(it, timeline.FailureLost)
	case recorded:
		d.fail(it, timeline.FailureUntaken)
	case taken:
		it.owner.giveBack(it)
	default:
		it.deliveries--
		it.owner.giveBack(it)
	}
}

// Reports returns a command that records pending delivery failures in the log, or nil if there are
// none. The caller must pass the command's outcomes to the method Reported.
func (d *Dispatcher) Reports() *timeline.Settle {
	d.reportsAwaited = false
	s := &timeline.Settle{}
	n := 0
	var last *item
	for ; n < len(d.reports) && n < maxReport; n++ {
		it := d.reports[n]
		if !it.reporting() {
			continue
		}
		if last == nil || it.owner != last.owner || it.round != last.round {
			last = it
			s.Batches = append(s.Batches, timeline.SettleBatch{
				Partition: it.owner.partition, Group: it.owner.group.Group, Generation: it.generation(),
			})
		}
		b := &s.Batches[len(s.Batches)-1]
		b.Failures = append(b.Failures,
			timeline.Failure{
				Position: it.pos, Kind: it.report, Attempt: it.deliveries, Error: failureMessages[it.report],
			})
		if d.RecordsAttempts {
			b.Executions = append(b.Executions, it.failed.execution())
		}
	}
	d.reports = d.reports[n:]
	if len(s.Batches) == 0 {
		return nil
	}
	return s
}

var failureMessages = map[timeline.FailureKind]string{
	timeline.FailureOverdue: "no ack came before the deadline",
	timeline.FailureLost:    "the member went away without an ack",
}

// reporting reports whether the item has a delivery failure that still needs to be recorded in the
// log. That is no longer needed once the event has been settled.
func (it *item) reporting() bool { return it.report != 0 && it.owner.items[it.pos] == it }

// Reported processes the outcomes of a Settle command that was created by Dispatcher.Reports. The
// caller must first pass the command's effects to Dispatcher.Changed. If `outcomes` is empty, the
// command did not record the failures, and Reports will return them again.
func (d *Dispatcher) Reported(s *timeline.Settle, outcomes []timeline.Outcome) {
	n := 0
	for i := range s.Batches {
		b := &s.Batches[i]
		l := d.partitionFor(b.Partition, b.Group)
		for _, f := range b.Failures {
			outcome := timeline.Full
			if n < len(outcomes) {
				outcome = outcomes[n]
			}
			n++
			if l == nil {
				continue
			}
			it := l.items[f.Position]
			if it == nil || it.report != f.Kind || it.deliveries != f.Attempt {
				continue
			}
			refused := outcome == timeline.Full || outcome == timeline.Locked
			settledBeforeAside := f.Kind == timeline.FailureAside && outcome == timeline.Already
			switch {
			case len(outcomes) == 0 || (refused && l.ordered()):
				d.reports = append(d.reports, it)
			case settledBeforeAside && it.flight == nil && !it.listed():
				l.drop(it) // its guard turned out to be false while it waited for its key
				l.markDue()
			case it.flight != nil || f.Kind == timeline.FailureAside:
				it.report = 0
				l.setAsideTo = base.Position{}
			default: // the failure could not be recorded in the log, so redeliver the event anyway
				l.giveBack(it)
			}
		}
	}
}
