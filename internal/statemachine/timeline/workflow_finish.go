package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/history"
)

// This file keeps a workflow from ending before it has read the signals that have a start.
// RECORDS.md explains the rules.

// Finish states what the run of a workflow has read when its function returns.
type Finish struct {
	Run     uint32   // the number of earlier runs
	Signals []uint32 // the indexes of the signals that the run has received
}

// anyBelow reports whether the indexes include one of the first `count` signals.
func anyBelow(indexes []uint32, count uint32) bool {
	return slices.ContainsFunc(indexes, func(index uint32) bool { return index < count })
}

// ErrSignalsUnread explains the outcome SignalsUnread. Dead letters store its text.
func ErrSignalsUnread() *fault.Error {
	return fault.New(fault.Invalid,
		"the workflow has started again for a signal from signalOrStart, and has returned without receiving it").
		WithRemedy("deploy code that receives the signal after its last step and retry the job, " +
			"or discard the signal with a forced cancel")
}

// ErrSignalsShared explains the outcome SignalsShared. Dead letters store its text.
func ErrSignalsShared() *fault.Error {
	return fault.New(fault.Invalid, "cannot delete the workflow's signals, because another group runs it too").
		WithRemedy("give workflows that restart a topic with only one group")
}

// divertFinish restarts a workflow that returns while a signal with a start is unread, or makes it
// dead. It returns 0 if the write is to be applied as any other finish.
func (s *groupWriter) divertFinish(w *RecordWrite) (Outcome, error) {
	r, _, err := s.open(w.Event.Position)
	if err != nil {
		return 0, err
	}
	// A cancel discards the signals. A new run would only receive that cancel, and end as
	// cancelled although the work of this run stands.
	if r == nil || r.cancelling {
		return 0, nil
	}
	start, unread, err := s.firstUnreadStart(r, w.Finish)
	if err != nil {
		return 0, err
	}
	if start == nil {
		return 0, nil
	}
	if r.carried > 0 && !anyBelow(w.Finish.Signals, r.carried) {
		return s.giveUp(w, r, SignalsUnread, ErrSignalsUnread())
	}

	restart := *w
	restart.Rewrite = &Rewrite{
		Seen: r.entries, Entries: [][]byte{history.RestartEntry(w.Finish.Run+1, start)}, Signals: w.Finish.Signals,
	}
	outcome, err := s.rewrite(&restart)
	if err != nil {
		return 0, err
	}
	if outcome == SignalsShared {
		return s.giveUp(w, r, SignalsShared, ErrSignalsShared())
	}
	if outcome != Done {
		return outcome, nil
	}
	r, err = s.records().get(r.position)
	if err != nil {
		return 0, err
	}
	r.carried = unread
	return Restarted, s.records().put(r)
}

// firstUnreadStart returns the start of the oldest unread signal that has one, or nil. It also
// counts all unread signals.
func (s *groupWriter) firstUnreadStart(r *jobRecord, f *Finish) (start []byte, unread uint32, err error) {
	record, err := s.p.readRecord(s.v, noGroup, r.handle)
	if err != nil {
		return nil, 0, err
	}
	signals, err := s.p.readEntries(s.v, noGroup, record)
	if err != nil {
		return nil, 0, err
	}
	for _, signal := range signals {
		if slices.Contains(f.Signals, signal.Number) {
			continue
		}
		unread++
		if start == nil {
			start = signal.Start
		}
	}
	return start, unread, nil
}

// giveUp makes a job dead instead of finishing it, and returns the given outcome.
func (s *groupWriter) giveUp(w *RecordWrite, r *jobRecord, outcome Outcome, cause *fault.Error) (Outcome, error) {
	failure := Failure{
		Position: r.position, Kind: FailureGiveUp, Attempt: w.Attempt, Member: w.Member,
		DelayMS: NoAttemptsLeft, // The function has not given up, so its key must wait.
		Error:   cause.Text + "; " + cause.Remedy,
	}
	outcomes, err := s.settleAndReport(nil, nil, []Failure{failure})
	if err != nil {
		return 0, err
	}
	if outcomes[0] != Dead {
		return outcomes[0], nil
	}
	r.carried = 0 // A retry replays this run to its end, and must then get a new run.
	return outcome, s.putWithAttempt(r, w.Execution.endedAt(s.clockMS, AttemptFailed, failure.Error))
}

// finishedInSomeGroup reports whether a group has run a job to its end. Other groups may still hold
// the event, but no finish would follow to restart the job in that group.
func (w *recordWriter) finishedInSomeGroup(p *partition, groups []Group, e *Event) (bool, error) {
	for i := range groups {
		r, err := p.readRecord(w.v, groups[i].Group, e.Position)
		if err != nil {
			return false, err
		}
		if !r.written() {
			continue
		}
		state, err := p.deliveryState(w.v, &groups[i], e.Position)
		if err != nil {
			return false, err
		}
		if state.DeliveryState == Acked {
			return true, nil
		}
	}
	return false, nil
}
