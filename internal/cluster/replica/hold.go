package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A backup shows all ranges as of one moment (S7). First every orderer holds its range: requests
// wait as in a handover, and only what ends transactions goes on. Once all ranges are still the
// oracle issues the moment. Then each node takes a snapshot of its engine, and each of its orderers
// confirms that the hold has lasted and that it still orders.

// Hold asks the orderer to hold its range for a backup. The answer comes once the range is still:
// its whole log is applied, and no transaction has locks there.
type Hold struct {
	Backup uint64        // the number of the backup's try, which no other has
	Last   time.Duration // the hold ends by itself after this time
	Until  clock.Mono    // ends the wait; 0 means never
	// Done is called once, on the worker; it must not block. It gets the span of the range that is
	// still.
	Done func(base.Span, error)
}

// Reject implements Item.
func (h *Hold) Reject(cause error) { h.Done(base.Span{}, cause) }

// Deadline implements Item.
func (h *Hold) Deadline() clock.Mono { return h.Until }

func (h *Hold) deliver(r *Replica, now clock.Mono) {
	l := r.leaderFor(h)
	switch {
	case l == nil:
	case r.state.Restoring():
		h.Reject(fault.New(fault.Unavailable, "range %d is being restored from a backup", r.id).OnRange(r.id))
	case r.holds():
		h.Reject(fault.New(fault.Busy, "range %d is held already, for a handover or another backup",
			r.id).OnRange(r.id))
	default:
		l.appendLazy()
		l.hold = &backupHold{Hold: h, since: now, ends: now.Add(h.Last)} // this turn looks whether the range is still
		l.awaitingTimestamp = l.dropPrewrites(l.awaitingTimestamp)
	}
}

// backupHold is a Hold that lasts.
type backupHold struct {
	*Hold
	since   clock.Mono
	ends    clock.Mono
	drained bool // and the answer was given
}

// respondToHold answers a Hold once the range is still.
func (l *leaderState) respondToHold() {
	h, r := l.hold, l.r
	if h == nil || h.drained || r.state.Applied.Index < r.machine.Status().LastIndex &&
		!plant.On(plant.SavedBeforeStill) ||
		r.state.Locks > 0 && !plant.On(plant.LockSaved) {
		return
	}
	h.drained = true
	h.Done(r.state.Descriptor.Span, nil)
}

// holdEnds returns when the hold ends by itself; 0: there is none.
func (l *leaderState) holdEnds() clock.Mono {
	if l.hold == nil {
		return 0
	}
	return l.hold.ends
}

// endHold lets the requests go on that a backup has held.
func (l *leaderState) endHold(now clock.Mono) {
	h := l.hold
	l.hold = nil
	if !h.drained {
		h.Reject(fault.New(fault.Busy, "range %d was not still in time: a transaction or a slow disk has held it up",
			l.r.id).OnRange(l.r.id))
	}
	l.r.deliverHeld(now)
}

// Release ends the hold of a backup. If At is set, the node has taken its snapshot. Then the answer
// is nil only if the hold has lasted until now, and if this replica surely still orders. All later
// writes get stamps above At, as after a read.
type Release struct {
	ReadIndex
	Backup uint64
	Lasted time.Duration // set before the answer: for so long the range was held
}

func (q *Release) deliver(r *Replica, now clock.Mono) {
	l := r.leader
	held := l != nil && l.hold != nil && l.hold.Backup == q.Backup && l.hold.drained
	if l == nil || !held && !plant.On(plant.HoldOutlived) {
		q.Reject(fault.New(fault.Busy, "range %d was not held long enough for a backup", r.id).OnRange(r.id))
		return
	}
	if held {
		q.Lasted = now.Sub(l.hold.since)
	}
	if q.At == 0 || plant.On(plant.HolderUnconfirmed) {
		q.Done(wire.ReadIndexReply{}, nil)
	} else {
		l.admitRead(now, &q.ReadIndex)
	}
	if held {
		l.endHold(now)
	}
}

// bypassesHold says whether a command of this kind is appended although the range is held.
func (r *Replica) bypassesHold(k command.Kind) bool {
	if r.state.Restoring() {
		return r.status.Successor == 0 && k.Loads()
	}
	return r.status.Successor == 0 && (k.Unlocks() || k == command.KindSettle && plant.On(plant.SettleNotHeld))
}

// rejectPrewrite refuses a part of a transaction during a backup, because the others may have locked
// their keys already, and would keep their ranges from becoming still. It returns false for other
// commands.
func (l *leaderState) rejectPrewrite(p *Proposal) bool {
	rejected := l.hold != nil && p.isPrewrite
	if rejected {
		l.endTimestampRetry(p)
		p.Reject(fault.New(fault.Locked, "range %d is held for a moment, for a backup",
			l.r.id).OnRange(l.r.id).WithRemedy("try again"))
	}
	return rejected
}

// dropPrewrites returns the writes that wait for the end of a hold, of those that wait for a timestamp
// or have got one.
func (l *leaderState) dropPrewrites(writes []*Proposal) []*Proposal {
	return slices.DeleteFunc(writes, l.rejectPrewrite)
}
