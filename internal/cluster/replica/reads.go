package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ReadIndex requests a read index: the log index that a replica must have applied before it serves
// a linearizable read. For a read at a timestamp, the request must go to the leader (K4). For a
// read of the newest versions, the request may go to any replica, which either serves or redirects
// it.
type ReadIndex struct {
	// At is the read timestamp. If it is 0, the leader fetches a fresh one.
	At base.Timestamp
	// Newest is set if the read wants the newest versions of keys in a single range. Such a read
	// needs no timestamp.
	Newest bool
	// Spans lists the keys that the read will access, so that it need not wait for writes to other
	// keys. An empty list means all keys. Spans applies only to reads at a timestamp.
	Spans []base.Span
	// If Apply is set, the replica calls Done only after it has applied its log up to the read
	// index.
	Apply bool
	// TrustsClock lets a Raft leader confirm a read of the newest versions by its lease, even if
	// the node's other reads need a quorum. It is for callers that depend on clocks anyway.
	TrustsClock bool
	// Witness is the replica of the node that has sent the request, if that node offers it.
	Witness wire.Witness
	Until   clock.Mono  // deadline; 0 means none
	Trace   *wire.Trace // sent with the request if it goes to another node; may be nil
	// Done is called once, on the replica's worker goroutine. It must not block.
	Done func(wire.ReadIndexReply, error)

	since clock.Mono
	reply wire.ReadIndexReply
}

// Closes returns the timestamp to which the request raises the closed timestamp (K6) of a replica
// that has applied the log up to the reply's index, or 0 if it does not raise it. A request that
// lists spans does not, because its read index omits the pending writes to other keys.
func (b *ReadIndex) Closes(reply wire.ReadIndexReply) base.Timestamp {
	if len(b.Spans) > 0 {
		return 0
	}
	return reply.At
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

// serveNewest handles a read index request that is for a read of the newest versions. It either
// completes the request or redirects it to a node that can serve it. It returns false if the
// request has to wait.
func (r *Replica) serveNewest(now clock.Mono, b *ReadIndex) bool {
	if r.switching.sealed() {
		return false
	}
	from := r.confirmFrom(b.since, b.Witness)
	if b.TrustsClock && now < r.machine.Status().LeaseUntil {
		from = 0 // the round that gave the lease suffices
	}
	switch reads := r.machine.Reads(now, from); reads.Way {
	case replication.ReadHere:
		if r.state.Frozen() {
			return false
		}
		b.reply.Mark = base.LogMark{Index: reads.Index, Term: r.status.Term}
		r.completeReadIndex(b)
	case replication.ReadElsewhere, replication.ReadClean:
		// In a chain, the tail provides the read index. Do not name the tail in the NotLeader
		// error, because callers would mistake it for the leader. Callers look up the tail in
		// Visible.CommitNode instead.
		if r.status.Commits != 0 {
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

// readNewest retries the read index requests in r.newest. These requests are for reads of the
// newest versions, and could not be served when they arrived.
func (r *Replica) readNewest(now clock.Mono) {
	r.newest = slices.DeleteFunc(r.newest, func(b *ReadIndex) bool { return r.serveNewest(now, b) })
}

// pendingReads holds the read index requests that are queued at the leader.
type pendingReads struct {
	awaitingTimestamp []*ReadIndex // waiting for a fresh timestamp from the oracle
	blocked           []*ReadIndex // waiting for writes that are being retried with a new timestamp
	unconfirmed       []*ReadIndex // have a read index; waiting for the confirmation of leadership
}

func (q *pendingReads) len() int {
	return len(q.awaitingTimestamp) + len(q.blocked) + len(q.unconfirmed)
}

// admitRead admits a read at timestamp b.At (K4). It does two things atomically:
//   - It raises the read watermark, so that no later write gets a timestamp at or below b.At.
//   - It chooses a read index that covers every appended write that may affect the read.
//
// The request completes once leadership is confirmed.
func (l *leaderState) admitRead(now clock.Mono, b *ReadIndex) {
	if l.r.state.Frozen() { // the left neighbour may already accept writes to these keys
		l.r.hold(b)
		return
	}
	// Some writes may be retrying because they need a newer timestamp. Queue the read behind them,
	// because a steady flow of reads would otherwise starve them.
	//
	// The exception is a range whose writes are paused. Those writes get no timestamps until the
	// pause ends. A read that waited for them would keep open transactions from finishing during
	// the pause.
	if l.timestampRetries > 0 && !l.r.holds() {
		l.reads.blocked = append(l.reads.blocked, b)
		return
	}
	if l.lazy.affects(b.Spans) {
		l.appendLazy()
	}
	l.readWatermark = max(l.readWatermark, b.At)
	last := l.inFlight.readIndex(l.r.state.Applied.Index, l.r.machine.Status().LastIndex, b.Spans)
	b.reply = wire.ReadIndexReply{At: b.At, Mark: base.LogMark{Index: last, Term: l.r.status.Term}}
	b.since = now
	if l.r.machine.Confirm(now, l.r.confirmFrom(now, b.Witness), false) {
		l.r.completeReadIndex(b)
		return
	}
	l.reads.unconfirmed = append(l.reads.unconfirmed, b)
}

// resumeReads continues the queued reads that can now proceed. A read that was blocked behind
// writes goes to admitRead. A read that was waiting for a leadership confirmation is completed.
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

// completeReadIndex responds to a read index request once the leader or a chain's tail has
// confirmed the read index. If b.Apply is set, the response is delayed until this replica has
// applied its log up to the read index.
func (r *Replica) completeReadIndex(b *ReadIndex) {
	if !b.Apply { // another replica serves the read, so it needs the commit index soon
		r.machine.Notice(b.since, replication.Awaited{Index: b.reply.Mark.Index})
		if b.Closes(b.reply) != 0 {
			r.changes.followerWatchesUntil = b.since.Add(watchedTimeout)
		}
		b.Done(b.reply, nil)
		return
	}
	if r.state.Applied.Index >= b.reply.Mark.Index {
		r.closeAt(b.Closes(b.reply))
		b.Done(b.reply, nil)
		return
	}
	r.waits = append(r.waits, &Wait{
		Mark: b.reply.Mark, Closes: b.Closes(b.reply), Until: b.Until, Done: func(err error) { b.Done(b.reply, err) },
	})
}

// Wait asks a replica to respond once it has applied its log up to Mark.Index. The replica need not
// be the leader.
type Wait struct {
	Mark   base.LogMark
	Closes base.Timestamp // see ReadIndex.Closes
	Until  clock.Mono     // deadline; 0 means none
	// Done is called once, on the replica's worker goroutine. It must not block. It receives a
	// NotLeader error if a higher term has begun. The caller must then request a new read index
	// from the leader.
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
		r.closeAt(w.Closes)
		w.Done(nil)
	case r.status.Term > w.Mark.Term:
		w.Done(r.notLeader())
	default:
		return false
	}
	return true
}

func (r *Replica) noQuorum() *fault.Error {
	return fault.New(fault.Deadline, "no majority of the replicas of range %d responded in time", r.id).
		OnRange(r.id).WithRemedy("find the range's nodes with `almanac cluster ranges` and bring them back online")
}
