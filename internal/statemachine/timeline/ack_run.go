package timeline

// A run is a list of acks with one due time and consecutive sequence numbers, such as those for a
// batch that was published at once. No other position lies between them, so the cursor can pass a
// run without reading its events.

// minRun is the length from which one seek is cheaper than a step for each event.
const minRun = 16

// skipRun moves s.events to the last event of the run that starts at the current one, if any, and
// finishes the earlier acks of that run.
//
// The state is the same as after a step for each event, so no feature level is needed. But an ack
// inside a run has the outcome Done even if its event does not exist. s.skipsRuns must therefore be
// set only if nothing that is stored depends on that outcome, as records and transactions do.
func (s *settler) skipRun() error {
	n := s.runLength()
	if n < minRun {
		return nil
	}
	first, last := s.events.at, s.pending[n-1].pos
	// The cursor must end at an event, or it could pass a position that a later publish takes.
	if !s.events.jump(last) {
		s.skipsRuns = false // Each further event would try again.
		if s.events.err == nil {
			s.events.jump(first)
		}
		return s.events.err
	}
	for range n - 1 {
		s.finishFirst(Done)
	}
	return nil
}

// runLength returns the number of pending acks in the run that starts at the current event. A run
// ends before an ack that needs more than the outcome Done.
func (s *settler) runLength() (n int) {
	for pos := s.events.at; s.skipsRuns && n < len(s.pending); pos.Seq++ {
		w := &s.pending[n]
		marked := s.marks.ok && s.marks.at.Compare(pos) <= 0
		if w.pos != pos || w.failure != nil || marked || s.outdated(w, 0) {
			break
		}
		n++
	}
	return n
}
