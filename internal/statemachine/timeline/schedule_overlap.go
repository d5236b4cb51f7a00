package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// publishUnlessOverlapping publishes or skips a run of a schedule with NoOverlap, and updates s.
func (a *planner) publishUnlessOverlapping(s *Schedule, runMS int64) error {
	overlaps, err := a.unfinished(s.LastRun)
	if err != nil {
		return err
	}
	if overlaps {
		s.Skipped++
		a.result.Overlapping++
		return nil
	}
	s.LastRun, err = a.publish(s, runMS)
	if err != nil {
		return err
	}
	if runMS == s.PlannedMS {
		s.Pending = s.LastRun
	}
	return nil
}

// unfinished reports whether some holding group has yet to finish a run. A dead run counts as
// finished, because one failure must not stop a schedule until an operator intervenes.
func (a *planner) unfinished(handle base.Position) (bool, error) {
	if handle == (base.Position{}) {
		return false, nil
	}
	run, err := a.p.findEvent(a.v, a.clockMS, &Ref{Position: handle})
	if err != nil {
		return false, err
	}
	if run == nil || run.Flags.Withdrawn() {
		return false, nil
	}
	groups, err := a.p.holdingGroups(a.v)
	if err != nil {
		return false, err
	}
	if a.rules.jobHeaders {
		end, err := a.p.lapseOf(a.v, groups, run, a.clockMS-lapseDelayMS)
		if err != nil || end != notLapsed {
			return false, err
		}
	}
	if len(groups) == 0 {
		return true, nil // Otherwise the runs would pile up for the topic's first group.
	}
	states, err := a.p.deliveryStates(a.v, groups, run.Position)
	return slices.ContainsFunc(states, GroupState.isOpen), err
}
