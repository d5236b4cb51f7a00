package timeline

import "github.com/almanacdb/almanac/internal/core/base"

// askToCancel flags a workflow in the groups that have started it and can still clean up. It
// reports whether there is such a group.
func (e *editor) askToCancel(pos base.Position) (asked bool, err error) {
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return false, err
	}
	for _, g := range groups {
		s := newSettler(e.Env, e.p, &g)
		r, err := s.startedRecord(pos)
		if err != nil {
			return false, err
		}
		if r == nil {
			continue
		}
		asked = true
		if err := s.flagCancelling(r); err != nil {
			return false, err
		}
		if s.g == g {
			continue
		}
		if err := e.p.writeGroup(e.v, &s.g); err != nil {
			return false, err
		}
	}
	return asked, nil
}

// startedRecord returns the record of a job that has a step and can still clean up, and otherwise
// nil. A dead job can, because a retry repeats its failed cleanup.
func (s *settler) startedRecord(pos base.Position) (*jobRecord, error) {
	r, err := s.records().get(pos)
	if err != nil {
		return nil, err
	}
	if r == nil || r.outcome != 0 || r.entries == 0 {
		return nil, nil
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if err != nil {
		return nil, err
	}
	awaitsRetry := s.rules.keepDeadWorkflows || (r.cancelling && s.rules.keepFailedCleanups)
	if state.DeliveryState == Acked || (state.DeliveryState == DeadLettered && !awaitsRetry) {
		return nil, nil
	}
	return r, nil
}

// flagCancelling flags a record, and ends its job's suspension, snooze or backoff. A repeated
// cancel changes nothing, or it would use up the attempts of the cleanup.
func (s *settler) flagCancelling(r *jobRecord) error {
	if r.cancelling {
		return nil
	}
	r.cancelling = true
	if err := s.records().put(r); err != nil {
		return err
	}
	entry, _, err := s.p.readRetry(s.v, s.g.Group, r.position)
	if err != nil {
		return err
	}
	if entry.NotBeforeMS <= s.clockMS {
		return nil
	}
	entry.NotBeforeMS = s.clockMS
	return s.putRetry(&entry, true)
}

// completeCancel repeats the cancel of a workflow that one group has just ended with ActionCancel.
// That cancels the event, unless another group still has to clean up. The group's ack has shown
// that no transaction has locked the event.
func (w *recordWriter) completeCancel(write *RecordWrite) error {
	e := newEditor(w.Env)
	e.rules.workflows = true // A restored range can have a cancelling workflow below WorkflowLevel.
	e.completesCancel = true
	changes, err := e.cancelAll(write.Partition, []Ref{write.Event})
	if err != nil {
		return err
	}
	w.effects.Cancelled = append(w.effects.Cancelled, CancelResults{write.Partition, changes})
	return nil
}
