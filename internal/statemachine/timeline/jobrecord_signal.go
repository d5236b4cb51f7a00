package timeline

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
)

// signal stores a signal, and wakes the jobs that wait for it. If no group is left to read it, it
// stores nothing and returns Already.
func (w *recordWriter) signal(write *RecordWrite) (Outcome, error) {
	ed := newEditor(w.Env)
	if err := ed.open(write.Partition); err != nil {
		return 0, err
	}
	// A committed transaction may be about to publish the event.
	held, err := w.locked(ed.p, ed.p.idLockKey(write.Event.MessageID))
	if err != nil {
		return 0, err
	}
	if held {
		return Locked, nil
	}
	groups, err := ed.p.liveGroups(w.v)
	if err != nil {
		return 0, err
	}
	pos, event, err := ed.p.resolveJob(w.v, w.clockMS, w.atLevel(&write.Event))
	if err != nil {
		return 0, err
	}
	if pos == (base.Position{}) {
		return NotFound, nil
	}
	if event == nil {
		return Already, nil
	}
	held, err = w.locked(ed.p, ed.p.recordLockKey(noGroup, event.Handle))
	if err != nil {
		return 0, err
	}
	if held {
		return Locked, nil
	}
	r, err := ed.signals().get(event.Handle)
	if err != nil {
		return 0, err
	}
	if r == nil {
		r = &jobRecord{position: event.Handle, handle: event.Handle, checkMS: w.clockMS + checkIntervalMS}
	}
	signal := write.newEntry(w.signalTime(write))
	// An earlier attempt of the request may have used the plain name, below WorkflowLevel.
	first, err := ed.signals().entry(r, signal.Name)
	if err != nil {
		return 0, err
	}
	if !write.resends(first) && w.rules.workflows && IsWorkflow(event.Headers) {
		signal.Name = write.repeatableName(r.entries)
		first, err = ed.signals().entry(r, signal.Name)
		if err != nil {
			return 0, err
		}
	}
	switch {
	case write.resends(first):
		return Done, nil
	case first != nil:
		return Duplicate, nil
	}
	deleted, err := ed.signalWasDeleted(write.Sender)
	if err != nil {
		return 0, err
	}
	if deleted {
		return Done, nil
	}
	readers := groups
	if w.rules.rejectLateSignals && IsWorkflow(event.Headers) {
		// A group that only watches a queue must not hide that the workers have ended the job.
		readers, err = ed.p.holdingGroups(w.v)
		if err != nil {
			return 0, err
		}
	}
	mayRun, err := ed.p.mayRun(w.v, readers, event)
	if err != nil {
		return 0, err
	}
	if !mayRun {
		return Already, nil
	}
	if write.Start != nil {
		finished, err := w.finishedInSomeGroup(ed.p, groups, event)
		if err != nil {
			return 0, err
		}
		if finished {
			return Already, nil
		}
	}
	outcome, err := ed.signals().add(r, signal)
	if err != nil {
		return 0, err
	}
	if err := ed.close(); err != nil {
		return 0, err
	}
	if outcome != Done {
		return outcome, nil
	}
	return Done, w.wakeAll(ed.p, groups, event.Position, write.Name)
}

// signalTime returns the time that decides whether a signal beats a timeout. It can precede the
// time of an earlier signal, so only their numbers order the signals of an event.
func (w *recordWriter) signalTime(write *RecordWrite) int64 {
	arrivalMS := cmp.Or(w.committed.Millis(), w.clockMS)
	if write.SentMS == 0 {
		return arrivalMS
	}
	return min(write.SentMS, arrivalMS)
}

// resends reports whether the write's request has stored a signal, which may be nil.
func (w *RecordWrite) resends(signal *Entry) bool {
	return signal != nil && signal.Sender == w.Sender && w.Sender != base.RequestID{}
}

func (w *recordWriter) wakeAll(p *partition, groups []Group, pos base.Position, name string) error {
	for _, g := range groups {
		s := w.forGroup(p, g)
		if err := s.wake(pos, name); err != nil {
			return err
		}
		if s.g == g {
			continue
		}
		if err := p.writeGroup(w.v, &s.g); err != nil {
			return err
		}
	}
	return nil
}

// wake ends a job's wait for a signal that has arrived, and its suspension.
func (s *groupWriter) wake(pos base.Position, name string) error {
	r, err := s.records().get(pos)
	if err != nil {
		return err
	}
	if r == nil || r.outcome != 0 {
		return nil
	}
	if r.wakesOnChange {
		return s.endSuspension(r)
	}
	wait, err := s.records().entry(r, name)
	if err != nil {
		return err
	}
	if wait == nil || wait.State != EntryWaiting {
		return nil
	}
	if _, err := s.checkWait(r, wait); err != nil {
		return err
	}
	return s.endSuspension(r)
}
