package dispatch

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
)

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

// More reports whether a session can expect deliveries of events that are already due. They may
// still need a permit or a record in the log, or go to another member.
func (d *Dispatcher) More(id SessionID, nowMS int64) bool {
	s := d.session(id)
	if s == nil {
		return false
	}
	if s.emitted < s.sent {
		return true
	}
	if h := d.limits.holderOf(s.group); h != nil && h.refused {
		return false
	}
	return slices.ContainsFunc(s.partitions, func(l *partitionDispatcher) bool {
		return l.creditOf(s) > 0 && (l.ready(nowMS) || l.awaitingOpen)
	})
}

// DeliveryStatus returns the status of a group in one partition: its number of members, its number
// of events in flight, and whether delivery is paused.
func (d *Dispatcher) DeliveryStatus(p base.PartitionID, g base.GroupID) wire.DeliveryStatus {
	h := wire.DeliveryStatus{Partition: p.Partition}
	l := d.partitionFor(p, g)
	if l == nil {
		return h
	}
	h.Members = uint32(len(l.sessions))
	h.InFlight = uint32(l.countedInFlight())
	h.Pause = cmp.Or(l.pause(), l.heldBackBy(), l.heldBackByKeys())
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
