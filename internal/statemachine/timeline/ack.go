package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Settle is the command that records acks and failed deliveries in partitions of one range (E7).
type Settle struct {
	Batches []SettleBatch
}

// SettleBatch holds the acks and failures of one group in one partition.
type SettleBatch struct {
	Partition  base.PartitionID
	Group      base.GroupID
	Generation uint64          // the group's generation, copied from the deliveries
	Acks       []base.Position // positions of the acked events
	// Attempts holds the attempt number of each delivery in Acks. If all deliveries have the same
	// number, one element is enough. Attempts is required only in ordered mode.
	Attempts []uint32
	Failures []Failure
	// Executions is empty, or has one element for each outcome. The leader sets it, from
	// AttemptsLevel.
	Executions []Execution
}

// Len returns the total number of acks and failures in the batch. Each of them gets one outcome,
// and the outcomes of the acks come first.
func (b *SettleBatch) Len() int { return len(b.Acks) + len(b.Failures) }

// Attempt returns the attempt number of the i-th ack, or 0 if the batch has no attempt numbers.
func (b *SettleBatch) Attempt(i int) uint32 {
	if len(b.Attempts) == 0 {
		return 0
	}
	return b.Attempts[min(i, len(b.Attempts)-1)]
}

// delivery identifies the delivery of the i-th outcome, and reports whether the batch ends it.
func (b *SettleBatch) delivery(i int) (pos base.Position, attempt uint32, ended bool) {
	if i < len(b.Acks) {
		return b.Acks[i], b.Attempt(i), true
	}
	f := &b.Failures[i-len(b.Acks)]
	return f.Position, f.Attempt, f.Kind != FailureAside
}

// Join adds the acks of another batch for the same partition, group and generation.
func (b *SettleBatch) Join(o *SettleBatch) {
	if len(b.Acks) == 0 {
		b.Acks = slices.Clip(o.Acks)
		b.Attempts = slices.Clip(o.Attempts)
		return
	}
	if len(b.Attempts) > 1 || len(o.Attempts) > 1 || b.Attempt(0) != o.Attempt(0) {
		attempts := make([]uint32, 0, len(b.Acks)+len(o.Acks))
		for i := range b.Acks {
			attempts = append(attempts, b.Attempt(i))
		}
		for i := range o.Acks {
			attempts = append(attempts, o.Attempt(i))
		}
		b.Attempts = attempts
	}
	b.Acks = append(b.Acks, o.Acks...)
}

// Outcome is the result of an ack or a failure. The values are stored on disk; never renumber them.
type Outcome uint8

// These are the possible outcomes of an ack or a failure.
const (
	Done     Outcome = 1 // this command acked the event
	Already  Outcome = 2 // the group had already finished the event, or had recorded this failure
	NotFound Outcome = 3 // the event does not exist or is not due, or the group does not exist
	Full     Outcome = 4 // no room for another out-of-order ack or retry entry; nothing was changed
	// Expired means that the ack or failure refers to an outdated delivery. A delivery is outdated
	// once the group's generation has changed. In ordered mode, it is also outdated once the event
	// has been delivered again.
	Expired  Outcome = 5
	Retrying Outcome = 6 // the event is in the retry list
	Dead     Outcome = 7 // the event is in the dead-letter queue
	Locked   Outcome = 8 // a transaction has locked the event; nothing was changed
	// Extended is the leader's response to a member that still holds the event and has moved its
	// ack deadline. No command has this outcome.
	Extended Outcome = 9

	// Only a RecordWrite has the following outcomes.
	Duplicate     Outcome = 10 // the name is taken
	Waiting       Outcome = 11 // the sleep or wait is not over
	Elapsed       Outcome = 12 // the sleep is over, or the wait has timed out
	Signalled     Outcome = 13 // the wait has received its signal
	OverLimit     Outcome = 14 // the record has no room for the entry
	NotCancelling Outcome = 15 // ActionCancel names a job that was not asked to cancel
	SignalsShared Outcome = 16 // ActionRewrite would delete signals that another group needs
	Restarted     Outcome = 17 // a finish has restarted its workflow, because a signal was unread
	SignalsUnread Outcome = 18 // a finish has made its workflow dead, because a signal is still unread
	UpToDate      Outcome = 19 // the step is stored, and its workflow has neither a cancel nor an unknown signal

	// A failure has the following outcomes in place of a retry.
	TooLate    Outcome = 20 // it has ended an expired job
	Superseded Outcome = 21 // it has ended a replaced event
)

// ApplySettle applies acks and failed deliveries, and returns one outcome for each, in the order of
// the batches. It never rejects the command as a whole, so every error is fatal.
//
// Acks and failures apply only to events that are due by the range clock. Retry delays start at
// that time.
func ApplySettle(env Env, s *Settle) ([]Outcome, error) {
	n := 0
	for i := range s.Batches {
		n += s.Batches[i].Len()
	}
	outcomes := make([]Outcome, n)
	rest := outcomes
	for i := range s.Batches {
		b := &s.Batches[i]
		if err := settleBatch(env, b, rest[:b.Len()]); err != nil {
			return nil, fatal(err)
		}
		rest = rest[b.Len():]
	}
	return outcomes, nil
}

func settleBatch(env Env, b *SettleBatch, out []Outcome) error {
	p := newPartition(b.Partition)
	g, ok, err := p.readGroup(env.v, b.Group)
	if err != nil {
		return err
	}
	known := ok && !g.Deleted()
	if !known || GroupGeneration(b.Generation) != g.Generation {
		cause := Expired
		if !known {
			cause = NotFound
		}
		for i := range out {
			out[i] = cause
		}
		return nil
	}
	s := newSettler(env, p, &g)
	s.skipsRuns = !g.HasWrittenRecords()
	if err := s.settle(b, out); err != nil {
		return err
	}
	if err := s.unassignIgnored(b, out); err != nil {
		return err
	}
	if !s.rules.reportDead || s.g.Dead == 0 {
		return nil
	}
	return s.reportDead(b.Acks, out)
}

// settle applies a batch, stores its outcomes in out, and writes the group's record if it has
// changed.
func (s *settler) settle(b *SettleBatch, out []Outcome) error {
	before := s.g
	if err := s.applyAnswers(b, out); err != nil {
		return err
	}
	if err := s.recordUnsuccessful(b, out); err != nil {
		return err
	}
	if err := s.endSettledRecords(b, out); err != nil {
		return err
	}
	if s.g == before {
		return nil
	}
	return s.p.writeGroup(s.v, &s.g)
}

// applyAnswers is like settle, but writes neither the group's record nor those of its jobs.
func (s *settler) applyAnswers(b *SettleBatch, out []Outcome) error {
	s.generation = b.Generation
	s.pending = make([]settlement, 0, len(out))
	for i, pos := range b.Acks {
		if err := s.enqueue(settlement{pos: pos, attempt: b.Attempt(i), out: &out[i]}); err != nil {
			return err
		}
	}
	for i := range b.Failures {
		f := &b.Failures[i]
		if err := s.enqueue(settlement{pos: f.Position, failure: f, out: &out[len(b.Acks)+i]}); err != nil {
			return err
		}
	}
	if err := s.settleBelowCursor(); err != nil {
		return err
	}
	return s.settleAboveCursor()
}

// settlement is one ack or failure to apply, with a pointer to where its outcome is stored.
type settlement struct {
	pos     base.Position
	failure *Failure // nil for an ack
	attempt uint32   // attempt number of an ack
	out     *Outcome
}

// settler applies the acks and failures of one group in one partition. It works like a merge join
// over three sequences in position order:
//   - the acks and failures to apply (s.pending);
//   - the events above the cursor (s.events);
//   - the out-of-order acks that were stored before the command, called ack markers (s.marks).
//
// When an ack or failure gets its outcome, the settler removes it from the front of s.pending.
type settler struct {
	Env
	p            *partition
	g            Group
	prevalidated bool   // a transaction's prewrite has already validated the acks
	skipsRuns    bool   // see skipRun
	ackedRetry   bool   // an ack has removed an entry from the retry list
	generation   uint64 // that of the deliveries
	pending      []settlement
	events       *positions
	marks        *positions // the group's stored out-of-order acks; set by openMarks
}

// newSettler returns a settler that changes its own copy of g.
func newSettler(env Env, p *partition, g *Group) settler { return settler{Env: env, p: p, g: *g} }

// enqueue adds an ack or failure to s.pending, unless its outcome is already clear. If the event is
// not due yet, enqueue sets the outcome to NotFound. If a transaction has locked the event, it sets
// the outcome to Locked.
func (s *settler) enqueue(w settlement) error {
	if w.pos.DueMS > s.clockMS {
		*w.out = NotFound
		return nil
	}
	if s.mayHaveLocks {
		held, err := s.p.held(s.v, s.g.Group, w.pos)
		if err != nil {
			return err
		}
		if held {
			*w.out = Locked
			return nil
		}
	}
	s.pending = append(s.pending, w)
	return nil
}

// settleBelowCursor sorts s.pending by position. It then applies the acks and failures for events
// at or below the group's cursor. If a command mentions an event twice, the first mention wins,
// because the sort is stable.
func (s *settler) settleBelowCursor() error {
	inOrder := func(a, b settlement) int { return a.pos.Compare(b.pos) }
	if !slices.IsSortedFunc(s.pending, inOrder) {
		slices.SortStableFunc(s.pending, inOrder)
	}
	for len(s.pending) > 0 && s.pending[0].pos.Compare(s.g.Cursor) <= 0 {
		if err := s.settlePassed(); err != nil {
			return err
		}
	}
	return nil
}

// settleAboveCursor applies the remaining acks and failures. All of them are for events above the
// group's cursor.
func (s *settler) settleAboveCursor() error {
	if len(s.pending) == 0 {
		return nil
	}
	return s.walk()
}

// finishFirst sets the outcome of the first pending settlement and removes it from s.pending.
func (s *settler) finishFirst(o Outcome) {
	*s.pending[0].out = o
	s.pending = s.pending[1:]
}

// settleAt applies the acks and failures for the event at pos. They must be at the front of
// s.pending. It reports whether the event is now settled, which means that the group is finished
// with it and the cursor can pass it. The argument `settled` is true if the event was settled
// before the call.
func (s *settler) settleAt(pos base.Position, settled bool) (bool, error) {
	for len(s.pending) > 0 && s.pending[0].pos == pos {
		switch {
		case settled:
			if err := s.settlePassed(); err != nil {
				return false, err
			}
		case s.pending[0].failure == nil && s.outdated(&s.pending[0], 0):
			s.finishFirst(Expired)
		case s.pending[0].failure == nil:
			s.finishFirst(Done)
			settled = true
		default:
			o, err := s.fail(Retry{Position: pos}, false)
			if err != nil {
				return false, err
			}
			settled = o != Full && o != Expired
			s.finishFirst(o)
		}
	}
	return settled, nil
}

// settlePassed applies the first ack or failure in s.pending. Call it only if the event no longer
// blocks the group's cursor. Such an event is either finished or in the retry list.
func (s *settler) settlePassed() error {
	w := s.pending[0]
	if s.g.Retrying == 0 {
		s.finishFirst(Already)
		return nil
	}
	entry, listed, err := s.p.readRetry(s.v, s.g.Group, w.pos)
	if err != nil {
		return err
	}
	outcome := Already
	switch {
	case !listed:
	case !SameRound(RoundOf(s.generation), entry.Round) && !s.prevalidated,
		w.failure == nil && s.outdated(&w, entry.Deliveries):
		outcome = Expired
	case w.failure == nil:
		outcome = Done
		s.ackedRetry = true
		err = s.removeRetry(w.pos)
	case w.failure.Attempt > entry.Deliveries && w.failure.Kind != FailureAside:
		outcome, err = s.fail(entry, true)
	}
	if err != nil {
		return err
	}
	s.finishFirst(outcome)
	return nil
}
