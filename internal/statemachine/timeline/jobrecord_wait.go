package timeline

// No wake-up is lost, because a signal and a suspension each look for the other in their own
// command. Whichever comes second makes the job ready.

// checkWait ends a sleep or a wait if it is over, and returns its outcome. The decision is stored,
// so that all attempts see the same.
func (s *groupWriter) checkWait(r *jobRecord, e *Entry) (Outcome, error) {
	before := e.State
	elapsed := e.UntilMS != 0 && e.UntilMS <= s.clockMS
	if e.State == EntrySleeping && elapsed {
		e.State = EntrySlept
	}
	if e.State == EntryWaiting {
		signal, err := s.p.readEntry(s.v, noGroup, r.handle, e.Name)
		if err != nil {
			return 0, err
		}
		switch {
		case signal != nil && (e.UntilMS == 0 || signal.AtMS <= e.UntilMS):
			e.State = EntrySignalled
		case elapsed:
			// A transaction may have committed the signal in time.
			held, err := s.parent.locked(s.p, s.p.recordLockKey(noGroup, r.handle))
			if err != nil {
				return 0, err
			}
			if held {
				return Locked, nil
			}
			e.State = EntryTimedOut
		}
	}
	if e.State == before {
		return waitOutcomes[e.State], nil
	}
	return waitOutcomes[e.State], s.records().putEntry(r, e)
}

var waitOutcomes = [...]Outcome{
	EntryValue:     Duplicate,
	EntrySleeping:  Waiting,
	EntrySlept:     Elapsed,
	EntryWaiting:   Waiting,
	EntrySignalled: Signalled,
	EntryTimedOut:  Elapsed,
}

// suspensionMS returns the time until the first of a suspension's waits is over.
func (s *groupWriter) suspensionMS(w pendingWrite) (int64, error) {
	if w.record == nil {
		return 0, nil
	}
	if w.Action == ActionSuspendWorkflow {
		return s.workflowSuspensionMS(w.record, &w.Suspension)
	}
	delay := int64(MaxWaitMS)
	if w.DurationMS >= 0 {
		delay = min(delay, w.DurationMS)
	}
	for _, name := range w.Awaited {
		e, err := s.records().entry(w.record, name)
		if err != nil {
			return 0, err
		}
		if e == nil {
			return 0, nil
		}
		outcome, err := s.checkWait(w.record, e)
		if err != nil {
			return 0, err
		}
		if outcome != Waiting {
			return 0, nil
		}
		if e.UntilMS != 0 {
			delay = min(delay, e.UntilMS-s.clockMS)
		}
	}
	return delay, nil
}

// endSuspension makes a job ready if its last suspension still delays it.
func (s *groupWriter) endSuspension(r *jobRecord) error {
	entry, _, err := s.p.readRetry(s.v, s.g.Group, r.position)
	if err != nil {
		return err
	}
	suspended := entry.Snoozed && entry.NotBeforeMS == r.wakeMS && r.wakeMS > s.clockMS
	if !suspended {
		return nil
	}
	entry.NotBeforeMS = s.clockMS
	return s.updateRetry(&entry)
}
