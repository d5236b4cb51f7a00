package replica

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Proposal asks a range's leader to replicate and apply a command.
type Proposal struct {
	// Envelope is the encoded command, without a timestamp. The replica takes ownership of it.
	Envelope []byte
	// From is the node that received the command from a client, or 0 for an internal command.
	From base.NodeID
	// Until is the deadline; 0 means none. If the deadline passes before the command is appended,
	// Done receives an error and the command has no effect. If the deadline passes after the
	// append, the outcome is unknown.
	Until clock.Mono
	// Queued, if set, is called about twice a second while the command waits in the log of a leader
	// that makes progress (O1). It returns a new deadline, and must not block.
	Queued func(now clock.Mono) clock.Mono
	// NoSpace, if set, is the error with which a leader rejects the command. A follower still
	// redirects it.
	NoSpace error
	// Done is called once, on the replica's worker goroutine. It must not block. A Result with a
	// Rejection means that the command had no effect.
	Done func(command.Result, error)

	needsTimestamp    bool
	needsTime         bool // the command needs the current time from the timestamp oracle, but no write timestamp
	isSplit           bool
	isPrewrite        bool
	isOperation       bool // the command counts as load, unlike internal ones and the second phase of a commit
	retryingTimestamp bool
	savesBegun        uint64 // how many log writes the replica had started before this proposal arrived
}

// Reject implements Item.
func (p *Proposal) Reject(cause error) { p.Done(command.Result{}, cause) }

// Deadline implements Item.
func (p *Proposal) Deadline() clock.Mono { return p.Until }

func (p *Proposal) deliver(r *Replica, now clock.Mono) {
	h, err := command.DecodeHeader(p.Envelope)
	if err != nil {
		p.Reject(err)
		return
	}
	p.needsTimestamp, p.needsTime, p.isSplit, p.savesBegun = h.Kind.NeedsTimestamp(), h.Timed,
		h.Kind == command.KindSplit,
		r.savesBegun
	p.isPrewrite, p.isOperation = h.Kind == command.KindPrewrite, p.From != 0 && !h.Kind.Unlocks() && !h.Kind.Loads()
	l := r.leaderFor(p)
	if l != nil {
		l.addExecutions(now, h.Kind, p)
	}
	switch {
	case l == nil:
	case p.NoSpace != nil:
		p.Reject(p.NoSpace)
	case r.state.Restoring() && !h.Kind.Loads():
		// Reject the write instead of queueing it. A restore can outlast any request deadline, so a
		// queued write would time out. Its client then could not tell whether it had taken effect.
		p.Reject(command.RestoringError(r.id))
	case r.holds() && !r.bypassesHold(h.Kind):
		if !l.rejectPrewrite(p) {
			r.hold(p)
		}
	case len(l.awaitingTimestamp) >= r.opts.MaxQueued:
		p.Reject(r.busy())
	case h.Kind.Level(r.opts.Features.Level()) > r.state.FeatureLevel:
		l.raiseFeatureLevel(now, h.Kind.Level(r.opts.Features.Level()), p)
	case h.Kind == command.KindPublish || p.isPrewrite:
		limit := l.limitPublish
		if p.isPrewrite {
			limit = l.limitPrewrite
		}
		if err := limit(now, p); err != nil {
			p.Reject(err)
			return
		}
		l.awaitingTimestamp = append(l.awaitingTimestamp, p)
	case h.Kind == command.KindLeases:
		if err := r.admitLeases(p); err != nil {
			p.Reject(err)
			return
		}
		l.awaitingTimestamp = append(l.awaitingTimestamp, p)
	case h.Kind == command.KindSnooze && r.state.FeatureLevel >= command.RoamingLevel:
		if l.splitting() { // The dispatcher knows no deliveries meanwhile.
			r.hold(p)
			return
		}
		if err := l.fenceFailures(now, p); err != nil {
			p.Reject(err)
			return
		}
		l.awaitingTimestamp = append(l.awaitingTimestamp, p)
	case p.needsTimestamp || p.needsTime:
		l.awaitingTimestamp = append(l.awaitingTimestamp, p)
	case p.isSplit && !l.yield(now):
		p.Reject(r.busy())
	case h.Lazy && l.mayDeferLazy():
		l.lazy.add(now, p)
	default:
		l.appendLazy()
		l.appendWithoutTimestamp(p)
	}
}

// raiseFeatureLevel raises the range's feature level to the level that the proposal p needs (K12),
// and then resubmits p to the replica.
func (l *leaderState) raiseFeatureLevel(now clock.Mono, level uint32, p *Proposal) {
	r := l.r
	if all := r.opts.Features.Level(); all < level {
		p.Reject(fault.New(fault.Unavailable,
			"this operation needs feature level %d, but the cluster is at level %d: not every node is known to "+
				"support the operation",
			level, all).
			OnRange(r.id).WithRemedy("retry shortly; if the error persists, %s", command.FinalizeRemedy))
		return
	}
	l.proposeInternal(command.Header{Kind: command.KindRaiseFeature}, &command.RaiseFeature{Level: level}, p.Until,
		func(res command.Result, err error) {
			if res.Outcome(err) != nil {
				p.Reject(fault.New(fault.Unavailable, "range %d could not raise its feature level to %d",
					r.id, level).OnRange(r.id).WithRemedy("retry the request"))
				return
			}
			p.deliver(r, now)
		})
}

func (r *Replica) busy() *fault.Error {
	return fault.New(fault.Busy, "range %d has too many requests waiting", r.id).
		OnRange(r.id).WithRemedy("back off and retry")
}

// append appends a proposal to the log with timestamp ts. The caller must have checked, in this
// iteration of the worker loop, that ts is higher than both of these (K4):
//   - the timestamp of every read that the leader has admitted
//   - the timestamp of every write in the log
//
// Some commands need only the current time, not a write timestamp. They use ts as the current time.
func (l *leaderState) append(p *Proposal, ts base.Timestamp) {
	l.endTimestampRetry(p)
	if ts != 0 && l.events != nil {
		l.recordLead(ts)
	}
	if p.needsTimestamp {
		command.SetTimestamp(p.Envelope, ts)
	}
	if p.needsTime {
		command.SetTime(p.Envelope, ts)
		l.lastTime = ts
	}
	if !l.r.unsaved.take(len(p.Envelope)) {
		if disk := l.r.opts.DiskSpeed; disk != nil {
			disk.Overflowed()
		}
		p.Reject(fault.New(fault.Busy, "node %d has too much data waiting to be written to its log",
			l.r.opts.Node).OnRange(l.r.id).
			WithRemedy("back off and retry; if the error persists, check whether the node's disk is slow"))
		return
	}
	mark, err := l.r.machine.Propose(base.EntryCommand, p.Envelope)
	if err != nil {
		p.Reject(fault.As(err).OnRange(l.r.id))
		return
	}
	if p.needsTimestamp {
		l.lastTimestamp = ts
	}
	if p.isSplit {
		l.beginSplit(mark)
	}
	l.origins.count(&l.r.state.Descriptor, p.From)
	if p.isOperation {
		l.countWrite(p)
	}
	l.inFlight.add(mark.Index, p.Envelope)
	l.r.appended.add(mark, p)
}

// countWrite adds a client's write to the range's load. Appending changes the replica's published
// state, so the next heartbeat takes the count.
func (l *leaderState) countWrite(p *Proposal) {
	l.r.load.Count()
	if search := l.r.load.Search(); search != nil {
		reads, writes, _ := command.Touches(p.Envelope)
		search.Observe(append(reads, writes...), true)
	}
}

// proposeInternal proposes a command that the leader itself has created and that needs no write
// timestamp. The argument `until` is the deadline, as in Proposal.Until; 0 means none.
func (l *leaderState) proposeInternal(h command.Header, body any, until clock.Mono, done func(command.Result, error)) {
	env := encodeInternal(h, body)
	p := &Proposal{Envelope: env, Until: until, Done: done, needsTime: h.Timed, savesBegun: l.r.savesBegun}
	if h.Timed {
		l.awaitingTimestamp = append(l.awaitingTimestamp, p)
		return
	}
	l.append(p, 0)
}

func encodeInternal(h command.Header, body any) []byte {
	env, err := command.Encode(h, body)
	if err != nil {
		panic(fmt.Sprintf("invariant violated: the leader cannot encode an internal command: %v", err))
	}
	return env
}

// timestampUsable reports whether the leader can append a write with timestamp ts. The timestamp
// must be higher than that of the last write, and higher than that of every admitted read (K4).
//
// The timestamp also must not be far behind the range's replicated clock. A write that old could be
// a retry of a write that has already committed. The range could not detect the duplicate if
// garbage collection has removed the first write's versions (K8).
func (l *leaderState) timestampUsable(ts base.Timestamp) bool {
	late := max(l.lastTime, l.r.state.Clock).Millis() - ts.Millis()
	return late <= (command.HistoryKept-command.RequestWindow).Milliseconds() &&
		ts > l.readWatermark && ts > l.lastTimestamp
}

// retryTimestamp queues a write so that it gets a new timestamp. New reads must wait until the
// write has been appended. Otherwise each new read could overtake the write's new timestamp, and
// the write would starve.
func (l *leaderState) retryTimestamp(p *Proposal) {
	if !p.retryingTimestamp {
		p.retryingTimestamp = true
		l.timestampRetries++
	}
	l.awaitingTimestamp = append(l.awaitingTimestamp, p)
}

// endTimestampRetry undoes the effect of retryTimestamp, so that reads no longer wait for the write
// p. It does nothing if p is not waiting for a new timestamp.
func (l *leaderState) endTimestampRetry(p *Proposal) {
	if p.retryingTimestamp {
		p.retryingTimestamp = false
		l.timestampRetries--
	}
}

// expireWrite cleans up a write that timed out before it was appended to the log. It returns an
// error that says what the write was waiting for.
func (l *leaderState) expireWrite(p *Proposal) *fault.Error {
	l.endTimestampRetry(p)
	if !l.waitsForSave(p) {
		return l.noTimestamp()
	}
	return fault.New(fault.Deadline,
		"timed out waiting for the disk of node %d to persist earlier log entries of range %d",
		l.r.opts.Node, l.r.id).
		OnRange(l.r.id).WithRemedy("check the node's disk: it is slow or overloaded")
}

// appendedWrite is a proposal that has been appended to the log, together with its log position.
type appendedWrite struct {
	*Proposal
	mark base.LogMark
	// since is when prolongWrites first saw the write; 0 until then.
	since clock.Mono
}

// appendedWrites holds the writes that are in the log but whose outcome is not known yet, sorted by
// log index. A write can stay in the list after its term has ended.
type appendedWrites struct{ list []appendedWrite }

// add records a write that was appended at the given log position.
//
// The list might still hold a write from an earlier term at the same or a higher index. That write
// is no longer in this leader's log, but add must not reject it. Another replica that has the write
// could still become leader and commit it. The outcome is known only when this replica applies the
// entry at that index, or any entry of a later term (K3).
func (a *appendedWrites) add(mark base.LogMark, p *Proposal) {
	i := len(a.list)
	for i > 0 && a.list[i-1].mark.Index > mark.Index {
		i--
	}
	a.list = slices.Insert(a.list, i, appendedWrite{Proposal: p, mark: mark})
}

// upTo reports whether any waiting write has a log index of at most `index`.
func (a *appendedWrites) upTo(index uint64) bool {
	return len(a.list) > 0 && a.list[0].mark.Index <= index
}

// take removes and returns the proposal that was appended at the given log position, or nil if
// there is none. It also rejects all proposals that precede that position in the list. They can no
// longer commit, because other entries have replaced them in the log.
func (a *appendedWrites) take(mark base.LogMark, cause func() *fault.Error) *Proposal {
	for a.upTo(mark.Index) {
		w := a.list[0]
		a.list[0] = appendedWrite{}
		a.list = a.list[1:]
		if w.mark == mark {
			return w.Proposal
		}
		w.Reject(cause())
	}
	return nil
}

// rejectOlderTerms rejects all waiting writes that were appended before the given term. Call it
// only after an entry of that term has committed. Every future leader has that entry, and no entry
// of an earlier term can follow it. The older writes therefore can never commit.
//
// Without this function, each such write would wait until another entry commits at its log index.
// On an idle range, that might never happen.
func (a *appendedWrites) rejectOlderTerms(term uint64, cause error) {
	a.list = slices.DeleteFunc(a.list, func(w appendedWrite) bool {
		old := w.mark.Term < term
		if old {
			w.Reject(cause)
		}
		return old
	})
}

// failAmbiguous fails the writes at or below the given log index, reporting that their outcome is
// unknown.
func (a *appendedWrites) failAmbiguous(index uint64, r base.RangeID) {
	for a.upTo(index) {
		w := a.list[0]
		a.list = a.list[1:]
		w.Reject(unknownOutcome(r))
	}
}

// expire fails the writes whose deadline has passed, reporting that their outcome is unknown.
func (a *appendedWrites) expire(now clock.Mono, r base.RangeID) {
	a.list = expire(a.list, now, func(appendedWrite) *fault.Error { return unknownOutcome(r) })
}

func unknownOutcome(r base.RangeID) *fault.Error {
	return fault.New(fault.UnknownOutcome,
		"range %d did not commit the write in time (is a majority of its replicas alive?); the write may or may not "+
			"take effect", r).
		OnRange(r).WithRemedy("check whether the write took effect before retrying")
}

// respond sends the result of an applied command to its proposer. If the command was rejected
// because of a lock or a stale timestamp, the leader can queue it for a retry instead.
func (r *Replica) respond(now clock.Mono, a response) {
	f, l := a.result.Rejection, r.leader
	switch {
	case l == nil:
	case f == nil:
		l.releaseReservation(now, a.p)
	case f.Kind == fault.Locked:
		if f = l.enqueueLockWaiter(now, a.p, f); f == nil {
			return
		}
		a.result.Rejection = f
	case f.Kind == fault.Restamp:
		// The rejected entry changed nothing except the applied index, so it is safe to retry the
		// write as a new entry (K3). Copy the encoded command before setting its new timestamp. The
		// rejected entry shares those bytes, and the leader might still send it to followers.
		a.p.Envelope = bytes.Clone(a.p.Envelope)
		l.retryTimestamp(a.p)
		return
	}
	a.p.Done(a.result, nil)
}
