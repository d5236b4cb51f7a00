package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Settle is the command that records acks and failed deliveries in partitions of one range (E7).
type Settle struct {
	Batches []SettleBatch
	Old     bool // the range's feature level is below Level; not encoded
	Marked  bool // transactions may hold locks in the range; not encoded
}

// SettleBatch holds the acks and failures of one group in one partition.
type SettleBatch struct {
	Partition  base.PartitionID
	Group      base.GroupID
	Generation uint64          // the group's generation, copied from the deliveries
	Acks       []base.Position // positions of the acked events
	// Attempts holds the attempt number of each acked delivery, or a single number for all of them.
	// It is required only in ordered mode.
	Attempts []uint32
	Failures []Failure
}

// Len returns the number of outcomes of the batch: one for each ack, followed by one for each
// failure.
func (b *SettleBatch) Len() int { return len(b.Acks) + len(b.Failures) }

// attempt returns the attempt number of the i-th ack, or 0 if the batch has no attempt numbers.
func (b *SettleBatch) attempt(i int) uint32 {
	if len(b.Attempts) == 0 {
		return 0
	}
	return b.Attempts[min(i, len(b.Attempts)-1)]
}

// Join adds the acks of another batch for the same partition, group and generation.
func (b *SettleBatch) Join(o *SettleBatch) {
	if len(b.Acks) == 0 {
		b.Acks, b.Attempts = slices.Clip(o.Acks), slices.Clip(o.Attempts)
		return
	}
	if len(b.Attempts) > 1 || len(o.Attempts) > 1 || b.attempt(0) != o.attempt(0) {
		attempts := make([]uint32, 0, len(b.Acks)+len(o.Acks))
		for i := range b.Acks {
			attempts = append(attempts, b.attempt(i))
		}
		for i := range o.Acks {
			attempts = append(attempts, o.attempt(i))
		}
		b.Attempts = attempts
	}
	b.Acks = append(b.Acks, o.Acks...)
}

// Failure reports a delivery that was not acked.
type Failure struct {
	Position base.Position
	Kind     FailureKind
	Attempt  uint32 // attempt number of the delivery
	DelayMS  int64  // delay before a nacked event is redelivered; 0 uses the policy's backoff
	Error    string // optional error message, at most MaxFailureError bytes
}

// MaxFailureError is the maximum length in bytes of a stored Failure.Error. Longer messages are
// truncated.
const MaxFailureError = 1024

// FailureKind specifies why a delivery was not acked. The values are stored on disk; never renumber
// them.
type FailureKind uint8

// Kinds of failure.
const (
	FailureNack    FailureKind = 1 // the application cannot process the event now
	FailureGiveUp  FailureKind = 2 // the application asks to dead-letter the event
	FailureOverdue FailureKind = 3 // the ack deadline expired
	// FailureLost means that the member disconnected. This counts as a delivery, but not as a
	// failed attempt.
	FailureLost FailureKind = 4
	// FailureAside is not a real failure. The event is still being processed, but it was holding
	// back the cursor, so it is set aside in the retry list.
	FailureAside FailureKind = 5
	// FailureUntaken means that the delivery ended before the member's application took the event.
	// It uses up an attempt number, but does not count against any limit.
	FailureUntaken FailureKind = 6
)

// Outcome is the result of an ack or a failure. The values are stored on disk; never renumber them.
type Outcome uint8

// Outcomes.
const (
	Done     Outcome = 1 // this command acked the event
	Already  Outcome = 2 // the event was already settled, or the failure already recorded
	NotFound Outcome = 3 // the event does not exist or is not due, or the group does not exist
	Full     Outcome = 4 // the ack window or the retry list is full; nothing was changed
	// Expired means that the delivery belongs to another generation of the group or, in ordered
	// mode, that a later delivery has superseded it.
	Expired  Outcome = 5
	Retrying Outcome = 6 // the event is in the retry list
	Dead     Outcome = 7 // the event is in the dead-letter queue
	Locked   Outcome = 8 // a transaction has locked the event; nothing was changed
)

// ApplySettle applies acks and failures, and returns an outcome for each, in the order of the
// batches. clock is the range clock after this command has advanced it. Only events that are due at
// clock can be settled, and retry delays start at clock. The command is never rejected as a whole,
// and every error is fatal.
func ApplySettle(v storage.View, clock base.Timestamp, s *Settle) ([]Outcome, error) {
	n := 0
	for i := range s.Batches {
		n += s.Batches[i].Len()
	}
	outcomes := make([]Outcome, n)
	rest := outcomes
	for i := range s.Batches {
		b := &s.Batches[i]
		if err := settleBatch(v, clock.Millis(), s, b, rest[:b.Len()]); err != nil {
			return nil, fatal(err)
		}
		rest = rest[b.Len():]
	}
	return outcomes, nil
}

func settleBatch(v storage.View, clockMS int64, of *Settle, b *SettleBatch, out []Outcome) error {
	p := newPartition(b.Partition)
	g, ok, err := p.readGroup(v, b.Group)
	if err != nil {
		return err
	}
	known := ok && !g.Deleted()
	if !known || b.Generation != g.Generation {
		cause := Expired
		if !known {
			cause = NotFound
		}
		for i := range out {
			out[i] = cause
		}
		return nil
	}
	s := settler{v: v, p: p, g: g, clockMS: clockMS, old: of.Old, mayHaveLocks: of.Marked, marks: &positions{}}
	return s.settle(b, out)
}

// settle applies a batch, stores its outcomes in out, and writes the group's record if it has
// changed.
func (s *settler) settle(b *SettleBatch, out []Outcome) error {
	before := s.g
	s.pending = make([]settlement, 0, len(out))
	for i, pos := range b.Acks {
		if err := s.enqueue(settlement{pos: pos, attempt: b.attempt(i), out: &out[i]}); err != nil {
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
	if err := s.settleAboveCursor(); err != nil || s.g == before {
		return err
	}
	return s.v.Set(s.p.groupKey(s.g.Group), appendGroup(nil, &s.g))
}

// settlement is one ack or failure to apply, with a pointer to where its outcome is stored.
type settlement struct {
	pos     base.Position
	failure *Failure // nil for an ack
	attempt uint32   // attempt number of an ack
	out     *Outcome
}

// settler applies the acks and failures of one group in one partition. It works like a merge join
// over three sequences in position order: the pending settlements, the events above the cursor, and
// the ack markers that existed when the command started. Each settlement is removed from the front
// of pending when it gets its outcome.
type settler struct {
	v            storage.View
	p            *partition
	g            Group
	clockMS      int64
	old          bool // see Settle.Old
	mayHaveLocks bool // see Settle.Marked
	prevalidated bool // a transaction's prewrite has already validated the acks
	pending      []settlement
	events       *positions
	marks        *positions // the group's ack markers; an empty iterator if it has none
}

// enqueue adds w to s.pending. If the event is not due yet or is locked by a transaction, it sets
// the outcome at once instead.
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

// settleBelowCursor sorts s.pending by position, and applies the settlements at or below the
// cursor. The sort is stable, so if a command settles an event twice, the first settlement wins.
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

// settleAboveCursor applies the remaining settlements, which are all above the cursor.
func (s *settler) settleAboveCursor() error {
	if len(s.pending) == 0 {
		return nil
	}
	return s.walk()
}

// walk advances the cursor as far as possible, and then applies the settlements that remain above
// it.
func (s *settler) walk() (err error) {
	from, end := s.g.Cursor, endOf(s.clockMS)
	if s.events, err = s.p.events(s.v, from, end); err != nil {
		return err
	}
	defer closeInto(&err, s.events)
	if s.g.Acked > 0 {
		if s.marks, err = s.p.acked(s.v, s.g.Group, from, end); err != nil {
			return err
		}
		defer closeInto(&err, s.marks)
	}
	if err := s.advance(); err != nil {
		return err
	}
	return s.markRest()
}

// advance moves the cursor over settled events, up to the first unsettled one. An event may have
// been settled by this command or by an earlier one. Ack markers are deleted as the cursor passes
// them, and no marker is written for an event that the cursor passes immediately.
func (s *settler) advance() error {
	for cancelled := 0; s.events.ok && cancelled < maxSkipped; s.events.next() {
		pos := s.events.at
		s.finishMissing(pos)
		settled, err := s.unmark(pos)
		if err != nil {
			return err
		}
		if settled, err = s.settleAt(pos, settled); err != nil {
			return err
		}
		if !settled {
			skip, err := s.events.withdrawn()
			if !skip || err != nil {
				return err
			}
			cancelled++
		}
		s.g.Cursor = pos
	}
	return s.events.err
}

// unmark deletes the ack markers up to and including pos. It reports whether pos had a marker, in
// which case the cursor can pass that event.
func (s *settler) unmark(pos base.Position) (found bool, err error) {
	for ; s.marks.ok && s.marks.at.Compare(pos) <= 0; s.marks.next() {
		if s.g.Acked == 0 {
			return false, fault.New(fault.Corrupt,
				"group %d in partition %v has more out-of-order acks stored than the count in the group's record",
				s.g.Group, s.p.id)
		}
		if err := s.v.Delete(s.p.ackedKey(s.g.Group, s.marks.at)); err != nil {
			return false, err
		}
		s.g.Acked--
		found = s.marks.at == pos
	}
	return found, s.marks.err
}

// markRest applies the settlements that the cursor could not reach, lowest position first. It
// writes an ack marker for each event that becomes settled, until the ack window is full.
func (s *settler) markRest() error {
	for len(s.pending) > 0 {
		pos := s.pending[0].pos
		s.events.seek(pos)
		if s.events.err != nil {
			return s.events.err
		}
		if !s.events.ok || s.events.at != pos {
			s.finishFirst(NotFound)
			continue
		}
		before, err := s.marked(pos)
		if err != nil {
			return err
		}
		if !before && s.g.Acked >= s.g.Policy.Window && !s.prevalidated {
			s.finishFirst(Full)
			continue
		}
		settled, err := s.settleAt(pos, before)
		if err != nil {
			return err
		}
		if before || !settled {
			continue
		}
		if err := s.v.Set(s.p.ackedKey(s.g.Group, pos), nil); err != nil {
			return err
		}
		s.g.Acked++
	}
	return nil
}

// finishFirst sets the outcome of the first pending settlement and removes it from s.pending.
func (s *settler) finishFirst(o Outcome) {
	*s.pending[0].out = o
	s.pending = s.pending[1:]
}

// settleAt applies the settlements of the event at pos, which are at the front of s.pending. The
// parameter settled reports whether the cursor could pass the event before, and the result reports
// whether it can afterwards.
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
			settled = o != Full
			s.finishFirst(o)
		}
	}
	return settled, nil
}

// settlePassed applies the first pending settlement to an event that no longer blocks the cursor,
// because it is already settled or is in the retry list.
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
	case w.failure == nil && s.outdated(&w, entry.Deliveries):
		outcome = Expired
	case w.failure == nil:
		outcome = Done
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

// finishMissing gives the outcome NotFound to the pending settlements before pos. The iteration has
// passed their positions without finding an event.
func (s *settler) finishMissing(pos base.Position) {
	for len(s.pending) > 0 && s.pending[0].pos.Compare(pos) < 0 {
		s.finishFirst(NotFound)
	}
}

// marked reports whether pos had an ack marker when the command started.
func (s *settler) marked(pos base.Position) (bool, error) {
	s.marks.seek(pos)
	return s.marks.ok && s.marks.at == pos, s.marks.err
}

// maxSkipped is the maximum number of cancelled events that one command moves a cursor over. Other
// events need no such limit, because they are bounded by the size of the command plus the ack
// window.
const maxSkipped = 10_000

// withdrawn reports whether the iterator's current event is cancelled or skipped. Such an event is
// not delivered, and cursors pass it without an ack.
func (w *positions) withdrawn() (bool, error) {
	value, err := w.value()
	if err != nil {
		return false, err
	}
	flags, err := eventFlags(w.at, value)
	return flags.Withdrawn(), err
}
