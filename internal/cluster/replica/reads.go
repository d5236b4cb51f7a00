package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ReadIndex asks up to where a replica must apply before it may serve a linearizable read: the
// orderer for a read at a timestamp (K4), any replica for one of the newest versions.
type ReadIndex struct {
	// At is the read's timestamp; 0 asks for a fresh one.
	At base.Timestamp
	// Newest asks for no timestamp: the read takes the newest versions of one range.
	Newest bool
	// Spans are the keys that the read looks at, if it has a timestamp. It then waits for no writes
	// of others; none means all keys.
	Spans []base.Span
	// Apply asks to be answered only when this replica has applied up to the mark.
	Apply bool
	Until clock.Mono // ends the wait; 0 means never
	// Done is called once, on the worker; it must not block.
	Done func(wire.ReadIndexReply, error)

	since clock.Mono
	reply wire.ReadIndexReply
}

// Reject implements Item.
func (b *ReadIndex) Reject(cause error) { b.Done(wire.ReadIndexReply{}, cause) }

// Deadline implements Item.
func (b *ReadIndex) Deadline() clock.Mono { return b.Until }

func (b *ReadIndex) deliver(r *Replica, now clock.Mono) {
	if b.Newest {
		r.deliverNewest(now, b)
		return
	}
	l := r.leaderFor(b)
	switch {
	case l == nil:
	case l.reads.len() >= r.opts.MaxQueued, b.Apply && len(r.waits) >= r.opts.MaxQueued:
		b.Reject(r.busy())
	case b.At == 0:
		l.reads.awaitingTimestamp = append(l.reads.awaitingTimestamp, b)
	default:
		l.admitRead(now, b)
	}
}

func (r *Replica) deliverNewest(now clock.Mono, b *ReadIndex) {
	b.since = now
	switch {
	case len(r.newest) >= r.opts.MaxQueued, b.Apply && len(r.waits) >= r.opts.MaxQueued:
		b.Reject(r.busy())
	case !r.serveNewest(now, b):
		r.newest = append(r.newest, b)
	}
}

// serveNewest answers a read of the newest versions, or refuses it with the name of the node
// that serves it; false if neither can be done yet.
func (r *Replica) serveNewest(now clock.Mono, b *ReadIndex) bool {
	if r.switching.sealed() {
		return false
	}
	switch reads := r.machine.Reads(now, b.since); reads.Way {
	case replication.ReadHere:
		b.reply.Mark = base.LogMark{Index: reads.Index, Term: r.status.Term}
		r.completeReadIndex(b)
	case replication.ReadElsewhere, replication.ReadClean:
		if r.status.Commits != 0 { // Visible says whom to ask, and it does not lead
			b.Reject(r.notLeader())
			return true
		}
		b.Reject(fault.NotLeaderOf(r.id, r.state.Descriptor.NodeOf(reads.Replica)))
	case replication.ReadNowhere:
		b.Reject(fault.NotLeaderOf(r.id, 0))
	default:
		return false
	}
	return true
}

// readNewest serves the reads of the newest versions that waited.
func (r *Replica) readNewest(now clock.Mono) {
	r.newest = slices.DeleteFunc(r.newest, func(b *ReadIndex) bool { return r.serveNewest(now, b) })
}

// pendingReads are the barriers that the orderer has not answered yet.
type pendingReads struct {
	awaitingTimestamp []*ReadIndex // need a fresh timestamp
	blocked           []*ReadIndex // wait until a restamped write is appended
	unconfirmed       []*ReadIndex // promised; it is not sure yet that this replica still ordered then
}

func (q *pendingReads) len() int {
	return len(q.awaitingTimestamp) + len(q.blocked) + len(q.unconfirmed)
}

// admitRead allows a read at b.At: no write gets a stamp at or below it any more, and
// all that have one, and change what is read, stand at or before the returned index (K4).
func (l *leaderState) admitRead(now clock.Mono, b *ReadIndex) {
	if l.timestampRetries > 0 && !l.r.holds() { // a held write gets its stamp later, and transactions need reads to end
		l.reads.blocked = append(l.reads.blocked, b)
		return
	}
	if l.lazy.affects(b.Spans) {
		l.appendLazy()
	}
	l.readWatermark = max(l.readWatermark, b.At)
	last := l.inFlight.readIndex(l.r.state.Applied.Index, l.r.machine.Status().LastIndex, b.Spans)
	if plant.On(plant.ReadsAtCommit) {
		last = l.r.machine.Status().Commit
	}
	b.reply = wire.ReadIndexReply{At: b.At, Mark: base.LogMark{Index: last, Term: l.r.status.Term}}
	b.since = now
	if l.r.machine.Confirm(now, now, false) {
		l.r.completeReadIndex(b)
		return
	}
	l.reads.unconfirmed = append(l.reads.unconfirmed, b)
}

// resumeReads answers the reads that this turn unblocked.
func (l *leaderState) resumeReads(now clock.Mono) {
	if len(l.reads.blocked) > 0 && (l.timestampRetries == 0 || l.r.holds()) {
		blocked := l.reads.blocked
		l.reads.blocked = nil
		for _, b := range blocked {
			l.admitRead(now, b)
		}
	}
	l.reads.unconfirmed = slices.DeleteFunc(l.reads.unconfirmed, func(b *ReadIndex) bool {
		confirmed := l.r.machine.Confirm(now, b.since, false)
		if confirmed {
			l.r.completeReadIndex(b)
		}
		return confirmed
	})
}

// completeReadIndex answers a confirmed barrier, after the entries below it if it asked for that.
func (r *Replica) completeReadIndex(b *ReadIndex) {
	if !b.Apply { // another replica does
		r.machine.Notice(b.since, replication.Awaited{Index: b.reply.Mark.Index})
	}
	if !b.Apply || r.state.Applied.Index >= b.reply.Mark.Index {
		b.Done(b.reply, nil)
		return
	}
	r.waits = append(r.waits, &Wait{Mark: b.reply.Mark, Until: b.Until, Done: func(err error) {
		b.Done(b.reply, err)
	}})
}

// Wait asks any replica to say when it has applied up to Mark.Index.
type Wait struct {
	Mark  base.LogMark
	Until clock.Mono // ends the wait; 0 means never
	// Done is called once, on the worker; it must not block. NotLeader means that a
	// higher term is known: ask the orderer again.
	Done func(error)
}

// Reject implements Item.
func (w *Wait) Reject(cause error) { w.Done(cause) }

// Deadline implements Item.
func (w *Wait) Deadline() clock.Mono { return w.Until }

func (w *Wait) deliver(r *Replica, _ clock.Mono) {
	switch {
	case r.completeWait(w):
	case len(r.waits) >= r.opts.MaxQueued:
		w.Reject(r.busy())
	default:
		r.waits = append(r.waits, w)
	}
}

func (r *Replica) completeWait(w *Wait) bool {
	switch {
	case r.state.Applied.Index >= w.Mark.Index:
		w.Done(nil)
	case r.status.Term > w.Mark.Term:
		w.Done(r.notLeader())
	default:
		return false
	}
	return true
}

func (r *Replica) noQuorum() *fault.Error {
	return fault.New(fault.Deadline, "no majority of range %d answered in time", r.id).
		OnRange(r.id).WithRemedy("see `almanac cluster ranges` and bring its nodes back")
}
