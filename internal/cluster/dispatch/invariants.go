package dispatch

import (
	"errors"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// checkInvariants returns an error if the states of items, deliveries and sessions contradict each
// other, or the lists and counters that derive from them. It visits every item.
func (d *Dispatcher) checkInvariants() error {
	errs := []error{d.badTransition}
	inFlight := map[*session]int{}
	for _, list := range d.partitions {
		for _, l := range list {
			errs = append(errs, l.checkInvariants(inFlight))
		}
	}
	for i, s := range slices.Concat(d.sessions, d.absent) {
		if s.open() != (i < len(d.sessions)) || s.state == sessionClosed {
			errs = append(errs, fmt.Errorf("session %v is in the wrong list for its state %d", s.id, s.state))
		}
		if s.unsettled != inFlight[s] {
			errs = append(errs, fmt.Errorf("session %v counts %d of %d deliveries", s.id, s.unsettled, inFlight[s]))
		}
		delete(inFlight, s)
	}
	if len(inFlight) > 0 {
		errs = append(errs, errors.New("an event is in flight to a closed session"))
	}
	return errors.Join(errs...)
}

// checkInvariants also adds the partition's deliveries to the counts of their sessions.
func (l *partitionDispatcher) checkInvariants(bySession map[*session]int) error {
	inFlight, blocking := 0, 0
	for _, it := range l.items {
		if problem := it.brokenInvariant(); problem != "" {
			return fmt.Errorf("event %v of %v has the state %d, but %s", it.pos, l.partition, it.state, problem)
		}
		if it.state == itemInFlight {
			inFlight++
			bySession[it.flight.session]++
		}
		if it.cursor == blocksCursor {
			blocking++
		}
	}
	if inFlight != l.inFlight || blocking != l.unlisted {
		return fmt.Errorf("partition %v counts %d of %d events in flight, and %d of %d that block its cursor",
			l.partition, l.inFlight, inFlight, l.unlisted, blocking)
	}
	if slices.ContainsFunc(l.waiting, func(it *item) bool { return it.state != itemWaiting }) {
		return fmt.Errorf("partition %v has queued an event that is not waiting", l.partition)
	}
	return nil
}

// brokenInvariant describes what is wrong with a tracked item, or returns "".
func (it *item) brokenInvariant() string {
	del := it.flight
	hasFailure := it.report != 0 && it.report != timeline.FailureAside
	switch {
	case it.state == itemForgotten:
		return "it is tracked"
	case hasFailure != (it.state == itemFailed):
		return "exactly the failed items must have a failure to record"
	case (del != nil) != (it.state == itemInFlight):
		return "exactly the items in flight must have a delivery"
	case del == nil:
		return ""
	case del.state == deliveryEnded:
		return "its delivery has ended"
	case (del.deadline == 0) != (del.state == deliverySent):
		return "its ack deadline does not match the state of its delivery"
	case del.state == deliverySent && del.session.state == sessionAbandoned:
		return "no timeout would end its delivery"
	case del.state == deliveryPresumed && del.session.open():
		return "its delivery is presumed to be taken, although its session is open"
	case it.owner.keyed(it) && !it.hasSlot:
		return "it has no slot of its key"
	}
	return ""
}
