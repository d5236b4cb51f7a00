package replica

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Proposal asks a range to order a command.
type Proposal struct {
	// Envelope is the encoded command, unstamped; the replica owns it from then on.
	Envelope []byte
	// From is the node through which a client sent the command; 0 if no client did.
	From base.NodeID
	// Until ends the wait; 0 means never. If the command was not appended by then, the
	// answer is that nothing was done; else that its outcome is unknown.
	Until clock.Mono
	// Done is called once, on the worker; it must not block. A Result with a Refusal
	// had no effect.
	Done func(command.Result, error)

	needsTimestamp    bool
	needsTime         bool // it needs a time of the oracle, but no stamp
	isSplit           bool // the range
	isPrewrite        bool // a transaction over several ranges
	retryingTimestamp bool
	savesBegun        uint64 // the replica's when it came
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
	p.needsTimestamp, p.needsTime, p.isSplit, p.savesBegun = h.Kind.NeedsTimestamp(), h.Timed, h.Kind == command.KindSplit,
		r.savesBegun
	p.isPrewrite = h.Kind == command.KindPrewrite
	l := r.leaderFor(p)
	switch {
	case l == nil:
	case r.state.Restoring() && !h.Kind.Loads():
		// A restore can outlast any deadline, and a write that timed out here would have an unknown
		// outcome.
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
	case p.needsTimestamp || p.needsTime:
		l.awaitingTimestamp = append(l.awaitingTimestamp, p)
	case h.Lazy && l.mayDeferLazy():
		l.lazy.add(now, p)
	default:
		l.appendLazy()
		l.appendWithoutTimestamp(p)
	}
}

// raiseFeatureLevel raises the range's feature level for a command that needs it (K10), and then delivers that.
func (l *leaderState) raiseFeatureLevel(now clock.Mono, level uint32, p *Proposal) {
	r := l.r
	if all := r.opts.Features.Level(); all < level {
		p.Reject(fault.New(fault.Unavailable,
			"not every node of the cluster is known to support this: it needs feature level %d, and they have %d",
			level, all).
			OnRange(r.id).WithRemedy("try again in a moment; if it stays so, run this version on all nodes"))
		return
	}
	l.proposeInternal(command.Header{Kind: command.KindRaiseFeature}, &command.RaiseFeature{Level: level}, p.Until,
		func(res command.Result, err error) {
			if res.Outcome(err) != nil {
				p.Reject(fault.New(fault.Unavailable, "range %d could not raise its feature level to %d",
					r.id, level).OnRange(r.id).WithRemedy("try again"))
				return
			}
			p.deliver(r, now)
		})
}

func (r *Replica) busy() *fault.Error {
	return fault.New(fault.Busy, "range %d has too many requests waiting", r.id).
		OnRange(r.id).WithRemedy("slow down and try again")
}

// append puts a proposal into the log. The caller has checked in this turn that the stamp is above
// promised and above every stamp appended before (K4). A command that needs only a time gets the
// stamp as that.
func (l *leaderState) append(p *Proposal, ts base.Timestamp) {
	l.endTimestampRetry(p)
	if p.needsTimestamp {
		command.SetTimestamp(p.Envelope, ts)
	}
	if p.needsTime && !plant.On(plant.ClockStands) {
		command.SetTime(p.Envelope, ts)
		l.lastTime = ts
	}
	if !l.r.unsaved.take(len(p.Envelope)) {
		p.Reject(fault.New(fault.Busy, "node %d has too much to save", l.r.opts.Node).OnRange(l.r.id).
			WithRemedy("back off and try again; if it lasts, the disk of that node is slow"))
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
	l.inFlight.add(mark.Index, p.Envelope)
	l.r.appended.add(mark, p)
}

// proposeInternal appends a command of the orderer's own, which carries no stamp. If until is not 0, done
// hears by then that the outcome is unknown.
func (l *leaderState) proposeInternal(h command.Header, body any, until clock.Mono, done func(command.Result, error)) {
	env, err := command.Encode(h, body)
	if err != nil {
		panic(fmt.Sprintf("invariant violated: a command of the orderer's own does not encode: %v", err))
	}
	p := &Proposal{Envelope: env, Until: until, Done: done, needsTime: h.Timed, savesBegun: l.r.savesBegun}
	if h.Timed {
		l.awaitingTimestamp = append(l.awaitingTimestamp, p)
		return
	}
	l.append(p, 0)
}

// timestampUsable says whether a write may carry the stamp (K4). One far below the range's clock won't
// do: the write may be a later try, and the versions by which it would find the first may have been
// collected (K8).
func (l *leaderState) timestampUsable(ts base.Timestamp) bool {
	late := max(l.lastTime, l.r.state.Clock).Millis() - ts.Millis()
	return late <= (command.HistoryKept-command.RequestWindow).Milliseconds() &&
		(ts > l.readWatermark || plant.On(plant.PromisedIgnored)) &&
		(ts > l.lastTimestamp || plant.On(plant.StampUnchecked))
}

// retryTimestamp queues a write for another timestamp. Later promises wait until it is appended, so
// that reads can't overtake it for ever.
func (l *leaderState) retryTimestamp(p *Proposal) {
	if !p.retryingTimestamp {
		p.retryingTimestamp = true
		l.timestampRetries++
	}
	l.awaitingTimestamp = append(l.awaitingTimestamp, p)
}

// endTimestampRetry ends the wait of promises for a write that was restamped.
func (l *leaderState) endTimestampRetry(p *Proposal) {
	if p.retryingTimestamp {
		p.retryingTimestamp = false
		l.timestampRetries--
	}
}

// expireWrite forgets a write whose caller stopped waiting before it was appended, and says why it
// was not.
func (l *leaderState) expireWrite(p *Proposal) *fault.Error {
	l.endTimestampRetry(p)
	if !l.waitsForSave(p) {
		return l.noTimestamp()
	}
	return fault.New(fault.Deadline, "the disk of node %d did not save in time what range %d appended before",
		l.r.opts.Node, l.r.id).
		OnRange(l.r.id).WithRemedy("look at the disk of that node: it is slow or overloaded")
}

// appendedWrite is a proposal that stands in the log at mark.
type appendedWrite struct {
	*Proposal
	mark base.LogMark
}

// appendedWrites are the writes whose fate is not known yet, by index. They outlive the term
// in which they were appended.
type appendedWrites struct{ list []appendedWrite }

// add notes a write that was appended at mark. One of an earlier term may stand at the same
// index or above: this orderer's log does not hold it, but until an entry is committed there,
// a replica that holds it may still come to order. So it is answered only when the entry at
// its index is applied, or one of a later term (K3).
func (a *appendedWrites) add(mark base.LogMark, p *Proposal) {
	i := len(a.list)
	for i > 0 && a.list[i-1].mark.Index > mark.Index {
		i--
	}
	a.list = slices.Insert(a.list, i, appendedWrite{p, mark})
}

// readIndex says whether a write waits for the entry at index or for one before it.
func (a *appendedWrites) upTo(index uint64) bool {
	return len(a.list) > 0 && a.list[0].mark.Index <= index
}

// take removes and returns the proposal that became the entry at mark; nil if there is none.
// Proposals that stood at its index in another term, or below, are refused: another entry
// took their place.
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

// rejectOlderTerms refuses the writes of earlier terms than term, of which an entry was committed: who
// orders from now on has that entry, and behind it none of theirs. Nobody might ever write at their
// index.
func (a *appendedWrites) rejectOlderTerms(term uint64, cause error) {
	a.list = slices.DeleteFunc(a.list, func(w appendedWrite) bool {
		old := w.mark.Term < term
		if old {
			w.Reject(cause)
		}
		return old
	})
}

// failAmbiguous answers the writes up to index that their outcome is unknown.
func (a *appendedWrites) failAmbiguous(index uint64, r base.RangeID) {
	for a.upTo(index) {
		w := a.list[0]
		a.list = a.list[1:]
		w.Reject(unknownOutcome(r))
	}
}

// expire answers the writes whose callers stopped waiting.
func (a *appendedWrites) expire(now clock.Mono, r base.RangeID) {
	a.list = expire(a.list, now, func(appendedWrite) *fault.Error { return unknownOutcome(r) })
}

func unknownOutcome(r base.RangeID) *fault.Error {
	return fault.New(fault.UnknownOutcome,
		"range %d did not commit the write in time (is a majority of its replicas alive?); it may or may not "+
			"take effect", r).
		OnRange(r).WithRemedy("read the key back before trying again")
}

// respond gives the proposer the result of its command.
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
		// Nothing but the applied index changed, so the write may be tried again (K3), as
		// another entry: followers may still be sent the one that was refused.
		a.p.Envelope = bytes.Clone(a.p.Envelope)
		l.retryTimestamp(a.p)
		return
	}
	a.p.Done(a.result, nil)
}
