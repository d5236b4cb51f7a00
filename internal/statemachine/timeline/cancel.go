package timeline

import "github.com/almanacdb/almanac/internal/core/base"

// Cancel is the command that cancels events of one partition.
type Cancel struct {
	Partition base.PartitionID
	Events    []Ref
	First     uint32 // index of Events[0] in the client's request; 0 if the request has no request ID
	Force     bool   // cancel started workflows like other jobs; requires WorkflowLevel
	// Exact cancels the only event of the command only if that is pending at the position in its
	// reference. It requires feature level 10.
	Exact bool
}

// Changed is the result of cancelling or moving one event, or of changing a schedule.
type Changed struct {
	Result   ChangeResult
	Position base.Position // the event's position; zero if there is no such event
}

// CancelResults has the results of cancelling events in one partition. The state machine does not
// know whether a due event has been delivered yet. Only the leader knows that, so the leader
// corrects these results in place.
type CancelResults struct {
	Partition base.PartitionID
	Changes   []Changed
}

// ChangeResult is the outcome of a cancel or a move. The values are sent between nodes; never
// renumber them.
type ChangeResult uint8

// These are the possible results of cancelling or moving an event.
const (
	// ResultCancelled means that the event was still pending, so it is never delivered.
	ResultCancelled ChangeResult = 1
	// ResultWithdrawn means that the event was due, but has not been delivered and never will be.
	// Only the leader can return this result, because only the leader knows which events it has
	// delivered.
	ResultWithdrawn ChangeResult = 2
	// ResultDelivered means that the event was already due, so a consumer may have received it. The
	// event is still cancelled: groups that have not yet acked or dead-lettered it will skip it.
	ResultDelivered        ChangeResult = 3
	ResultAlreadyCancelled ChangeResult = 4 // the event had already been cancelled
	ResultNotFound         ChangeResult = 5 // the event does not exist
	ResultMoved            ChangeResult = 6
	ResultDue              ChangeResult = 7 // the event is already due, so it cannot be moved

	// A change of a schedule has one of these results, or ResultNotFound.
	ResultCreated   ChangeResult = 8
	ResultUpdated   ChangeResult = 9  // the schedule was changed or deleted
	ResultUnchanged ChangeResult = 10 // the schedule was already in the requested state

	// ResultCancelling means that a started workflow was asked to cancel. Its event is unchanged,
	// and its retry entries may have become ready.
	ResultCancelling ChangeResult = 11
)

// ApplyCancel cancels events and returns one result for each, in order.
//
// An event that is not yet due is deleted. An event that is already due stays in the partition and
// gets FlagCancelled. If a consumer group's cursor was waiting for that event, the cursor moves
// past it. From KeyedIDLevel, the ID becomes free unless the job has finished. A started workflow
// is only asked to cancel.
//
// If a transaction has locked one of the events, ApplyCancel rejects the whole command with
// fault.Locked. Every other error is fatal.
func ApplyCancel(env Env, c *Cancel) ([]Changed, error) {
	if env.mayHaveLocks {
		items := make([]Item, len(c.Events))
		for i := range c.Events {
			items[i] = Item{Partition: c.Partition, Cancel: &c.Events[i]}
		}
		if err := lockedFor(env, items); err != nil {
			return nil, err
		}
	}
	if c.Exact {
		refusal, err := refuseUnlessPendingAt(env, c.Partition, c.Events[0].Position)
		if err != nil || refusal.Result != 0 {
			return []Changed{refusal}, fatal(err)
		}
	}
	e := newEditor(env)
	if c.Force {
		e.rules.workflows = false // The workflow gets no chance to clean up.
	}
	changes, err := e.cancelAll(c.Partition, c.Events)
	return changes, fatal(err)
}

func (e *editor) cancelAll(p base.PartitionID, events []Ref) ([]Changed, error) {
	if err := e.open(p); err != nil {
		return nil, err
	}
	changes := make([]Changed, len(events))
	var due []base.Position
	for i := range events {
		c, err := e.cancel(&events[i])
		if err != nil {
			return nil, err
		}
		changes[i] = c
		if c.Position.DueMS <= e.clockMS && (c.Result == ResultDelivered || c.Result == ResultCancelled) {
			due = append(due, c.Position)
		}
	}
	if len(due) > 0 {
		if err := e.releaseGroups(due); err != nil {
			return nil, err
		}
	}
	return changes, e.close()
}

// cancel cancels an event. An ID stands for all jobs that have it, and so also for those that the
// event has replaced. A position, which is what a selector yields, stands for one event.
func (e *editor) cancel(ref *Ref) (Changed, error) {
	if err := e.forgetOrigin(ref); err != nil {
		return Changed{}, err
	}
	return e.cancelEvent(ref, ref.MessageID != "")
}

func (e *editor) cancelEvent(ref *Ref, withPredecessors bool) (Changed, error) {
	ev, size, c, err := e.changeable(ref)
	if err != nil {
		return c, err
	}
	pos := higher(ev.Position, c.Position)
	freesID, err := e.cancelFreesID(e.p, &ev)
	if err != nil {
		return c, err
	}
	c, err = e.cancelFound(ref, ev, size, c)
	if err != nil || c.Result == ResultCancelling {
		return c, err
	}
	if withPredecessors {
		if err := e.cancelPredecessors(&ev); err != nil {
			return c, err
		}
	}
	if !freesID && !e.completesCancel {
		return c, nil
	}
	if ev.MessageID == "" { // The ID of a deleted event can still be taken.
		return c, e.releaseID(ref.name(), pos, nil)
	}
	return c, e.releaseID(e.nameOf(ev.MessageID, ev.OrderingKey), pos, &ev)
}

// cancelFound cancels an event, given the results of changeable.
func (e *editor) cancelFound(ref *Ref, ev Event, size int, c Changed) (Changed, error) {
	if c.Result == ResultNotFound {
		return e.cancelDeleted(higher(ev.Position, ref.Position))
	}
	if size == 0 {
		return c, nil
	}
	if e.rules.workflows && IsWorkflow(ev.Headers) {
		asked, err := e.askToCancel(ev.Position)
		if err != nil {
			return Changed{}, err
		}
		if asked {
			return Changed{ResultCancelling, ev.Position}, nil
		}
	}
	if ev.Position.Compare(e.meta.Floor) <= 0 {
		return e.cancelDeleted(ev.Position)
	}
	c = Changed{ResultCancelled, ev.Position}
	if ev.mutable(e.clockMS) {
		return c, e.remove(&ev, size)
	}
	c.Result = ResultDelivered
	ev.Flags |= FlagCancelled
	e.value = appendEvent(e.value[:0], &ev)
	return c, e.v.Set(e.p.eventKey(ev.Position), e.value)
}

// cancelDeleted cancels an event that is no longer in the timeline. Retention may have deleted the
// event while a group still has a copy in its retry list or dead-letter queue. That copy could
// still be delivered, so it must be cancelled.
func (e *editor) cancelDeleted(pos base.Position) (Changed, error) {
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return Changed{}, err
	}
	for i := range groups {
		at, found, err := e.p.copyOf(e.v, &groups[i], pos)
		if err != nil {
			return Changed{}, err
		}
		if found { // cancel the copy now, in case this command names the same event again
			return Changed{ResultDelivered, at}, e.releaseGroups([]base.Position{at})
		}
	}
	return Changed{Result: ResultNotFound}, nil
}

// changeable looks up an event so that the caller can cancel or move it. It returns the event and
// its encoded size. If the event does not exist or is already cancelled, the size is 0, and c holds
// the result to report.
//
// The partition may still remember the message ID of an event that retention has deleted. For such
// an event, ev.Position is the event's former position.
func (e *editor) changeable(ref *Ref) (ev Event, size int, c Changed, err error) {
	find := e.p.find
	if e.rules.keepJobs {
		find = e.p.findJobToChange
	}
	pos, value, taken, err := find(e.v, e.clockMS, e.atLevel(ref))
	if err != nil {
		return ev, 0, c, err
	}
	if value != nil {
		ev, err = decodeEvent(pos, value)
		if err != nil {
			return ev, 0, c, err
		}
		if ev.Flags&FlagCancelled == 0 {
			return ev, len(value), c, nil
		}
	}
	if value != nil || (taken && pos.Compare(e.meta.Floor) > 0) {
		return ev, 0, Changed{ResultAlreadyCancelled, pos}, nil
	}
	return Event{Position: pos}, 0, Changed{Result: ResultNotFound}, nil
}

// releaseGroups updates all consumer groups after due events were cancelled or removed, so that no
// group waits for those events. In each group, it removes the events from the retry list and marks
// their dead letters as cancelled. It then advances the group's cursor as far as possible.
func (e *editor) releaseGroups(cancelled []base.Position) error {
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return err
	}
	for _, g := range groups {
		s := newSettler(e.Env, e.p, &g)
		for _, pos := range cancelled {
			if err := s.unblockCopies(pos); err != nil {
				return err
			}
			if err := e.p.cancelCopies(e.v, &g, pos); err != nil {
				return err
			}
			if err := s.cancelRecord(pos); err != nil {
				return err
			}
			if s.g.Retrying == 0 {
				continue
			}
			_, listed, err := e.p.readRetry(e.v, g.Group, pos)
			if err != nil {
				return err
			}
			if !listed {
				continue
			}
			if err := s.removeRetry(pos); err != nil {
				return err
			}
		}
		if err := s.walk(); err != nil {
			return err
		}
		if s.g != g {
			if err := e.p.writeGroup(e.v, &s.g); err != nil {
				return err
			}
		}
	}
	return nil
}
