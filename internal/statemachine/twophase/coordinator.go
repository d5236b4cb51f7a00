package twophase

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Message is a step that a Coordinator or a Recovery wants done. Its host has it done until there
// is an answer, or until no time is left, and calls Answer with that. The order of answers does not
// matter, and an answer may be missing.
type Message struct {
	// Body is one of these:
	//   - *Prewrite and *Probe, for the range that holds the anchor;
	//   - *Outcome, for all ranges that hold its spans, the one with the anchor first. Only that
	//     one gets the anchor, and its answer is the message's;
	//   - *Check, which any node can do.
	Body any
	// Decides says that the outcome holds only if the primary's record agrees. If it does not, the
	// ranges behind the first one hear nothing. All other outcomes are facts, and a part that was
	// split must hear of them everywhere: the range with its anchor may have forgotten the attempt,
	// because it has heard already.
	Decides bool
	// Lazy says that nobody waits for the answer: the client has its own.
	Lazy bool
	part int
	step step
}

// step is what a machine waits for.
type step uint8

const (
	preparing step = iota // answers of all parts
	checking              // that what was read has not changed
	deciding              // the primary's record
	resolving             // that all parts know the outcome
	ended
)

// Verdict is what a client may be told after an attempt.
type Verdict struct {
	Committed base.Timestamp // 0: it has not, or nobody knows
	Cause     error          // if it has not committed
	Final     bool           // no other attempt of the request can commit either
	Ambiguous bool           // the attempt may have committed, or still do so
}

// Coordinator tries once to commit a transaction that writes several ranges, or reads elsewhere
// than it writes.
//
// Each part gets a Prewrite, and the highest of their stamps is the commit timestamp. If all that
// was read is also written, the attempt is committed once all parts are prepared: whoever finds
// them so commits it too. Otherwise the primary's record decides, after the other reads were
// repeated at the commit timestamp.
type Coordinator struct {
	outcome
	prewrites  []Prewrite
	check      Check
	missing    int   // answers to Prewrites
	mayCommit  bool  // others can commit the attempt. Once they have, its record may be gone, as if it had been aborted
	abortCause error // the attempt is given up
	verdict    *Verdict
}

// NewCoordinator returns a coordinator for writes in the order of their keys, and items by
// partition, one list for each range, and the spans that the client read at a snapshot.
func NewCoordinator(
	id base.Attempt, snapshot base.Timestamp, reads []base.Span, writes [][]mvcc.Write, items [][]timeline.Item,
) *Coordinator {
	c := &Coordinator{check: Check{Snapshot: snapshot}, missing: len(writes) + len(items)}
	c.id = id
	for _, list := range writes {
		c.prewrites = append(c.prewrites, Prewrite{Attempt: id, Snapshot: snapshot, Writes: list})
	}
	for _, list := range items { // all partitions stand behind all keys
		c.prewrites = append(c.prewrites, Prewrite{Attempt: id, Snapshot: snapshot, Items: list})
	}
	for i := range c.prewrites {
		c.parts = append(c.parts, c.prewrites[i].Part())
		c.prewrites[i].Primary = c.parts[0].First
	}
	for _, read := range reads {
		c.divideRead(read)
	}
	c.mayCommit = len(c.check.Reads) == 0 || plant.On(plant.ImplicitWithReads)
	c.prewrites[0].Implicit, c.prewrites[0].Parts = c.mayCommit, c.parts
	return c
}

// divideRead divides what the client read: the Prewrites check the keys that they lock, and everything
// between these is read again.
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

// addToCheck notes a span to be read again, unless it is empty.
func (c *Coordinator) addToCheck(span base.Span) {
	if len(span.End) == 0 || bytes.Compare(span.Start, span.End) < 0 {
		c.check.Reads = append(c.check.Reads, span)
	}
}

// Begin returns the first messages.
func (c *Coordinator) Begin() (send []Message) {
	for i := range c.prewrites {
		send = append(send, Message{Body: &c.prewrites[i], part: i})
	}
	return send
}

// Verdict returns what the client may be told; nil if that is not known yet. It does not change any
// more, but there may be more to send.
func (c *Coordinator) Verdict() *Verdict { return c.verdict }

// Ended says whether the coordinator has nothing more to do than to let the primary forget the
// attempt.
func (c *Coordinator) Ended() bool { return c.step == ended }

// HandleResponse takes the answer to a message and returns the next ones. An error says that there
// is none, or why a Prewrite was refused.
func (c *Coordinator) HandleResponse(m Message, a Response, err error) []Message {
	send := c.advance(m, a, err)
	for i := range send {
		send[i].Lazy = c.verdict != nil && c.verdict.Committed != 0
	}
	return send
}

func (c *Coordinator) advance(m Message, a Response, err error) []Message {
	if m.step != c.step {
		return nil // it comes too late to matter
	}
	switch c.step {
	case preparing:
		return c.prepared(m.part, a, err)
	case checking:
		if err != nil {
			return c.abort(err)
		}
		c.mayCommit = true // the message may arrive twice
		return c.decide(c.at)
	case deciding:
		return c.decided(a, err)
	case resolving:
		return c.reportIfEnded(c.handleResolved(err))
	}
	return nil
}

// reportIfEnded tells why an attempt has failed only when its locks are gone, so that the next one
// does not meet them.
func (c *Coordinator) reportIfEnded(send []Message) []Message {
	if c.step == ended {
		c.setVerdict(Verdict{Cause: c.abortCause, Ambiguous: c.mayCommit})
	}
	return send
}

func (c *Coordinator) prepared(part int, a Response, err error) []Message {
	switch {
	case err != nil && a.Never:
		return c.handleRejection(part, err)
	case err != nil:
		return c.abort(err)
	case a.Done:
		if c.setVerdict(Verdict{Committed: a.At}); len(c.parts) == 1 {
			c.step = ended // nothing is prepared anywhere
			return nil
		}
		return c.abort(nil)
	case a.State == Committed: // somebody has recovered this attempt
		c.setVerdict(Verdict{Committed: a.At})
		return c.conclude(a.At, noPart)
	case a.State != Prepared:
		return c.abort(errAborted)
	}
	if c.at = max(c.at, a.At); plant.On(plant.PrimaryStamp) && a.Primary {
		c.at = a.At
	}
	if a.Primary || !plant.On(plant.CheckedAtPrimary) {
		c.check.At = max(c.check.At, a.At)
	}
	if c.missing--; c.missing > 0 {
		return nil
	}
	if c.prewrites[0].Implicit {
		c.setVerdict(Verdict{Committed: c.at}) // nothing can undo it any more
		return c.decide(c.at)
	}
	if plant.On(plant.ReadsNotRepeated) {
		return c.decide(c.at)
	}
	c.step = checking
	return []Message{{Body: &c.check, step: checking}}
}

// handleRejection aborts an attempt of which a part will never be prepared. Nobody can commit it, so the
// primary need not be asked, and the range that refused has nothing to undo.
func (c *Coordinator) handleRejection(part int, cause error) []Message {
	c.abortCause, c.mayCommit = cause, false
	if Final(cause) {
		c.setVerdict(Verdict{Cause: cause, Final: true})
	}
	return c.reportIfEnded(c.conclude(0, part))
}

// abort has the primary abort the attempt, unless somebody has committed it.
func (c *Coordinator) abort(cause error) []Message {
	c.abortCause = cause
	return c.decide(0)
}

func (c *Coordinator) decided(a Response, err error) []Message {
	implicit := c.at != 0 && c.prewrites[0].Implicit
	switch {
	case err != nil: // those who meet the locks find out
		c.step = ended
		c.setVerdict(Verdict{Cause: orElse(c.abortCause, err), Final: Final(c.abortCause), Ambiguous: c.mayCommit && !Final(c.abortCause)})
		return nil
	case a.State == Committed:
		c.setVerdict(Verdict{Committed: a.At})
		return c.decidedAs(a.At)
	case implicit: // somebody has committed and finished it, and its record is gone
		return c.conclude(c.at, primary)
	}
	if plant.On(plant.AbortedIsCommitted) && c.at != 0 {
		c.setVerdict(Verdict{Committed: c.at})
	}
	if Final(c.abortCause) {
		c.setVerdict(Verdict{Cause: c.abortCause, Final: true})
	}
	c.abortCause = orElse(c.abortCause, errAborted)
	return c.reportIfEnded(c.decidedAs(0))
}

var errAborted = fault.New(fault.Unavailable, "another node has given up the attempt to commit")

func orElse(err, other error) error {
	if err == nil {
		return other
	}
	return err
}

// setVerdict notes what the client is told, once.
func (c *Coordinator) setVerdict(v Verdict) {
	if c.verdict == nil {
		c.verdict = &v
	}
}

// Final says whether a refusal holds for all attempts of a request. A part looks for earlier ones
// before it refuses so. A range that was deleted has forgotten them: then nobody answers, and the
// error names no range.
func Final(cause error) bool {
	switch fault.KindOf(cause) {
	case fault.Conflict, fault.Compacted, fault.FutureRevision, fault.Invalid, fault.TooLarge, fault.ItemRefused:
		return true
	case fault.NotFound:
		return fault.As(cause).Range != 0 || plant.On(plant.NotFoundIsFinal)
	case fault.Locked:
		return plant.On(plant.LockedIsFinal)
	}
	return false
}

// outcome is how both machines end: the primary's record decides, then all other parts hear of it,
// and then nobody needs the record of a committed attempt any more.
type outcome struct {
	id          base.Attempt
	parts       []Part
	at          base.Timestamp // at which the attempt commits; 0: it is aborted
	step        step
	pending     int // parts that have not answered
	unconfirmed bool
}

// decide has the primary's record become an outcome.
func (o *outcome) decide(at base.Timestamp) []Message {
	o.step, o.at = deciding, at
	send := []Message{o.message(0)}
	for i := 1; i < len(o.parts) && at != 0 && plant.On(plant.OthersFirst); i++ {
		send = append([]Message{o.message(i)}, send...)
	}
	return send
}

// message brings the outcome to a part.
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

// decidedAs goes on from the primary's answer to a decision. If that was another one, ranges that
// were split from the primary's have not heard of it.
func (o *outcome) decidedAs(at base.Timestamp) []Message {
	if (at != 0) != (o.at != 0) {
		return o.conclude(at, noPart)
	}
	return o.conclude(at, primary)
}

// Parts that need not hear how the attempt ended.
const (
	noPart  = -1
	primary = 0
)

// conclude tells all parts but one how the attempt ended.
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

// handleResolved counts a part that knows the outcome, or does not answer.
func (o *outcome) handleResolved(err error) []Message {
	o.unconfirmed = o.unconfirmed || err != nil
	if o.pending--; o.pending > 0 {
		return nil
	}
	return o.releaseRecord()
}

// releaseRecord lets the primary forget a committed attempt. If a part has not answered, others still need
// the record.
func (o *outcome) releaseRecord() []Message {
	o.step = ended
	if o.at == 0 || o.unconfirmed {
		return nil
	}
	return []Message{
		{Body: &Outcome{Attempt: o.id, Anchor: o.parts[0].First, Committed: o.at, Last: true}, step: ended},
	}
}
