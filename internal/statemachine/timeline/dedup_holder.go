package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// This file decides, from KeyedIDLevel, what happens to an event whose ID and key belong to another
// job: the holder. DESIGN.md has the rules as a table.
//
// All refusals are fault.Invalid, because the outbox relays of earlier releases would retry any
// other kind of error forever.

// checkHolder sets j.result unless the event can be published, and j.deadTask if it must first
// cancel a job.
func (a *publisher) checkHolder(e *NewEvent, j *evaluation) error {
	entry := &j.taken
	taken := entry.freeMS != 0
	own := enqueueOf(e.Headers)
	switch {
	case entry.cancelled && own.isRetryOf(entry.enqueue):
		j.result = duplicateOf(entry.located)
		return nil
	case entry.cancelled:
		return nil
	case entry.described && entry.task != own.task:
		j.refuse(OtherTask(e.MessageID), entry.located)
		return nil
	}
	// A replacement also reaches a job whose ID has expired, so it must check that job's task.
	if a.yieldsToUnfinished(e) || (e.Replace && !entry.described) {
		groups, err := a.p.holdingGroups(a.v)
		if err != nil {
			return err
		}
		holder, err := a.unfinishedJob(groups, j.name)
		if err != nil {
			return err
		}
		if holder != nil {
			return a.checkUnfinishedHolder(e, j, groups, holder)
		}
	}
	if taken && !e.ignoresWindow() {
		return a.checkHolderInWindow(e, j)
	}
	return nil
}

// checkHolderInWindow makes an event a duplicate, unless its holder has lapsed.
func (a *publisher) checkHolderInWindow(e *NewEvent, j *evaluation) error {
	lapsed, err := a.supplantsHolderOf(e, &j.taken)
	if err != nil {
		return err
	}
	if lapsed {
		j.deadTask = j.taken.now
	} else {
		j.result = duplicateOf(j.taken.located)
	}
	return nil
}

// supplantsHolderOf is like supplants, but reads the holder's event only if that can expire.
func (a *publisher) supplantsHolderOf(e *NewEvent, entry *takenID) (bool, error) {
	if !entry.expires {
		return false, nil
	}
	holder, err := a.eventAt(entry.now)
	if err != nil || holder == nil {
		return false, err
	}
	groups, err := a.p.holdingGroups(a.v)
	if err != nil {
		return false, err
	}
	return a.supplants(e, groups, holder)
}

// checkUnfinishedHolder is checkHolder for a holder that is unfinished or dead.
func (a *publisher) checkUnfinishedHolder(e *NewEvent, j *evaluation, groups []Group, holder *Event) error {
	states, err := a.p.deliveryStates(a.v, groups, holder.Position)
	if err != nil {
		return err
	}
	cancelling, err := a.isCancelling(states, holder.Position)
	if err != nil {
		return err
	}
	lapsed, err := a.supplants(e, groups, holder)
	if err != nil {
		return err
	}
	dead := len(states) > 0 && !slices.ContainsFunc(states, GroupState.isOpen)
	windowDecides := j.taken.freeMS != 0 && !e.UniqueWhileUnfinished
	at := located{holder.Position, holder.Handle}
	first := j.taken.enqueue
	if !j.taken.described {
		first = enqueueOf(holder.Headers)
	}
	switch {
	case !SameTask(e.Headers, holder.Headers):
		j.refuse(OtherTask(e.MessageID), at)
	case e.Replace && (holder.mutable(a.clockMS) || !IsWorkflow(holder.Headers)):
	case e.Replace:
		j.refuse(dueWorkflow(e.MessageID), at)
	case lapsed, dead && !windowDecides && !IsWorkflow(holder.Headers):
		j.deadTask = holder.Position
	case enqueueOf(e.Headers).isRetryOf(first):
		j.result = duplicateOf(at)
	case dead && IsWorkflow(holder.Headers) && (cancelling || !windowDecides):
		j.refuse(deadWorkflow(e.MessageID), at)
	case cancelling:
		j.refuse(cancellingWorkflow(e.MessageID), at)
	default:
		j.result = duplicateOf(at)
	}
	return nil
}

// holdingGroups returns the groups in which a job must end before its ID is free. On a queue, those
// are only the workers, because a group that once looked at the jobs would hold their IDs forever.
func (p *partition) holdingGroups(r storage.Reader) ([]Group, error) {
	groups, err := p.liveGroups(r)
	if i := slices.IndexFunc(groups, func(g Group) bool { return g.Policy.HoldsIDs }); i >= 0 {
		return groups[i : i+1], err
	}
	return groups, err
}

// isCancelling reports whether some group has yet to end a workflow that was asked to cancel.
func (a *publisher) isCancelling(states []GroupState, pos base.Position) (bool, error) {
	for _, s := range states {
		if s.DeliveryState == Acked {
			continue
		}
		r, err := a.p.readRecord(a.v, s.Group, pos)
		if err != nil {
			return false, err
		}
		if r != nil && r.cancelling && r.outcome == 0 {
			return true, nil
		}
	}
	return false, nil
}

// isOpen reports whether the group will run the job without an operator's help.
func (s GroupState) isOpen() bool { return s.DeliveryState == Unsettled || s.DeliveryState == Retried }

// mixedTasks returns the index of an event that has the name of an earlier one, but another task,
// or -1. An atomic request must know that before it writes the first of them.
func (a *publisher) mixedTasks(events []NewEvent) int {
	if !a.rules.keyedIDs || len(events) < 2 {
		return -1
	}
	differs := func(e NewEvent) bool { return !SameTask(e.Headers, events[0].Headers) }
	if !slices.ContainsFunc(events, differs) {
		return -1
	}
	first := make(map[jobName]int)
	for i := range events {
		name := a.nameOf(events[i].MessageID, events[i].OrderingKey)
		earlier, seen := first[name]
		if !seen {
			first[name] = i
		} else if name.id != "" && !SameTask(events[i].Headers, events[earlier].Headers) {
			return i
		}
	}
	return -1
}

// cancelFreesID reports whether a cancel would free an event's ID, because it would stop a job. The
// ID of a finished job must still deduplicate, or a redelivered enqueue would run the job again.
func (env *Env) cancelFreesID(p *partition, ev *Event) (bool, error) {
	if !env.rules.keyedIDs || ev.MessageID == "" {
		return false, nil
	}
	if ev.mutable(env.clockMS) {
		return true, nil
	}
	groups, err := p.holdingGroups(env.v)
	if err != nil {
		return false, err
	}
	return p.mayRun(env.v, groups, ev)
}

// releaseID lets later events use the name of a job that was cancelled. The entry stays, so that it
// still answers lookups and recognizes a retry of the job's own enqueue. `ev` is nil if the event
// is gone.
func (e *editor) releaseID(name jobName, pos base.Position, ev *Event) error {
	if !e.rules.keyedIDs || name.id == "" {
		return nil
	}
	entry, taken, err := e.reservation(name)
	if err != nil {
		return err
	}
	if !taken || entry.now != pos || entry.cancelled {
		return nil
	}
	if !entry.in.keyed() {
		if ev == nil {
			return nil // The entry may belong to another key.
		}
		if err := e.v.Delete(e.p.idKey(entry.in, name)); err != nil {
			return err
		}
		entry.in.level += firstKeyedLevel
		entry.describe(ev)
	}
	entry.cancelled = true
	spared, err := e.sparedPredecessor(ev)
	if err != nil {
		return err
	}
	if spared != nil {
		entry.located = located{spared.Position, spared.Handle}
	}
	return e.writeID(name, &entry)
}

// forgetOrigin lets the retry of a step enqueue a job again, if the step itself cancels that job.
// An earlier cancel from elsewhere still holds.
func (e *editor) forgetOrigin(cancel *Ref) error {
	if !cancel.Undoes || !e.rules.keyedIDs {
		return nil
	}
	entry, taken, err := e.reservation(cancel.name())
	if err != nil {
		return err
	}
	if !taken || !entry.in.keyed() || entry.cancelled {
		return nil
	}
	entry.origin = 0
	return e.writeID(cancel.name(), &entry)
}

// sparedPredecessor returns the newest job that has outlived the cancel of its replacement, or nil.
// The name must lead to that job again, or no later replacement would wait for it.
func (e *editor) sparedPredecessor(cancelled *Event) (*Event, error) {
	if cancelled == nil || len(cancelled.Predecessors) == 0 {
		return nil, nil
	}
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return nil, err
	}
	for _, pos := range slices.Backward(cancelled.Predecessors) {
		ev, err := e.eventAt(pos)
		if err != nil {
			return nil, err
		}
		if ev == nil {
			continue
		}
		mayRun, err := e.p.mayRun(e.v, groups, ev)
		if err != nil {
			return nil, err
		}
		if mayRun {
			return ev, nil
		}
	}
	return nil, nil
}

// unnameRecords keeps lookups by ID from finding the records of a job whose name passes to another.
// They could outlive the entry of that successor, and would then be read as its result.
func (e *editor) unnameRecords(pos base.Position) error {
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return err
	}
	for _, g := range groups {
		if g.RecordBytes == 0 {
			continue
		}
		r, err := e.p.readRecord(e.v, g.Group, pos)
		if err != nil {
			return err
		}
		if r == nil {
			continue
		}
		alias := keys.AppendPosition(e.p.recordIndexPrefix(g.Group, indexByID, r.name().hash()), pos)
		if err := e.v.Delete(alias); err != nil {
			return err
		}
	}
	return nil
}

// refuse rejects an event because of the holder of its name. An atomic request cannot be rejected
// once it has written an event, so the event then counts as a duplicate.
func (j *evaluation) refuse(f *fault.Error, holder located) {
	j.result = duplicateOf(holder)
	if j.mayReject {
		j.result = refusal(f)
	}
}

func duplicateOf(at located) Published {
	return Published{Outcome: OutcomeDuplicate, Position: at.now, Handle: at.handle}
}

func refusal(f *fault.Error) Published { return Published{Outcome: OutcomeRejected, Rejection: f} }

// OtherTask is the error for an event whose ID and key belong to a job of another task.
func OtherTask(id string) *fault.Error {
	return fault.New(fault.Invalid, "the ID %q belongs to a job of another task", id).
		WithRemedy("give each task its own IDs, or cancel that job first if it has not finished")
}

func dueWorkflow(id string) *fault.Error {
	return fault.New(fault.Invalid, "cannot replace the job %q with a workflow, because it is already due", id).
		WithRemedy("cancel the job and wait for its end, or use another ID")
}

func deadWorkflow(id string) *fault.Error {
	return fault.New(fault.Invalid, "the ID %q belongs to a dead workflow", id).
		WithRemedy("retry or purge that workflow, or use another ID")
}

func cancellingWorkflow(id string) *fault.Error {
	return fault.New(fault.Invalid, "the ID %q belongs to a workflow that must first clean up after its cancel", id).
		WithRemedy("cancel the workflow and wait for its end, purge it if it is dead, or use another ID")
}
