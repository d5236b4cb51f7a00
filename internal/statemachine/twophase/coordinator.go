package twophase

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Message is a request that a Coordinator or a Recovery asks its host (package txn) to send. The
// host retries it until it gets a response or times out, and then calls HandleResponse. Responses
// may arrive in any order, or not at all.
type Message struct {
	// Body is one of the following:
	//   - *Prewrite or *Probe. It is sent to the range that holds its anchor key, under which the
	//     transaction record is stored.
	//   - *Outcome. It is sent to every range that holds one of its spans, starting with the range
	//     that holds the anchor key. Only that first range receives Outcome.Anchor, and only its
	//     response is passed to HandleResponse.
	//   - *Check, which any node can execute.
	Body any
	// Decides is set if Body proposes an outcome (commit or abort) to the transaction record in the
	// primary range. If that record already holds the opposite outcome, the sender must not forward
	// the proposal to further ranges.
	//
	// If Decides is not set, the outcome is final. A split may have spread the outcome's spans over
	// several ranges. The sender must forward the outcome to all of them, whatever the first range
	// responds. That response is not conclusive, because the first range may have resolved the
	// attempt earlier and deleted its record.
	Decides bool
	// Lazy is set if the client already has its result, so the message may be delayed for batching.
	Lazy bool
	part int
	step step
}

// step is the current phase of a Coordinator or a Recovery. The phase determines which responses it
// waits for.
type step uint8

const (
	preparing step = iota // a Coordinator awaits the prewrites; a Recovery awaits the primary's record
	checking              // a Coordinator validates the reads; a Recovery awaits the other ranges' records
	deciding              // waiting for the primary to record the outcome
	resolving             // waiting for all participating ranges to apply the outcome
	ended
)

// Verdict is the result of one commit attempt, as it may be reported to the client.
type Verdict struct {
	Committed base.Timestamp // the commit timestamp; 0 if the attempt failed or its outcome is unknown
	Cause     error          // the error, if Committed is 0
	Final     bool           // no other attempt of the request can commit either
	Ambiguous bool           // the attempt may have committed, or may still commit
}

// Coordinator runs one attempt of a Percolator-style two-phase commit. It is used for a transaction
// that writes to several ranges, or that reads from a range to which it does not write.
//
// The coordinator sends a Prewrite to each range that the transaction writes. The commit timestamp
// is the highest timestamp among the responses. The attempt then commits in one of two ways:
//   - If the transaction writes every key that it read, the attempt is committed as soon as all
//     prewrites have succeeded. This is called a parallel commit. A Recovery that finds all the
//     prewrites also commits the attempt.
//   - Otherwise the coordinator validates the remaining reads at the commit timestamp. The
//     transaction record in the primary range then decides the outcome.
type Coordinator struct {
	outcome
	prewrites []Prewrite
	check     Check
	missing   int // prewrites that have not been acknowledged
	// mayCommit is set if a recovery or a duplicated message can commit the attempt without this
	// coordinator noticing. After such a commit, the primary range may delete the transaction
	// record. To the coordinator, a missing record looks like an abort. So if mayCommit is set and
	// the attempt appears to fail, the coordinator reports the outcome as ambiguous.
	mayCommit  bool
	abortCause error // why the coordinator aborts the attempt
	verdict    *Verdict
}

// NewCoordinator returns the coordinator of one commit attempt. writes holds one list of key writes
// per range, sorted by key. items holds one list of event operations per range, sorted by
// partition. reads holds the spans that the client read at the snapshot timestamp.
func NewCoordinator(
	id base.Attempt, snapshot base.Timestamp, reads []base.Span, writes [][]mvcc.Write, items [][]timeline.Item,
) *Coordinator {
	c := &Coordinator{check: Check{Snapshot: snapshot}, missing: len(writes) + len(items)}
	c.id = id
	for _, list := range writes {
		c.prewrites = append(c.prewrites, Prewrite{Attempt: id, Snapshot: snapshot, Writes: list})
	}
	for _, list := range items { // keeps key order: partitions sort after all user keys
		c.prewrites = append(c.prewrites, Prewrite{Attempt: id, Snapshot: snapshot, Items: list})
	}
	for i := range c.prewrites {
		c.parts = append(c.parts, c.prewrites[i].Part())
		c.prewrites[i].Primary = c.parts[0].First
	}
	for _, read := range reads {
		c.divideRead(read)
	}
	c.mayCommit = len(c.check.Reads) == 0
	c.prewrites[0].Implicit, c.prewrites[0].Parts = c.mayCommit, c.parts
	return c
}

// divideRead assigns the validation of a span that the client read. Each Prewrite validates the
// keys in the span that it locks. The Check message validates the rest of the span.
func (c *Coordinator) divideRead(span base.Span) {
	for i := range c.prewrites {
		p := &c.prewrites[i]
		from, _ := slices.BinarySearchFunc(p.Writes, span.Start, func(w mvcc.Write, key []byte) int {
			return bytes.Compare(w.Key, key)
		})
		for _, w := range p.Writes[from:] {
			if !span.ContainsKey(w.Key) {
				break
			}
			own := base.PointSpan(w.Key)
			p.Reads = append(p.Reads, own)
			c.addToCheck(base.Span{Start: span.Start, End: own.Start})
			span.Start = own.End
		}
	}
	c.addToCheck(span)
}

// addToCheck adds a span to c.check, the reads that are validated at the commit timestamp. It
// ignores an empty span.
func (c *Coordinator) addToCheck(span base.Span) {
	if len(span.End) == 0 || bytes.Compare(span.Start, span.End) < 0 {
		c.check.Reads = append(c.check.Reads, span)
	}
}

// Begin returns the first messages to send: one Prewrite for each range that the transaction
// writes.
func (c *Coordinator) Begin() (send []Message) {
	for i := range c.prewrites {
		send = append(send, Message{Body: &c.prewrites[i], part: i})
	}
	return send
}

// Verdict returns the result for the client, or nil if it is not known yet. Once set, the verdict
// never changes, but the coordinator may still have messages to send.
func (c *Coordinator) Verdict() *Verdict { return c.verdict }

// Ended reports whether the coordinator has finished. One cleanup message, which deletes the
// primary's transaction record, may still be outstanding.
func (c *Coordinator) Ended() bool { return c.step == ended }

// HandleResponse processes the response to a message and returns the messages to send next. err is
// set if no response arrived, or if a Prewrite or a Check was rejected.
func (c *Coordinator) HandleResponse(m Message, a Response, err error) []Message {
	send := c.advance(m, a, err)
	for i := range send {
		send[i].Lazy = c.verdict != nil && c.verdict.Committed != 0
	}
	return send
}

func (c *Coordinator) advance(m Message, a Response, err error) []Message {
	if m.step != c.step {
		return nil // a late response from an earlier phase
	}
	switch c.step {
	case preparing:
		return c.prepared(m.part, a, err)
	case checking:
		if err != nil {
			return c.abort(err)
		}
		c.mayCommit = true // a duplicated commit message could commit the attempt without a response arriving here
		return c.decide(c.at)
	case deciding:
		return c.decided(a, err)
	case resolving:
		return c.reportIfEnded(c.handleResolved(err))
	}
	return nil
}

// reportIfEnded sets the result that the client gets for a failed attempt. It does so only if the
// coordinator has finished releasing the attempt's locks, because the next attempt would otherwise
// run into those locks. It returns its argument unchanged.
func (c *Coordinator) reportIfEnded(send []Message) []Message {
	if c.step == ended {
		c.setVerdict(Verdict{Cause: c.abortCause, Ambiguous: c.mayCommit})
	}
	return send
}

func (c *Coordinator) prepared(part int, a Response, err error) []Message {
	switch {
	case err != nil && a.NeverPrepared:
		return c.handleRejection(part, err)
	case err != nil:
		return c.abort(err)
	case a.Done:
		if c.setVerdict(Verdict{Committed: a.At}); len(c.parts) == 1 {
			c.step = ended // no range holds locks of this attempt, so there is nothing to clean up
			return nil
		}
		return c.abort(nil)
	case a.State == Committed: // a recovery has already committed this attempt
		c.setVerdict(Verdict{Committed: a.At})
		return c.conclude(a.At, noPart)
	case a.State != Prepared:
		return c.abort(errAborted)
	}
	c.at = max(c.at, a.At)
	c.check.At = max(c.check.At, a.At)
	if c.missing--; c.missing > 0 {
		return nil
	}
	if c.prewrites[0].Implicit {
		c.setVerdict(Verdict{Committed: c.at}) // in a parallel commit, the successful prewrites commit the attempt
		return c.decide(c.at)
	}
	c.step = checking
	return []Message{{Body: &c.check, step: checking}}
}

// handleRejection aborts an attempt after a range has definitely rejected its prewrite. That
// prewrite will never succeed, so no recovery can commit the attempt. The coordinator can therefore
// abort without asking the primary range to decide. The range that rejected the prewrite has
// nothing to undo.
func (c *Coordinator) handleRejection(part int, cause error) []Message {
	c.abortCause, c.mayCommit = cause, false
	if Final(cause) {
		c.setVerdict(Verdict{Cause: cause, Final: true})
	}
	return c.reportIfEnded(c.conclude(0, part))
}

// abort asks the primary to abort the attempt. This has no effect if a recovery has already
// committed the attempt.
func (c *Coordinator) abort(cause error) []Message {
	c.abortCause = cause
	return c.decide(0)
}

func (c *Coordinator) decided(a Response, err error) []Message {
	implicit := c.at != 0 && c.prewrites[0].Implicit
	switch {
	case err != nil: // the primary did not respond; recovery will resolve the locks
		c.step = ended
		c.setVerdict(Verdict{
			Cause:     orElse(c.abortCause, err),
			Final:     Final(c.abortCause),
			Ambiguous: c.mayCommit && !Final(c.abortCause),
		})
		return nil
	case a.State == Committed:
		c.setVerdict(Verdict{Committed: a.At})
		return c.decidedAs(a.At)
	case implicit: // parallel commit: a recovery has committed it and deleted the record
		return c.conclude(c.at, primary)
	}
	if Final(c.abortCause) {
		c.setVerdict(Verdict{Cause: c.abortCause, Final: true})
	}
	c.abortCause = orElse(c.abortCause, errAborted)
	return c.reportIfEnded(c.decidedAs(0))
}

var errAborted = fault.New(fault.Unavailable, "another node has aborted the commit attempt")

func orElse(err, other error) error {
	if err == nil {
		return other
	}
	return err
}

// setVerdict sets the result for the client. Only the first call has an effect.
func (c *Coordinator) setVerdict(v Verdict) {
	if c.verdict == nil {
		c.verdict = &v
	}
}

// Final reports whether a rejection applies to every attempt of the request. A range returns such
// an error only after it has checked that no earlier attempt took effect.
//
// A NotFound error is final only if it carries a range ID, which shows that an existing range
// returned it. A NotFound error without an ID means that the range has been deleted, so no range
// has checked for earlier attempts.
func Final(cause error) bool {
	switch fault.KindOf(cause) {
	case fault.Conflict, fault.Compacted, fault.FutureRevision, fault.Invalid, fault.TooLarge, fault.ItemRefused:
		return true
	case fault.NotFound:
		return fault.As(cause).Range != 0
	}
	return false
}

// outcome runs the second phase of the commit, for both Coordinator and Recovery:
//  1. The primary range records the decision to commit or abort.
//  2. All other ranges resolve their locks.
//  3. If the attempt committed, the primary deletes its transaction record.
type outcome struct {
	id          base.Attempt
	parts       []Part
	at          base.Timestamp // the commit timestamp; 0 means abort
	step        step
	pending     int // number of participating ranges that have not acknowledged the outcome
	unconfirmed bool
}

// decide asks the primary range, which holds the transaction record, to record an outcome. The
// outcome is a commit at the given timestamp, or an abort if that timestamp is 0.
func (o *outcome) decide(at base.Timestamp) []Message {
	o.step, o.at = deciding, at
	return []Message{o.message(0)}
}

// message returns the message that instructs the range of o.parts[part] to commit or abort.
func (o *outcome) message(part int) Message {
	p := o.parts[part]
	hull := base.Span{Start: p.First, End: base.PointSpan(p.Last).End}
	return Message{
		Body:    &Outcome{Attempt: o.id, Anchor: p.First, Committed: o.at, Spans: []base.Span{hull}},
		part:    part,
		step:    o.step,
		Decides: o.step == deciding,
	}
}

// decidedAs sends the outcome that the primary range has recorded to the participating ranges.
//
// If the primary accepted the proposed outcome, the keys of the primary's part are already
// resolved, and decidedAs skips them. If the primary recorded the opposite outcome, decidedAs
// includes those keys. A split may have moved some of them to other ranges, and those ranges have
// received no outcome, because a rejected proposal is not forwarded.
func (o *outcome) decidedAs(at base.Timestamp) []Message {
	if (at != 0) != (o.at != 0) {
		return o.conclude(at, noPart)
	}
	return o.conclude(at, primary)
}

// Values for the except argument of conclude, which is the index of the part to skip.
const (
	noPart  = -1
	primary = 0
)

// conclude sends the decided outcome to the range of each part of the transaction. The argument
// `except` is the index of a part to skip.
func (o *outcome) conclude(at base.Timestamp, except int) (send []Message) {
	o.step, o.at = resolving, at
	for i := range o.parts {
		if i != except {
			send = append(send, o.message(i))
		}
	}
	if o.pending = len(send); o.pending == 0 {
		return o.releaseRecord()
	}
	return send
}

// handleResolved records that one participating range has applied the outcome, or has failed to
// respond.
func (o *outcome) handleResolved(err error) []Message {
	o.unconfirmed = o.unconfirmed || err != nil
	if o.pending--; o.pending > 0 {
		return nil
	}
	return o.releaseRecord()
}

// releaseRecord ends the attempt. If the attempt committed, releaseRecord returns a message that
// deletes the transaction record in the primary range. It keeps the record if some range has not
// acknowledged the commit, because a recovery will need the record to resolve that range's locks.
func (o *outcome) releaseRecord() []Message {
	o.step = ended
	if o.at == 0 || o.unconfirmed {
		return nil
	}
	return []Message{
		{Body: &Outcome{Attempt: o.id, Anchor: o.parts[0].First, Committed: o.at, Last: true}, step: ended},
	}
}
