package timeline

// "Waking parents" in RECORDS.md explains this file.

// Wake returns the write that ends this suspension of a workflow early.
func (w *RecordWrite) Wake() RecordWrite {
	return RecordWrite{
		Partition: w.Partition, Action: ActionWake, Event: w.Event, Group: w.Group, Generation: w.Generation,
		Suspension: Suspension{UntilMS: w.Suspension.UntilMS},
	}
}

// wakeParent ends a workflow's suspension, which the write identifies by its end. It has no effect
// if anything else delays the job by now, or if the job has ended.
func (s *groupWriter) wakeParent(w *RecordWrite) error {
	r, err := s.records().get(w.Event.Position)
	if err != nil {
		return err
	}
	if r == nil || !r.wakesOnChange || r.wakeMS != w.Suspension.UntilMS {
		return nil
	}
	return s.endSuspension(r)
}
