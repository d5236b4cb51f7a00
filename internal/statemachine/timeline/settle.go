package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Settle says what became of deliveries to groups in partitions of one range (E7).
type Settle struct {
	Batches []SettleBatch
	Old     bool // the range is below Level; it is not in the command
	Marked  bool // transactions may have marks in the range; it is not in the command
}

// SettleBatch settles deliveries of one partition to one group.
type SettleBatch struct {
	Partition  base.PartitionID
	Group      base.GroupID
	Generation uint64          // of the group, as the deliveries carried it
	Acks       []base.Position // of events that are done
	Attempts   []uint32        // numbers of the acked deliveries, or one for all; only groups in ordered mode need them
	Failures   []Failure
}

// Len returns the number of answers to a batch: first those to the acks, then those to the
// failures.
func (b *SettleBatch) Len() int { return len(b.Acks) + len(b.Failures) }

// attempt returns the number of the i-th acked delivery; 0 if it was not told.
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

// Failure is a delivery without an ack.
type Failure struct {
	Position base.Position
	Kind     FailureKind
	Attempt  uint32 // number of the delivery
	DelayMS  int64  // pause before the next delivery of a nacked event; 0: by the policy
	Error    string // why, at most MaxFailureError bytes; may be empty
}

// MaxFailureError is the most bytes that a group keeps of the error of a failure.
const MaxFailureError = 1024

// FailureKind says how a delivery ended. On disk; never renumber.
type FailureKind uint8

// Kinds of failure.
const (
	FailureNack    FailureKind = 1 // the application cannot handle the event now
	FailureGiveUp  FailureKind = 2 // the application never can
	FailureOverdue FailureKind = 3 // the deadline passed
	FailureLost    FailureKind = 4 // the member went away: a delivery, but not a failed attempt
	FailureAside   FailureKind = 5 // it still has the event, which held the cursor back
	// the member went away before its application took the event: the delivery is over, and counts
	// for nothing
	FailureUntaken FailureKind = 6
)

// Outcome is what became of an ack or a failure. On disk; never renumber.
type Outcome uint8

// Outcomes.
const (
	Done     Outcome = 1 // acked by this command
	Already  Outcome = 2 // was settled, or the failure recorded, before: the first one won
	NotFound Outcome = 3 // no such due event, or no such group
	Full     Outcome = 4 // the acked window or the retry list has no room; the event stays as it was
	// the delivery is of another generation of the group, or a later one replaced it in an ordered
	// group
	Expired  Outcome = 5
	Retrying Outcome = 6 // the event is in the retry list
	Dead     Outcome = 7 // the event is in the dead letters
	Locked   Outcome = 8 // a transaction acks, cancels or moves the event; nothing was done
)

// ApplySettle settles deliveries and answers each, in the order of the batches. clock is the
// range's clock after this command raised it: only events due by it can be settled, and pauses
// before the next delivery begin at it. Nothing in the command refuses it as a whole; every error
// is fatal.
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
	if !known || b.Generation != g.Generation && !plant.On(plant.GenerationIgnored) {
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

// settle settles a batch, and writes the group's record if that has changed.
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

// settlement is one delivery to settle, with the place of its outcome.
type settlement struct {
	pos     base.Position
	failure *Failure // nil: it is acked
	attempt uint32   // of an ack
	out     *Outcome
}

// settler settles deliveries of one group in one partition. wanted shrinks from the
// front as they are answered; events and marks, those above the cursor when the command
// began, are walked alongside.
type settler struct {
	v            storage.View
	p            *partition
	g            Group
	clockMS      int64
	old          bool // see Settle
	mayHaveLocks bool // transactions may hold events
	prevalidated bool // the acks were judged before, by the preparation of a transaction
	pending      []settlement
	events       *positions
	marks        *positions // empty if the group had none
}

// enqueue takes up a delivery, unless its event is not due yet, or a transaction has marked it.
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

// settleBelowCursor answers the deliveries of events at or below the cursor. It brings them all into timeline
// order before. Of equal positions the first in the command stays first: it wins.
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

// settleAboveCursor settles the rest.
func (s *settler) settleAboveCursor() error {
	if len(s.pending) == 0 {
		return nil
	}
	return s.walk()
}

// walk moves the cursor as far as it can, and settles what stands above it.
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

// advance moves the cursor over events that are settled, by this command or before, up to
// the first that is not. Marks are deleted as the cursor passes them, and none is
// written for an event that it passes at once.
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
			if plant.On(plant.CursorPasses) {
				skip, err = s.p.held(s.v, s.g.Group, pos)
			}
			if !skip || err != nil {
				return err
			}
			cancelled++
		}
		s.g.Cursor = pos
	}
	return s.events.err
}

// unmark deletes the marks up to pos, where the walk stands, and says whether pos had
// one: then the cursor passes it.
func (s *settler) unmark(pos base.Position) (found bool, err error) {
	for ; s.marks.ok && s.marks.at.Compare(pos) <= 0; s.marks.next() {
		if s.g.Acked == 0 {
			return false, fault.New(fault.Corrupt,
				"group %d has more acked marks in partition %v than it counts", s.g.Group, s.p.id)
		}
		if err := s.v.Delete(s.p.ackedKey(s.g.Group, s.marks.at)); err != nil {
			return false, err
		}
		s.g.Acked--
		found = s.marks.at == pos
	}
	return found, s.marks.err
}

// markRest answers the deliveries above the cursor: it marks those that name an event not yet
// settled, lowest positions first, while the window has room.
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

// finishFirst takes the first of the deliveries left and answers it.
func (s *settler) finishFirst(o Outcome) {
	*s.pending[0].out = o
	s.pending = s.pending[1:]
}

// settleAt answers the deliveries of pos, which stand at the front of wanted. It takes and returns
// whether the cursor may pass the event.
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

// settlePassed answers the first of the deliveries left, whose event the cursor may pass already: it is
// settled, or in the retry list.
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

// finishMissing answers the deliveries below pos, where the walk found no event.
func (s *settler) finishMissing(pos base.Position) {
	for len(s.pending) > 0 && s.pending[0].pos.Compare(pos) < 0 {
		s.finishFirst(NotFound)
	}
}

// marked says whether pos was in the acked window when the command began.
func (s *settler) marked(pos base.Position) (bool, error) {
	s.marks.seek(pos)
	return s.marks.ok && s.marks.at == pos, s.marks.err
}

// maxSkipped is how many cancelled events one command passes. Of the others it passes no more than
// it settles and the window holds.
const maxSkipped = 10_000

// withdrawn says whether a walk over events is at one that no subscriber gets. A cursor passes
// such an event without an ack.
func (w *positions) withdrawn() (bool, error) {
	value, err := w.value()
	if err != nil {
		return false, err
	}
	flags, err := eventFlags(w.at, value)
	return flags.Withdrawn(), err
}
