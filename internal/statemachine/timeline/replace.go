package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Of the events with one ID, the newest wins. "Replacements" in DESIGN.md explains this file.

// unfinishedEventAt returns the event at pos if a group has yet to ack or dead-letter it, and
// otherwise nil.
func (p *partition) unfinishedEventAt(r storage.Reader, g *Group, pos base.Position) (*Event, error) {
	state, err := p.deliveryState(r, g, pos)
	if err != nil {
		return nil, err
	}
	if state.DeliveryState != Unsettled && state.DeliveryState != Retried {
		return nil, nil
	}
	e, ok, err := RetriedEvent(r, p.id, g.Group, pos)
	if err != nil {
		return nil, err
	}
	if !ok || e.Flags.Withdrawn() {
		return nil, nil
	}
	return &e, nil
}

// FirstUnfinished returns the first of some due events that a group has yet to ack or dead-letter,
// or the zero position.
func FirstUnfinished(r storage.Reader, id base.PartitionID, g *Group, events []base.Position) (base.Position, error) {
	p := newPartition(id)
	for _, pos := range events {
		e, err := p.unfinishedEventAt(r, g, pos)
		if err != nil {
			return base.Position{}, err
		}
		if e != nil {
			return pos, nil
		}
	}
	return base.Position{}, nil
}

// Obsolete reports whether a group must not start another attempt of an event, because it was
// replaced. A job with a stored step may be half done, so it keeps its attempts.
func Obsolete(r storage.Reader, id base.PartitionID, g *Group, e *Event) (bool, error) {
	replaced := e.Flags&FlagReplaced != 0
	if !replaced || g.RecordBytes == 0 {
		return replaced, nil
	}
	record, err := newPartition(id).readRecord(r, g.Group, e.Position)
	if err != nil {
		return false, err
	}
	return !record.started(), nil
}

// newestWithName returns the newest event with a name, or nil. Once the name has expired, it finds
// only an event that is unfinished or dead.
func (a *publisher) newestWithName(name jobName) (*Event, error) {
	if taken, ok := a.taken[name]; ok {
		ev, err := a.eventAt(taken.now)
		if err != nil || ev != nil || !taken.cancelled {
			return ev, err
		}
		return a.leftoverPredecessor(name)
	}
	for _, e := range slices.Backward(a.expired) {
		if e.name == name {
			return a.eventAt(e.entry.now)
		}
	}
	return a.searchUnfinished(name)
}

// leftoverPredecessor returns the newest replaced event with a name that is still unfinished, or
// nil. A job that a cancel has spared can be deleted while its own predecessor runs.
func (a *publisher) leftoverPredecessor(name jobName) (*Event, error) {
	groups, err := a.p.liveGroups(a.v)
	if err != nil {
		return nil, err
	}
	return a.p.replacedWithName(a.v, groups, name)
}

// searchUnfinished returns the newest event with a name that is unfinished or dead, or nil.
func (a *publisher) searchUnfinished(name jobName) (*Event, error) {
	groups, err := a.p.liveGroups(a.v)
	if err != nil {
		return nil, err
	}
	return a.p.unfinishedWithName(a.v, groups, name)
}

// wouldReplace reports whether a replacement with this name finds a job that is unfinished or dead.
func (a *publisher) wouldReplace(name jobName) (bool, error) {
	old, err := a.newestWithName(name)
	if err != nil {
		return false, err
	}
	if old == nil {
		return false, nil
	}
	groups, err := a.p.liveGroups(a.v)
	if err != nil {
		return false, err
	}
	return a.p.mayRun(a.v, groups, old)
}

// replace makes ev the successor of the events with its name, and reports whether one of them was
// unfinished or dead. The caller must then add ev.
func (a *publisher) replace(name jobName, ev *Event) (replaced bool, err error) {
	old, err := a.newestWithName(name)
	if err != nil {
		return false, err
	}
	if err := a.free(name); err != nil {
		return false, err
	}
	if old == nil {
		return false, a.succeed(ev, nil)
	}
	if !old.mutable(a.clockMS) {
		return a.succeedDue(ev, old)
	}
	if old.Position.DueMS <= a.clockMS {
		a.freed = append(a.freed, old.Position)
	}
	if err := a.remove(old, len(appendEvent(nil, old))); err != nil {
		return false, err
	}
	ev.Handle = old.Handle
	return true, a.succeed(ev, old.Predecessors)
}

// replaceAtCommit is replace for a transaction. `removed` is the pending event that the transaction
// has locked and removed, or the zero Event. A due event needs no lock, which would delay its ack.
func (a *publisher) replaceAtCommit(ev, removed *Event) error {
	if removed.Position != (base.Position{}) {
		return a.succeed(ev, removed.Predecessors)
	}
	old, err := a.newestWithName(a.nameOf(ev.MessageID, ev.OrderingKey))
	if err != nil {
		return err
	}
	if old == nil || old.mutable(a.clockMS) { // A prewrite below ReplaceLevel can miss such an event.
		return a.succeed(ev, nil)
	}
	_, err = a.succeedDue(ev, old)
	return err
}

// succeedDue is like replace, for a newest event that may have been delivered.
func (e *editor) succeedDue(ev, old *Event) (replaced bool, err error) {
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return false, err
	}
	replaced, err = e.p.mayRun(e.v, groups, old)
	if err != nil {
		return false, err
	}
	return replaced, e.succeed(ev, append(old.Predecessors, old.Position))
}

// succeed makes ev replace some earlier events, which must be due and in order. Those that may be
// running become its predecessors.
//
// A group delivers an event only after its predecessors, so only the first that it has not
// finished can be running. The others are cancelled at once, which keeps the list short.
func (e *editor) succeed(ev *Event, earlier []base.Position) error {
	ev.Flags |= FlagReplacement
	if len(earlier) == 0 {
		return nil
	}
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return err
	}
	mayBeRunning := make([]base.Position, len(groups))
	for i := range groups {
		mayBeRunning[i], err = FirstUnfinished(e.v, e.p.id, &groups[i], earlier)
		if err != nil {
			return err
		}
	}
	for _, pos := range earlier {
		if slices.Contains(mayBeRunning, pos) {
			ev.Predecessors = append(ev.Predecessors, pos)
			err = e.flagReplaced(pos)
		} else {
			err = e.cancelReplaced(pos)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// eventAt returns the event at pos, or a copy that has outlived it, or nil.
func (e *editor) eventAt(pos base.Position) (*Event, error) {
	ev, err := e.p.findEvent(e.v, e.clockMS, &Ref{Position: pos})
	if err != nil {
		return nil, err
	}
	if ev == nil || ev.Position != pos {
		return nil, nil
	}
	return ev, nil
}

// flagReplaced sets FlagReplaced on an event that may be running, and on its copies.
func (e *editor) flagReplaced(pos base.Position) error {
	ev, err := e.eventAt(pos)
	if err != nil {
		return err
	}
	if ev == nil || ev.Flags&FlagReplaced != 0 {
		return nil
	}
	ev.Flags |= FlagReplaced
	if err := e.p.rewriteFlags(e.v, ev); err != nil {
		return err
	}
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return err
	}
	for _, g := range groups {
		s := newSettler(e.Env, e.p, &g)
		if err := s.noteReplacement(ev); err != nil {
			return err
		}
		if s.g == g {
			continue
		}
		if err := e.p.writeGroup(e.v, &s.g); err != nil {
			return err
		}
	}
	e.report(e.p.id, Changed{ResultCancelling, pos})
	return nil
}

// rewriteFlags stores the new flags of an event, unless retention has deleted it.
func (p *partition) rewriteFlags(v storage.View, e *Event) error {
	_, stored, err := v.Get(p.eventKey(e.Position))
	if err != nil {
		return err
	}
	if !stored {
		return nil
	}
	return v.Set(p.eventKey(e.Position), appendEvent(nil, e))
}

// noteReplacement updates a group's retry entry or dead letter of an event that was just replaced.
// It ends the backoff of an obsolete event, so that the leader discards that at once. It cannot
// discard the event itself, because a delivery may have begun since the command was proposed.
func (s *settler) noteReplacement(e *Event) error {
	state, err := s.p.deliveryState(s.v, &s.g, e.Position)
	if err != nil {
		return err
	}
	if state.DeliveryState == DeadLettered {
		return s.cancelInGroup(e.Position)
	}
	if state.DeliveryState != Retried {
		return nil
	}
	entry, _, err := s.p.readRetry(s.v, s.g.Group, e.Position)
	if err != nil {
		return err
	}
	obsolete, err := Obsolete(s.v, s.p.id, &s.g, e)
	if err != nil {
		return err
	}
	if obsolete {
		entry.NotBeforeMS = min(entry.NotBeforeMS, s.clockMS)
	}
	if entry.Event != "" {
		entry.Event = string(appendEvent(nil, e))
	}
	return s.putRetry(&entry, true)
}

// cancelInGroup marks the group's record and dead letters of an event as cancelled.
func (s *settler) cancelInGroup(pos base.Position) error {
	if err := s.cancelRecord(pos); err != nil {
		return err
	}
	if err := s.unblockCopies(pos); err != nil {
		return err
	}
	return s.p.cancelCopies(s.v, &s.g, pos)
}

// cancelReplaced cancels a due event, unless all groups have finished it.
func (e *editor) cancelReplaced(pos base.Position) error {
	ev, err := e.eventAt(pos)
	if err != nil {
		return err
	}
	if ev == nil {
		return nil
	}
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return err
	}
	mayRun, err := e.p.mayRun(e.v, groups, ev)
	if err != nil {
		return err
	}
	if !mayRun {
		return nil
	}
	ev.Flags |= FlagCancelled
	if err := e.p.rewriteFlags(e.v, ev); err != nil {
		return err
	}
	e.report(e.p.id, Changed{ResultDelivered, pos})
	return e.releaseGroups([]base.Position{pos})
}

// cancelPredecessors cancels the events that a cancelled event has replaced. Their ID names only
// the newest one, so no later cancel could reach them.
func (e *editor) cancelPredecessors(cancelled *Event) error {
	for _, pos := range cancelled.Predecessors {
		if err := e.cancelReplaced(pos); err != nil {
			return err
		}
	}
	return nil
}

// discard ends an obsolete event whose delivery has failed. `listed` is true if it is in the retry
// list.
func (s *settler) discard(e *Event, listed bool) error {
	if err := s.endReplaced(e); err != nil {
		return err
	}
	if !listed {
		return nil
	}
	return s.removeRetry(e.Position)
}

// endReplaced makes a replaced event count as cancelled in a group where its last attempt has
// failed, so that no redrive can undo its successor's work. The last such group cancels the event.
func (s *settler) endReplaced(e *Event) error {
	if err := s.cancelInGroup(e.Position); err != nil {
		return err
	}
	// The next leader would take the assignment of a cancelled event for a running delivery.
	if err := s.v.Delete(s.p.assignmentKey(s.g.Group, e.Position)); err != nil {
		return err
	}
	groups, err := s.p.liveGroups(s.v)
	if err != nil {
		return err
	}
	for i := range groups {
		if groups[i].Group == s.g.Group {
			continue
		}
		unfinished, err := s.p.unfinishedEventAt(s.v, &groups[i], e.Position)
		if err != nil {
			return err
		}
		if unfinished != nil {
			return nil
		}
	}
	e.Flags |= FlagCancelled
	return s.p.rewriteFlags(s.v, e)
}
