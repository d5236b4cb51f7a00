package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Cancel takes back events of one partition.
type Cancel struct {
	Partition base.PartitionID
	Events    []Ref
	First     uint32 // index of the first event in its request; 0 if the command has no request ID
	Marked    bool   // transactions may have marks in the range; it is not in the command
}

// Changed says what became of an event that was to be cancelled or moved.
type Changed struct {
	Result   ChangeResult
	Position base.Position // of the event; zero if there is none
}

// ChangeResult is what a cancel or a move did. On the wire between nodes; never renumber.
type ChangeResult uint8

// Answers.
const (
	ResultCancelled ChangeResult = 1 // it was pending, and nobody gets it
	ResultWithdrawn ChangeResult = 2 // it was due, and nobody has got it nor will; only an orderer can say so
	// it was due, and a member may have it; groups that have not settled it are done with it
	ResultDelivered        ChangeResult = 3
	ResultAlreadyCancelled ChangeResult = 4 // it was cancelled before
	ResultNotFound         ChangeResult = 5 // there is no such event
	ResultMoved            ChangeResult = 6
	ResultDue              ChangeResult = 7 // it is due, so it stays
)

// ApplyCancel cancels events and answers for each, in order. clock is the range's clock. A pending
// event is deleted, and its message id stays taken. One that is due stays where it is, with a flag,
// and the cursors that stand before it pass it. If a transaction has marked one of them, it refuses
// all (Locked). Every other error is fatal.
func ApplyCancel(v storage.View, clock base.Timestamp, policy *base.TopicPolicy, c *Cancel) ([]Changed, error) {
	if c.Marked {
		items := make([]Item, len(c.Events))
		for i := range c.Events {
			items[i] = Item{Partition: c.Partition, Cancel: &c.Events[i]}
		}
		if err := lockedFor(v, clock, items); err != nil {
			return nil, err
		}
	}
	e := editor{v: v, policy: policy, clockMS: clock.Millis()}
	if err := e.open(c.Partition); err != nil {
		return nil, fatal(err)
	}
	changes := make([]Changed, len(c.Events))
	var due []base.Position
	for i := range c.Events {
		var err error
		if changes[i], err = e.cancel(&c.Events[i]); err != nil {
			return nil, fatal(err)
		}
		if changes[i].Position.DueMS <= e.clockMS &&
			(changes[i].Result == ResultDelivered || changes[i].Result == ResultCancelled) {
			due = append(due, changes[i].Position)
		}
	}
	if len(due) > 0 {
		if err := e.releaseGroups(due); err != nil {
			return nil, fatal(err)
		}
	}
	return changes, fatal(e.close())
}

func (e *editor) cancel(ref *Ref) (c Changed, err error) {
	ev, size, c, err := e.changeable(ref)
	if err != nil {
		return c, err
	}
	if c.Result == ResultNotFound {
		return e.cancelDeleted(higher(ev.Position, ref.Position))
	}
	if size == 0 {
		return c, nil
	}
	c = Changed{ResultCancelled, ev.Position}
	if ev.mutable(e.clockMS) {
		return c, e.remove(&ev, size)
	}
	c.Result, ev.Flags = ResultDelivered, ev.Flags|FlagCancelled
	e.value = appendEvent(e.value[:0], &ev)
	return c, e.v.Set(e.p.eventKey(ev.Position), e.value)
}

// cancelDeleted answers the cancel of an event that the timeline does not have. If retention has deleted
// it, groups may still get the copy in their retry list or their dead letters.
func (e *editor) cancelDeleted(pos base.Position) (Changed, error) {
	groups, err := e.p.liveGroups(e.v)
	for i := 0; i < len(groups) && err == nil; i++ {
		at, found, failed := e.p.copyOf(e.v, &groups[i], pos)
		if found { // a repeated cancel must not find it, not even in the same command
			return Changed{ResultDelivered, at}, e.releaseGroups([]base.Position{at})
		}
		err = failed
	}
	return Changed{Result: ResultNotFound}, err
}

// changeable returns the event that ref names and the size of its value. The size is 0 if there is
// none or it is cancelled: then c says so. Of an event that retention deleted, the message id still
// tells the position.
func (e *editor) changeable(ref *Ref) (ev Event, size int, c Changed, err error) {
	pos, value, taken, err := e.p.find(e.v, e.clockMS, ref)
	if err != nil {
		return ev, 0, c, err
	}
	if value != nil {
		ev, err = decodeEvent(pos, value)
		if err != nil || ev.Flags&FlagCancelled == 0 {
			return ev, len(value), c, err
		}
	}
	if value != nil || taken && pos.Compare(e.meta.Floor) > 0 {
		return ev, 0, Changed{ResultAlreadyCancelled, pos}, nil
	}
	return Event{Position: pos}, 0, Changed{Result: ResultNotFound}, nil
}

// releaseGroups lets all groups go on without events that were due and are cancelled.
func (e *editor) releaseGroups(cancelled []base.Position) error {
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return err
	}
	for _, g := range groups {
		s := settler{v: e.v, p: e.p, g: g, clockMS: e.clockMS, marks: &positions{}}
		for _, pos := range cancelled {
			if err := e.p.cancelCopies(e.v, &g, pos); err != nil {
				return err
			}
			if s.g.Retrying == 0 {
				continue
			}
			_, listed, err := e.p.readRetry(e.v, g.Group, pos)
			if err == nil && listed {
				err = s.removeRetry(pos)
			}
			if err != nil {
				return err
			}
		}
		if err := s.walk(); err != nil {
			return err
		}
		if s.g != g {
			if err := e.v.Set(e.p.groupKey(g.Group), appendGroup(nil, &s.g)); err != nil {
				return err
			}
		}
	}
	return nil
}
