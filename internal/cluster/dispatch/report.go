package dispatch

import (
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Some delivery failures are detected by the leader and not reported by a client, such as missed
// ack deadlines and deliveries to closed sessions. This file collects those failures into Settle
// commands, which record them in the log. The same commands move slow events to the retry list
// (timeline.FailureAside).

// maxReport is the maximum number of failures in one command.
const maxReport = 1000

// report queues a failure of the item's last delivery for recording in the log.
func (d *Dispatcher) report(it *item, k timeline.FailureKind) {
	it.report = k
	d.reports = append(d.reports, it)
}

// lost ends a delivery whose session has closed. The delivery counts as an attempt only if the
// application had taken it.
//
// In a shared group, the loss is recorded in the log only if the event has reached MaxDeliveries.
// In an ordered group, the loss is always recorded. The next delivery then gets a new attempt
// number, and a late ack of the lost delivery is rejected.
func (d *Dispatcher) lost(it *item, taken bool) {
	cause := timeline.FailureLost
	if !taken {
		cause = timeline.FailureUntaken
	}
	switch {
	case it.owner.ordered() || taken && it.deliveries-it.untaken >= it.owner.group.Policy.MaxDeliveries:
		it.owner.end(it)
		d.report(it, cause)
		return
	case !taken:
		it.deliveries--
	}
	it.owner.giveBack(it)
}

// Reports returns a command with the delivery failures that are not in the log yet, or nil if there
// are none. The caller must pass the command's outcomes to Reported.
//
// untakenSupported is true if the range's feature level allows timeline.FailureUntaken. If it is
// false, deliveries that no application took are reported as timeline.FailureLost, and count
// against MaxDeliveries.
func (d *Dispatcher) Reports(untakenSupported bool) *timeline.Settle {
	s, n := &timeline.Settle{}, 0
	var last *partitionDispatcher
	for ; n < len(d.reports) && n < maxReport; n++ {
		it := d.reports[n]
		if !it.reporting() {
			continue
		}
		if it.report == timeline.FailureUntaken && !untakenSupported {
			it.report = timeline.FailureLost
		}
		if it.owner != last {
			last = it.owner
			s.Batches = append(s.Batches, timeline.SettleBatch{
				Partition: last.partition, Group: last.group.Group, Generation: last.group.Generation,
			})
		}
		b := &s.Batches[len(s.Batches)-1]
		b.Failures = append(b.Failures,
			timeline.Failure{
				Position: it.pos, Kind: it.report, Attempt: it.deliveries, Error: failureMessages[it.report],
			})
	}
	if d.reports = d.reports[n:]; len(s.Batches) == 0 {
		return nil
	}
	return s
}

var failureMessages = map[timeline.FailureKind]string{
	timeline.FailureOverdue: "no ack came before the deadline",
	timeline.FailureLost:    "the member went away without an ack",
}

// reporting reports whether the item has a failure that must still be recorded in the log. It
// returns false if the event has been settled since the failure.
func (it *item) reporting() bool { return it.report != 0 && it.owner.items[it.pos] == it }

// Reported processes the outcomes of a command that Reports returned. Empty outcomes mean that the
// failures were not recorded, so the next call to Reports returns them again. Before calling
// Reported, the caller must pass the command's effects to Changed.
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
			switch {
			case it == nil || it.report != f.Kind || it.deliveries != f.Attempt:
			case len(outcomes) == 0 || (outcome == timeline.Full || outcome == timeline.Locked) && l.ordered():
				d.reports = append(d.reports, it)
			case it.flight != nil:
				it.report = 0
			default: // the report had no effect, so redeliver the event without recording the failure
				l.giveBack(it)
			}
		}
	}
}
