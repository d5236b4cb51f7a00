package twophase

import "github.com/almanacdb/almanac/internal/core/base"

// Recovery ends an attempt whose coordinator is silent. Any number of nodes may do so at the same
// time, and the coordinator may still be alive: the primary's record changes once, and all go by
// it.
type Recovery struct {
	outcome
	from         Part // that has the lock which led here
	primary      []byte
	missing      int // answers to Probes
	unresponsive bool
}

// NewRecovery returns the recovery of an attempt that holds a lock.
func NewRecovery(h *base.Holder) *Recovery {
	r := &Recovery{from: Part{First: h.First, Last: h.Last}, primary: h.Primary}
	r.id = h.Attempt
	return r
}

// Begin returns the first message.
func (r *Recovery) Begin() []Message {
	return []Message{{Body: &Probe{Attempt: r.id, Anchor: r.primary}}}
}

// Ended says whether there is nothing more to wait for, and at which timestamp the attempt is
// committed; 0: it is aborted, or nobody knows yet.
func (r *Recovery) Ended() (at base.Timestamp, over bool) { return r.at, r.step == ended }

// Unresponsive says that the recovery has ended without an outcome, because a range did not answer.
func (r *Recovery) Unresponsive() bool { return r.unresponsive }

// HandleResponse takes the answer to a message and returns the next ones. An error says that there
// is none: then the recovery ends, and another one has to follow.
func (r *Recovery) HandleResponse(m Message, a Response, err error) []Message {
	switch {
	case m.step != r.step:
		return nil // it comes too late to matter
	case r.step == resolving:
		return r.handleResolved(err)
	case err != nil:
		r.step, r.at, r.unresponsive = ended, 0, true
		return nil
	case r.step == preparing:
		return r.handlePrimary(a)
	case r.step == checking:
		return r.handleSecondary(a)
	case r.step == deciding && a.State == Committed:
		return r.decidedAs(a.At)
	case r.step == deciding:
		return r.decidedAs(0)
	}
	return nil
}

// handlePrimary goes on from the primary's record. If that is committed or aborted, the ranges that have
// the primary's keys since a split may not have heard of it.
func (r *Recovery) handlePrimary(a Response) []Message {
	if r.parts = a.Parts; len(r.parts) == 0 { // the primary was never prepared
		r.parts = []Part{r.from}
	}
	switch {
	case a.State == Committed:
		return r.conclude(a.At, noPart)
	case a.State != Prepared:
		return r.conclude(0, noPart)
	case !a.Implicit: // only its coordinator knows whether what it read has changed
		return r.decide(0)
	case len(r.parts) == 1:
		return r.decide(a.At)
	}
	r.step, r.at, r.missing = checking, a.At, len(r.parts)-1
	var send []Message
	for i, p := range r.parts[1:] {
		send = append(send, Message{Body: &Probe{Attempt: r.id, Anchor: p.First}, part: i + 1, step: checking})
	}
	return send
}

// handleSecondary takes the record of another part. An attempt is committed if all its parts are prepared.
func (r *Recovery) handleSecondary(a Response) []Message {
	switch a.State {
	case Prepared:
		r.at = max(r.at, a.At)
	case Committed:
		return r.decide(a.At)
	default:
		return r.decide(0)
	}
	if r.missing--; r.missing > 0 {
		return nil
	}
	return r.decide(r.at)
}
