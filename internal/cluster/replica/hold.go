package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A backup is a consistent snapshot of all ranges at one timestamp (S7). It is taken in three
// steps:
//   1. Every leader pauses writes to its range; this pause is called a hold. Writes wait as they do
//      during a leadership transfer. Only commands that finish transactions proceed.
//   2. Once all ranges have finished their in-flight writes, the oracle issues the backup
//      timestamp.
//   3. Each node takes an engine snapshot. Each leader on the node then confirms that it is still
//      the leader and that its hold has not expired.

// Hold asks the leader to pause writes to its range for a backup. It completes once the range has
// drained: the whole log is applied, and no transaction holds locks in the range.
type Hold struct {
	Backup   uint64        // unique ID of the backup attempt
	Duration time.Duration // the maximum length of the pause
	Until    clock.Mono    // deadline; 0 means none
	// Done is called with the range's span when in-flight writes have finished. It is called once,
	// on the replica's worker goroutine, and must not block.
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
	case r.state.Frozen():
		h.Reject(fault.New(fault.Busy, "range %d is being merged into its neighbour", r.id).OnRange(r.id))
	case r.state.SpanLocks.Unwritten() != nil: // it would outlast the pause, for which all ranges would wait
		h.Reject(fault.New(fault.Busy, "range %d is writing the tombstones of a large delete", r.id).OnRange(r.id))
	case r.holds():
		h.Reject(fault.New(fault.Busy, "cannot pause range %d for a backup: its writes are already paused for a "+
			"leadership transfer or another backup",
			r.id).OnRange(r.id))
	default:
		l.appendLazy()
		// Do not respond here, even if the range has no writes in flight. The worker calls
		// respondToHold later in the same pass of its event loop.
		l.hold = &backupHold{Hold: h, since: now, ends: now.Add(h.Duration)}
		l.awaitingTimestamp = l.dropPrewrites(l.awaitingTimestamp)
	}
}

// backupHold is the leader's state while its range is paused for a backup (see Hold).
type backupHold struct {
	*Hold
	since   clock.Mono
	ends    clock.Mono
	drained bool // in-flight writes have finished, and the callback Hold.Done has been called
}

// respondToHold responds to a backup's request to pause the range (see Hold). It does so only when
// in-flight writes have finished and the range has no locks.
func (l *leaderState) respondToHold() {
	h, r := l.hold, l.r
	if h == nil || h.drained || r.state.Applied.Index < r.machine.Status().LastIndex || r.state.HasLocks() {
		return
	}
	h.drained = true
	h.Done(r.state.Descriptor.Span, nil)
}

// holdEnds returns when the range's current pause for a backup expires, or 0 if the range is not
// paused.
func (l *leaderState) holdEnds() clock.Mono {
	if l.hold == nil {
		return 0
	}
	return l.hold.ends
}

// endHold ends a backup's pause of the range, and resumes the requests that were queued during the
// pause.
func (l *leaderState) endHold(now clock.Mono) {
	h := l.hold
	l.hold = nil
	if !h.drained {
		h.Reject(fault.New(fault.Busy, "range %d did not finish its in-flight writes in time for the backup: an open "+
			"transaction or a slow disk delayed it",
			l.r.id).OnRange(l.r.id))
	}
	l.r.deliverHeld(now)
}

// Release ends the pause that a Hold started for a backup.
//
// After the node has taken its storage engine snapshot, it sets the field At to the backup
// timestamp. Release then succeeds only if the range is still paused and this replica confirms its
// leadership. It also counts as a read at the backup timestamp, so all later writes get higher
// timestamps.
type Release struct {
	ReadIndex
	Backup  uint64
	HeldFor time.Duration // how long writes were paused; set before Done is called
}

func (q *Release) deliver(r *Replica, now clock.Mono) {
	l := r.leader
	held := l != nil && l.hold != nil && l.hold.Backup == q.Backup && l.hold.drained
	if !held {
		q.Reject(fault.New(fault.Busy, "the backup's pause of range %d ended before the snapshot was taken",
			r.id).OnRange(r.id))
		return
	}
	q.HeldFor = now.Sub(l.hold.since)
	if q.At == 0 {
		q.Done(wire.ReadIndexReply{}, nil)
	} else {
		l.admitRead(now, &q.ReadIndex)
	}
	l.endHold(now)
}

// bypassesHold reports whether a command of kind k may be appended while the range's other writes
// are paused.
func (r *Replica) bypassesHold(k command.Kind) bool {
	if r.state.Frozen() {
		return r.status.Successor == 0 && k == command.KindAbortMerge
	}
	if r.state.Restoring() {
		return r.status.Successor == 0 && k.Loads()
	}
	return r.status.Successor == 0 && k.Unlocks()
}

// rejectPrewrite rejects p if it is a prewrite and the range is paused for a backup. It reports
// whether it rejected p.
//
// Letting the prewrite wait could cause a deadlock. Its transaction may already hold locks in other
// ranges, and the backup waits for those locks to be released.
func (l *leaderState) rejectPrewrite(p *Proposal) bool {
	rejected := l.hold != nil && p.isPrewrite
	if rejected {
		l.endTimestampRetry(p)
		p.Reject(fault.New(fault.Locked, "writes to range %d are briefly paused for a backup",
			l.r.id).OnRange(l.r.id).WithRemedy("retry the request"))
	}
	return rejected
}

// dropPrewrites rejects the prewrites (the first phase of two-phase commit) in a list of writes if
// the range is paused for a backup. It returns the remaining writes, which can safely wait for the
// pause to end.
func (l *leaderState) dropPrewrites(writes []*Proposal) []*Proposal {
	return slices.DeleteFunc(writes, l.rejectPrewrite)
}
