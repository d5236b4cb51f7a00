package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

func TestNoOverlapSkipsARunWhileThePreviousOneIsUnfinished(t *testing.T) {
	type action func(*scheduled, *waitingWorld)
	first, partitions := pos(1000, 0), []base.PartitionID{testPartition}
	answer := func(kind FailureKind) action {
		return func(_ *scheduled, w *waitingWorld) { w.answer(first, kind) }
	}
	change := func(op ScheduleOp) action {
		return func(s *scheduled, w *waitingWorld) {
			s.everyMS = 500
			s.change(w.nowMS, op, "b", ResultUpdated)
		}
	}
	addGroup := func(start StartRule) action {
		return func(_ *scheduled, w *waitingWorld) {
			w.check(ApplyCreateGroup(w.env(),
				&CreateGroup{Group: 2, Start: Start{Rule: start}, Partitions: partitions}))
		}
	}
	markWorkers := func(_ *scheduled, w *waitingWorld) {
		w.check(ApplyCreateGroup(w.env(), &CreateGroup{
			Group: 1, Start: Start{Rule: StartEarliest}, Policy: Policy{HoldsIDs: true}, Partitions: partitions,
		}))
	}
	deleteGroup := func(_ *scheduled, w *waitingWorld) {
		w.check(ApplyChangeGroup(w.env(), &ChangeGroup{Group: 1, Delete: true, Partitions: partitions}))
	}
	cancel := func(_ *scheduled, w *waitingWorld) {
		_, err := ApplyCancel(w.env(),
			&Cancel{Partition: testPartition, Events: []Ref{{Position: first}}})
		w.check(err)
	}
	expire := func(s *scheduled, w *waitingWorld) {
		w.pass(3 * oneDayMS)
		s.wantEvents()
	}
	reset := func(_ *scheduled, w *waitingWorld) { w.reset(Start{Rule: StartLatest}, false) }
	askToCancel := func(_ *scheduled, w *waitingWorld) {
		w.workflows = true
		w.want(Done, first, RecordWrite{Action: ActionStep, Name: "#0"})
		w.cancel(Ref{Position: first}, false)
	}
	cleanUp := func(_ *scheduled, w *waitingWorld) { w.want(Done, first, RecordWrite{Action: ActionCancel}) }
	finish, sleep := answer(0), answer(FailureSnooze)

	for name, test := range map[string]struct {
		actions []action
		skipped int
	}{
		"ready or running":              {nil, 1},
		"finished":                      {[]action{finish}, 0},
		"finished and expired":          {[]action{finish, expire}, 0},
		"in its backoff":                {[]action{answer(FailureNack)}, 1},
		"asleep":                        {[]action{sleep}, 1},
		"asleep beyond the retention":   {[]action{sleep, expire}, 1},
		"dead":                          {[]action{answer(FailureGiveUp)}, 0},
		"cancelled":                     {[]action{cancel}, 0},
		"cancelled in its sleep":        {[]action{sleep, expire, cancel}, 0},
		"cancelling":                    {[]action{askToCancel}, 1},
		"cleaned up":                    {[]action{askToCancel, cleanUp}, 0},
		"dropped by a reset":            {[]action{reset}, 0},
		"finished by one of two groups": {[]action{addGroup(StartEarliest), finish}, 1},
		"finished by the workers":       {[]action{addGroup(StartEarliest), markWorkers, finish}, 0},
		"without a group":               {[]action{deleteGroup}, 1},
		"cancelled without a group":     {[]action{deleteGroup, cancel}, 0},
		"before the group's start":      {[]action{deleteGroup, addGroup(StartLatest)}, 0},
		"from an earlier rule":          {[]action{change(PutSchedule)}, 1},
		"from before a pause":           {[]action{change(PauseSchedule), change(ResumeSchedule)}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWaitingWorld(t, newView(t), Policy{})
			s := &scheduled{T: t, v: w.v, policy: w.policy, everyMS: 1000, noOverlap: true, headers: workflowHeaders}
			s.change(500, PutSchedule, "a", ResultCreated)
			s.apply(1000, s.plan(1000, 1000))
			for _, act := range test.actions {
				act(s, w)
			}
			nextMS := w.nowMS + 1000
			got := s.apply(nextMS, s.plan(nextMS, nextMS))
			if int(got.Overlapping) != test.skipped || len(got.Published) != 1-test.skipped || got.Skipped != 0 {
				t.Errorf("got %+v, want %d overlapping runs", got, test.skipped)
			}
			w.records(keys.FamilyTimer)
		})
	}
}

func TestNoOverlapReplacesThePendingRunAndPublishesOneOverdueRun(t *testing.T) {
	s := newScheduled(t)
	s.apply(500, s.plan(500, 1000))
	s.noOverlap = true
	s.change(600, PutSchedule, "a", ResultUpdated)
	s.change(600, PutSchedule, "a", ResultUnchanged)
	s.wantEvents()
	s.apply(3000, s.plan(3000, 1000, 2000, 3000))
	s.wantEvents("1000@3000:a")
	s.noOverlap = false
	s.change(3100, PutSchedule, "a", ResultUpdated)
	s.apply(3100, s.plan(3100, 4000))
	s.wantEvents("1000@3000:a", "4000@4000:a")
}

func TestNoOverlapExcludesCatchUp(t *testing.T) {
	want(t, (&Definition{CatchUp: true, NoOverlap: true}).Check("s"), fault.Invalid)
}
