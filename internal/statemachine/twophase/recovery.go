package twophase

import "github.com/almanacdb/almanac/internal/core/base"

// Recovery commits or aborts a transaction attempt whose coordinator is unresponsive. Any number of
// nodes may recover the same attempt concurrently, and the coordinator may still be alive. This is
// safe because the outcome is written only once, to the transaction record in the primary range,
// and every node follows that record.
type Recovery struct {
	outcome
	from         Part // the transaction's keys in the range where the lock that triggered the recovery was found
	primary      []byte
	missing      int // probes that have not returned yet
	unresponsive bool
}

// NewRecovery returns a Recovery for the transaction attempt h, which holds a lock.
func NewRecovery(h *base.Holder) *Recovery {
	r := &Recovery{from: Part{First: h.First, Last: h.Last}, primary: h.Primary}
	r.id = h.Attempt
	return r
}

// Begin returns the first message to send, which probes the primary record.
func (r *Recovery) Begin() []Message {
	return []Message{{Body: &Probe{Attempt: r.id, Anchor: r.primary}}}
}

// Ended returns the transaction's commit timestamp and reports whether the recovery is over. The
// timestamp is 0 if the commit attempt was aborted or if its outcome is still unknown.
func (r *Recovery) Ended() (at base.Timestamp, over bool) { return r.at, r.step == ended }

// Unresponsive reports whether the recovery ended without an outcome because a range did not
// respond.
func (r *Recovery) Unresponsive() bool { return r.unresponsive }

// HandleResponse processes the response to a message and returns the messages to send next. err is
// set if no response arrived. The recovery then ends, and a later recovery has to finish the work.
func (r *Recovery) HandleResponse(m Message, a Response, err error) []Message {
	switch {
	case m.step != r.step:
		return nil // a late response from an earlier phase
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

// handlePrimary chooses the next step of the recovery, based on the transaction record in the
// primary range. If the record already holds an outcome, handlePrimary sends the outcome to all
// participants. It sends the outcome to the primary too: the primary's range may have been split,
// and the new range may not know the outcome.
func (r *Recovery) handlePrimary(a Response) []Message {
	// the primary's prewrite never succeeded, so there is no list of participants
	if r.parts = a.Parts; len(r.parts) == 0 {
		r.parts = []Part{r.from}
	}
	switch {
	case a.State == Committed:
		return r.conclude(a.At, noPart)
	case a.State != Prepared:
		return r.conclude(0, noPart)
	case !a.Implicit: // not a parallel commit: only the coordinator can validate the reads, so abort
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

// handleSecondary processes the transaction record from a participant other than the primary.
// Recovery reads these records only for a parallel commit, which counts as committed if its
// prewrites succeeded in all ranges.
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
