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

	stamped    bool
	timed      bool // it needs a time of the oracle, but no stamp
	splits     bool // the range
	prepares   bool // a transaction over several ranges
	restamped  bool
	savesBegun uint64 // the replica's when it came
}

// Reject implements Item.
func (p *Proposal) Reject(why error) { p.Done(command.Result{}, why) }

// Deadline implements Item.
func (p *Proposal) Deadline() clock.Mono { return p.Until }

func (p *Proposal) deliver(r *Replica, now clock.Mono) {
	h, err := command.DecodeHeader(p.Envelope)
	if err != nil {
		p.Reject(err)
		return
	}
	p.stamped, p.timed, p.splits, p.savesBegun = h.Kind.NeedsTimestamp(), h.Timed, h.Kind == command.KindSplit,
		r.savesBegun
	p.prepares = h.Kind == command.KindPrewrite
	o := r.ordering(p)
	switch {
	case o == nil:
	case r.state.Restoring() && !h.Kind.Loads():
		// A restore can outlast any deadline, and a write that timed out here would have an unknown
		// outcome.
		p.Reject(command.RestoringError(r.id))
	case r.holds() && !r.passes(h.Kind):
		if !o.refusesPart(p) {
			r.hold(p)
		}
	case len(o.unstamped) >= r.opts.MaxQueued:
		p.Reject(r.busy())
	case h.Kind.Level(r.opts.Features.Level()) > r.state.FeatureLevel:
		o.raise(now, h.Kind.Level(r.opts.Features.Level()), p)
	case h.Kind == command.KindPublish || p.prepares:
		limit := o.limit
		if p.prepares {
			limit = o.limitPart
		}
		if err := limit(now, p); err != nil {
			p.Reject(err)
			return
		}
		o.unstamped = append(o.unstamped, p)
	case p.stamped || p.timed:
		o.unstamped = append(o.unstamped, p)
	case h.Lazy && o.mayWait():
		o.lazy.add(now, p)
	default:
		o.appendLazy()
		o.appendUnstamped(p)
	}
}

// raise raises the range's feature level for a command that needs it (K10), and then delivers that.
func (o *orderer) raise(now clock.Mono, level uint32, p *Proposal) {
	r := o.r
	if all := r.opts.Features.Level(); all < level {
		p.Reject(fault.New(fault.Unavailable,
			"not every node of the cluster is known to support this: it needs feature level %d, and they have %d",
			level, all).
			OnRange(r.id).WithRemedy("try again in a moment; if it stays so, run this version on all nodes"))
		return
	}
	o.order(command.Header{Kind: command.KindRaiseFeature}, &command.RaiseFeature{Level: level}, p.Until,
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
func (o *orderer) append(p *Proposal, stamp base.Timestamp) {
	o.forget(p)
	if p.stamped {
		command.SetTimestamp(p.Envelope, stamp)
	}
	if p.timed && !plant.On(plant.ClockStands) {
		command.SetTime(p.Envelope, stamp)
		o.lastTime = stamp
	}
	if !o.r.unsaved.take(len(p.Envelope)) {
		p.Reject(fault.New(fault.Busy, "node %d has too much to save", o.r.opts.Node).OnRange(o.r.id).
			WithRemedy("back off and try again; if it lasts, the disk of that node is slow"))
		return
	}
	mark, err := o.r.machine.Propose(base.EntryCommand, p.Envelope)
	if err != nil {
		p.Reject(fault.As(err).OnRange(o.r.id))
		return
	}
	if p.stamped {
		o.lastStamp = stamp
	}
	if p.splits {
		o.beginSplit(mark)
	}
	o.origins.count(&o.r.state.Descriptor, p.From)
	o.underWay.add(mark.Index, p.Envelope)
	o.r.appended.add(mark, p)
}

// order appends a command of the orderer's own, which carries no stamp. If until is not 0, done
// hears by then that the outcome is unknown.
func (o *orderer) order(h command.Header, body any, until clock.Mono, done func(command.Result, error)) {
	env, err := command.Encode(h, body)
	if err != nil {
		panic(fmt.Sprintf("invariant violated: a command of the orderer's own does not encode: %v", err))
	}
	p := &Proposal{Envelope: env, Until: until, Done: done, timed: h.Timed, savesBegun: o.r.savesBegun}
	if h.Timed {
		o.unstamped = append(o.unstamped, p)
		return
	}
	o.append(p, 0)
}

// stampable says whether a write may carry the stamp (K4). One far below the range's clock won't
// do: the write may be a later try, and the versions by which it would find the first may have been
// collected (K8).
func (o *orderer) stampable(stamp base.Timestamp) bool {
	late := max(o.lastTime, o.r.state.Clock).Millis() - stamp.Millis()
	return late <= (command.HistoryKept-command.RequestWindow).Milliseconds() &&
		(stamp > o.promised || plant.On(plant.PromisedIgnored)) &&
		(stamp > o.lastStamp || plant.On(plant.StampUnchecked))
}

// restamp queues a write for another timestamp. Later promises wait until it is appended, so
// that reads can't overtake it for ever.
func (o *orderer) restamp(p *Proposal) {
	if !p.restamped {
		p.restamped = true
		o.restamped++
	}
	o.unstamped = append(o.unstamped, p)
}

// forget ends the wait of promises for a write that was restamped.
func (o *orderer) forget(p *Proposal) {
	if p.restamped {
		p.restamped = false
		o.restamped--
	}
}

// giveUp forgets a write whose caller stopped waiting before it was appended, and says why it
// was not.
func (o *orderer) giveUp(p *Proposal) *fault.Error {
	o.forget(p)
	if !o.waitsForSave(p) {
		return o.noStamp()
	}
	return fault.New(fault.Deadline, "the disk of node %d did not save in time what range %d appended before",
		o.r.opts.Node, o.r.id).
		OnRange(o.r.id).WithRemedy("look at the disk of that node: it is slow or overloaded")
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

// upTo says whether a write waits for the entry at index or for one before it.
func (a *appendedWrites) upTo(index uint64) bool {
	return len(a.list) > 0 && a.list[0].mark.Index <= index
}

// take removes and returns the proposal that became the entry at mark; nil if there is none.
// Proposals that stood at its index in another term, or below, are refused: another entry
// took their place.
func (a *appendedWrites) take(mark base.LogMark, why func() *fault.Error) *Proposal {
	for a.upTo(mark.Index) {
		w := a.list[0]
		a.list[0] = appendedWrite{}
		a.list = a.list[1:]
		if w.mark == mark {
			return w.Proposal
		}
		w.Reject(why())
	}
	return nil
}

// outdate refuses the writes of earlier terms than term, of which an entry was committed: who
// orders from now on has that entry, and behind it none of theirs. Nobody might ever write at their
// index.
func (a *appendedWrites) outdate(term uint64, why error) {
	a.list = slices.DeleteFunc(a.list, func(w appendedWrite) bool {
		old := w.mark.Term < term
		if old {
			w.Reject(why)
		}
		return old
	})
}

// doubt answers the writes up to index that their outcome is unknown.
func (a *appendedWrites) doubt(index uint64, r base.RangeID) {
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

// answer gives the proposer the result of its command.
func (r *Replica) answer(now clock.Mono, a answer) {
	f, o := a.result.Rejection, r.orderer
	switch {
	case o == nil:
	case f == nil:
		o.endTurn(now, a.p)
	case f.Kind == fault.Locked:
		if f = o.park(now, a.p, f); f == nil {
			return
		}
		a.result.Rejection = f
	case f.Kind == fault.Restamp:
		// Nothing but the applied index changed, so the write may be tried again (K3), as
		// another entry: followers may still be sent the one that was refused.
		a.p.Envelope = bytes.Clone(a.p.Envelope)
		o.restamp(a.p)
		return
	}
	a.p.Done(a.result, nil)
}
