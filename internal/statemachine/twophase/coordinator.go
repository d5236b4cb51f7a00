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
	//   - A *Prewrite or *Probe goes to the range that holds its anchor key. The anchor key is the
	//     key under which the transaction record is stored.
	//   - An *Outcome goes first to the range that holds the anchor key, and then to every other
	//     range that holds one of its spans. Only the first range receives Outcome.Anchor. Only the
	//     first range's response is passed to HandleResponse.
	//   - A *Check can be executed by any node.
	Body any
	// Decides is set if Body proposes an outcome (commit or abort) to the primary range, which
	// holds the transaction record. If that record already holds the opposite outcome, the sender
	// must not forward the proposal to other ranges.
	//
	// If Decides is not set, the outcome is final. After a split, the outcome's spans may lie in
	// several ranges. The sender must then forward the outcome to all of them, whatever the first
	// range responds. The first range's response proves nothing, because that range may have
	// already resolved the attempt and deleted its record.
	Decides bool
	// Lazy is set if the client already has its result, so the message may be delayed for batching.
	Lazy bool
	part int
	step step
}

// step is the current phase of a Coordinator or a Recovery. Each phase waits for a different kind
// of response.
type step uint8

const (
	preparing step = iota // a Coordinator awaits the prewrites; a Recovery awaits the primary's record
	checking              // a Coordinator validates the reads; a Recovery awaits the other ranges' records
	deciding              // waiting for the primary to record the outcome
	resolving             // waiting for all participating ranges to apply the outcome
	ended
)

// Verdict is the result of one commit attempt, in a form that is safe to report to the client.
type Verdict struct {
	Committed base.Timestamp // the commit timestamp; 0 if the attempt failed or its outcome is unknown
	Cause     error          // the error, if Committed is 0
	Final     bool           // no other attempt of the request can commit either
	Ambiguous bool           // the attempt may have committed, or may still commit
	// Outcomes holds the known outcomes of a committed transaction's publishes, by Item.Index.
	Outcomes map[uint32]timeline.PublishOutcome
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
	// mayCommit is set if the attempt could commit without this coordinator noticing. That can
	// happen through a recovery by another node, or through a duplicated message. The primary range
	// may then delete the transaction record, and a missing record looks like an abort. If
	// mayCommit is set, the coordinator therefore reports an apparent failure as ambiguous.
	mayCommit  bool
	abortCause error // why the coordinator aborts the attempt
	verdict    *Verdict
	outcomes   map[uint32]timeline.PublishOutcome // see Verdict.Outcomes
}

// NewCoordinator returns the coordinator of one commit attempt. It takes these arguments:
//   - `reads` holds the spans that the client read at the snapshot timestamp.
//   - `writes` holds one list of key writes per range. The caller must sort them by key.
//   - `items` holds one list of event operations per range. The caller must sort them by partition.
func NewCoordinator(
	id base.Attempt, snapshot base.Timestamp, reads []base.Span, writes [][]mvcc.Write, items [][]timeline.Item,
) *Coordinator {
	c := &Coordinator{check: Check{Snapshot: snapshot}, missing: len(writes) + len(items)}
	c.id = id
	for _, list := range writes {
		c.prewrites = append(c.prewrites, Prewrite{Attempt: id, Snapshot: snapshot, Writes: list})
	}
	for _, list := range items { // append events last to keep key order, because partition keys sort after user keys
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

// divideRead decides which messages validate a span that the client has read. A key that the
// transaction also writes is validated by the Prewrite that locks it. The rest of the span is
// validated by the Check message.
func (c *Coordinator) divideRead(span base.Span) {
	for i := range c.prewrites {
		p := &c.prewrites[i]
		from, _ := slices.BinarySearchFunc(p.Writes, span.Start, func(w mvcc.Write, key []byte) int {
			if bytes.Compare(w.End, key) > 0 {
				return 1 // the deleted span contains the key or follows it
			}
			return bytes.Compare(w.Key, key)
		})
		for _, w := range p.Writes[from:] {
			own := w.Span().Intersect(span)
			if bytes.Compare(own.Start, own.End) >= 0 {
				break
			}
			p.Reads = append(p.Reads, own)
			c.addToCheck(base.Span{Start: span.Start, End: own.Start})
			span.Start = own.End
		}
	}
	c.addToCheck(span)
}

// addToCheck adds a span to c.check, which lists the reads to validate at the commit timestamp. It
// ignores an empty span.
func (c *Coordinator) addToCheck(span base.Span) {
	if len(span.End) == 0 || bytes.Compare(span.Start, span.End) < 0 {
		c.check.Reads = append(c.check.Reads, span)
	}
}

// ReportOutcomes requests Verdict.Outcomes. Call it before Begin.
func (c *Coordinator) ReportOutcomes() {
	for i := range c.prewrites {
		p := &c.prewrites[i]
		p.ReportOutcomes = slices.ContainsFunc(p.Items, func(it timeline.Item) bool {
			return it.Publish != nil && it.Publish.MessageID != "" // any other event is always published
		})
	}
}

// noteOutcomes records the outcomes in the response to a prewrite.
func (c *Coordinator) noteOutcomes(part int, a *Response) {
	if a.Done {
		c.outcomes = nil // an earlier attempt has committed, unless this is the only part
	}
	if items := c.prewrites[part].Items; len(a.Outcomes) > 0 && len(a.Outcomes) == len(items) {
		if c.outcomes == nil {
			c.outcomes = make(map[uint32]timeline.PublishOutcome, len(items))
		}
		for i, o := range a.Outcomes {
			c.outcomes[items[i].Index] = o
		}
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
		c.mayCommit = true // from now on, a duplicate of the commit message could commit the attempt unnoticed
		return c.decide(c.at)
	case deciding:
		return c.decided(a, err)
	case resolving:
		return c.reportIfEnded(c.handleResolved(err))
	}
	return nil
}

// reportIfEnded sets the verdict of a failed attempt, but only once the coordinator has ended. By
// then, each range has released the attempt's locks or has failed to respond. An earlier retry
// would run into those locks. reportIfEnded returns its argument unchanged.
func (c *Coordinator) reportIfEnded(send []Message) []Message {
	if c.step == ended {
		c.setVerdict(Verdict{Cause: c.abortCause, Ambiguous: c.mayCommit})
	}
	return send
}

func (c *Coordinator) prepared(part int, a Response, err error) []Message {
	c.noteOutcomes(part, &a)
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
	case a.State == Committed: // another node has already recovered and committed this attempt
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
		// in a parallel commit, the attempt is committed once all prewrites succeed
		c.setVerdict(Verdict{Committed: c.at})
		return c.decide(c.at)
	}
	c.step = checking
	return []Message{{Body: &c.check, step: checking}}
}

// handleRejection aborts an attempt after a range has definitely rejected its prewrite. That
// prewrite can never succeed, so a recovery by another node cannot commit the attempt either. The
// coordinator can therefore abort without consulting the primary range. The rejecting range has
// nothing to undo.
func (c *Coordinator) handleRejection(part int, cause error) []Message {
	c.abortCause, c.mayCommit = cause, false
	if Final(cause) {
		c.setVerdict(Verdict{Cause: cause, Final: true})
	}
	return c.reportIfEnded(c.conclude(0, part))
}

// abort asks the primary range to abort the attempt. The request has no effect if another node has
// already recovered and committed the attempt.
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
	case implicit: // another node has recovered this parallel commit and deleted the transaction record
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
		v.Outcomes, c.verdict = c.outcomes, &v
	}
}

// Final reports whether a rejection is final, so that no attempt of the request can commit. Before
// a range returns a final error, it checks that no earlier attempt took effect.
//
// A NotFound error is final only if it carries a range ID, because that shows that an existing
// range made this check. Without an ID, the error means that the range has been deleted, and no
// check was made.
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

// decidedAs is called once the primary range has recorded the transaction's outcome. It sends that
// outcome to the participating ranges.
//
// If the primary range accepted the proposed outcome, its own keys are already resolved, so
// decidedAs skips them.
//
// If the primary range recorded the opposite outcome, decidedAs includes its keys. A split may have
// moved some of those keys to other ranges. Those ranges know no outcome yet, because a rejected
// proposal is not forwarded.
func (o *outcome) decidedAs(at base.Timestamp) []Message {
	if (at != 0) != (o.at != 0) {
		return o.conclude(at, noPart)
	}
	return o.conclude(at, primary)
}

// These are values for the argument `except` of outcome.conclude. That argument is the index of the
// transaction part to skip.
const (
	noPart  = -1
	primary = 0
)

// conclude sends the final outcome to each range that takes part in the transaction. It skips
// o.parts[except].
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
