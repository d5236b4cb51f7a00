package dispatch

import (
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The log learns of failures from the orderer: of deliveries that are overdue, of events that were
// delivered too often, and of events that are to be set aside.

// maxReport is the most failures in one command.
const maxReport = 1000

// report says that the log is to know of an item's last delivery.
func (d *Dispatcher) report(it *item, k timeline.FailureKind) {
	it.report = k
	d.reports = append(d.reports, it)
}

// lost ends a delivery that its member does not have any more. It counts if the application had
// taken it. The log learns of it if there must be no further one. It always does in an ordered
// group: the next delivery has another number then, so that a late ack of this one does not count.
func (d *Dispatcher) lost(it *item, taken bool) {
	cause := timeline.FailureLost
	if !taken {
		cause = timeline.FailureUntaken
	}
	switch {
	case it.owner.ordered() && !plant.On(plant.NumberRepeats) ||
		taken && it.deliveries-it.untaken >= it.owner.group.Policy.MaxDeliveries:
		it.owner.end(it)
		d.report(it, cause)
		return
	case !taken:
		it.deliveries--
	}
	it.owner.giveBack(it)
}

// Reports returns failures that the log does not know yet, for one command; nil if there are none.
// Call Reported with the answers. sparing says whether the range's log may hold
// timeline.FailureUntaken. If not, such deliveries count.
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
			timeline.Failure{Position: it.pos, Kind: it.report, Attempt: it.deliveries, Error: failureMessages[it.report]})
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

// reporting says that the item was not settled since its delivery failed.
func (it *item) reporting() bool { return it.report != 0 && it.owner.items[it.pos] == it }

// Reported takes the answers to a command of Reports. Without answers the log does not know of the
// failures, and Reports returns them again. What the command did comes through Changed, before
// this.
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
			default: // it had no effect, so the event is as if it had never been handed out to that member
				l.giveBack(it)
			}
		}
	}
}
