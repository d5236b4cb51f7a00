package twophase

import "github.com/almanacdb/almanac/internal/core/base"

// Recovery commits or aborts a transaction attempt whose coordinator is unresponsive. Any number of
// nodes may recover the same attempt concurrently, and the coordinator may still be alive. This is
// safe because the outcome is written only once, to the transaction record in the primary range,
// and every node follows that record.
type Recovery struct {
	outcome
	from         Part // the transaction's keys in the range where its lock was found
	primary      []byte
	missing      int // number of ranges that have not yet returned their transaction record
	unresponsive bool
}

// NewRecovery returns a Recovery for the transaction attempt that holds a lock. The argument h
// identifies that attempt.
func NewRecovery(h *base.Holder) *Recovery {
	r := &Recovery{from: Part{First: h.First, Last: h.Last}, primary: h.Primary}
	r.id = h.Attempt
	return r
}

// Begin returns the recovery's first message. That message asks the primary range for the
// transaction record.
func (r *Recovery) Begin() []Message {
	return []Message{{Body: &Probe{Attempt: r.id, Anchor: r.primary}}}
}

// Ended returns the transaction's commit timestamp, and whether the recovery has finished. The
// timestamp is 0 if the transaction attempt was aborted, or if its outcome is still unknown.
func (r *Recovery) Ended() (at base.Timestamp, over bool) { return r.at, r.step == ended }

// Unresponsive reports whether the recovery ended without an outcome because a range did not
// respond.
func (r *Recovery) Unresponsive() bool { return r.unresponsive }

// HandleResponse processes the response to message m, and returns the messages to send next. The
// caller passes an error if no response arrived. This recovery then ends, and a later one has to
// finish the work.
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
// primary range. If the record already holds an outcome, handlePrimary sends that outcome to all
// participants, including the primary. The primary needs it because its range may have been split,
// and the new range may not know the outcome.
func (r *Recovery) handlePrimary(a Response) []Message {
	// The list of participants is empty if the primary's prewrite never succeeded. The only known
	// participant is then the range where the lock was found.
	if r.parts = a.Parts; len(r.parts) == 0 {
		r.parts = []Part{r.from}
	}
	switch {
	case a.State == Committed:
		return r.conclude(a.At, noPart)
	case a.State != Prepared:
		return r.conclude(0, noPart)
	case !a.Implicit: // abort: without a parallel commit, only the coordinator can validate the reads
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

// handleSecondary processes the transaction record that a non-primary range has returned. Recovery
// needs these records only if the transaction used a parallel commit. Such a transaction is
// committed if and only if its prewrites succeeded in all ranges.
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
