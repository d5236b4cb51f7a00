package timeline

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// scheduled is a partition with one schedule, named "s".
type scheduled struct {
	*testing.T
	v         storage.View
	policy    base.TopicPolicy
	level     uint32
	everyMS   int64
	noOverlap bool
	headers   []Header
	ticks     base.Timestamp // makes the timestamps of one millisecond distinct
}

func newScheduled(t *testing.T) *scheduled {
	s := &scheduled{T: t, v: newView(t), policy: keyIndexed, level: ForgetMovesLevel, everyMS: 1000}
	s.change(500, PutSchedule, "a", ResultCreated)
	return s
}

func (s *scheduled) env(clockMS int64) Env { return NewEnv(s.v, at(clockMS), &s.policy, s.level, true) }

func (s *scheduled) try(clockMS int64, op ScheduleOp, payload string) (Changed, error) {
	s.ticks++
	return ApplyChangeSchedule(s.env(clockMS), at(clockMS)+s.ticks, &ChangeSchedule{
		Partition: testPartition, Name: "s", Op: op,
		Definition: Definition{
			Rule: recur.Rule{EveryMS: s.everyMS}, Headers: s.headers, Payload: []byte(payload), NoOverlap: s.noOverlap,
		},
	})
}

func (s *scheduled) change(clockMS int64, op ScheduleOp, payload string, want ChangeResult) {
	s.Helper()
	if got, err := s.try(clockMS, op, payload); err != nil || got.Result != want {
		s.Fatalf("operation %d at %d: %+v, %v; want result %d", op, clockMS, got, err, want)
	}
}

// plan returns the Plan that a leader would propose to publish the given runs.
func (s *scheduled) plan(clockMS int64, runsMS ...int64) *Plan {
	s.Helper()
	p := &Plan{ClockMS: clockMS}
	_, err := ScanUnplanned(s.v, testPartition, 0, clockMS, func(found *Schedule) bool {
		step := PlanStep{found.Name, found.Version, found.PlannedMS, runsMS[len(runsMS)-1], runsMS, 0}
		p.Batches = append(p.Batches, PlanBatch{testPartition, []PlanStep{step}})
		return true
	})
	if err != nil || len(p.Batches) != 1 {
		s.Fatalf("%d schedules need a plan at %d: %v", len(p.Batches), clockMS, err)
	}
	return p
}

func (s *scheduled) apply(clockMS int64, p *Plan) Planned {
	s.Helper()
	planned, err := ApplyPlan(s.env(clockMS), at(clockMS), p)
	if err != nil {
		s.Fatal(err)
	}
	return planned
}

// wantEvents compares the partition's events with a list of "scheduled time@due time:payload".
func (s *scheduled) wantEvents(want ...string) {
	s.Helper()
	var got []string
	events, err := newPartition(testPartition).events(s.v, base.Position{}, endOf(math.MaxInt64))
	if err != nil {
		s.Fatal(err)
	}
	defer events.Close()
	for ; events.ok; events.next() {
		value, _ := events.value()
		e, err := decodeEvent(events.at, value)
		if err != nil || string(e.OrderingKey) != "s" || e.MessageID != "" || string(e.Headers[0].Value) != "s" {
			s.Fatalf("%+v, %v", e, err)
		}
		got = append(got, fmt.Sprintf("%s@%d:%s", e.Headers[1].Value, e.Position.DueMS, e.Payload))
	}
	if !slices.Equal(got, want) {
		s.Errorf("the events are %q, want %q", got, want)
	}
}

func TestPlanPublishesEachRunOnce(t *testing.T) {
	s := newScheduled(t)
	s.policy.QuotaBytes, s.policy.MaxHorizonMS = 1, 1
	first := s.plan(500, 1000)
	s.apply(500, first)
	s.apply(600, first)
	late := s.plan(3500, 2000, 3000, 4000)
	s.apply(3500, late)
	s.apply(3500, first)
	s.apply(3600, late)
	s.wantEvents("1000@1000:a", "2000@3500:a", "3000@3500:a", "4000@4000:a")
}

// Each change here leaves PlannedMS as it was, so only the version reveals it.
func TestPlanOfAnEarlierVersionHasNoEffect(t *testing.T) {
	for name, changes := range map[string][]ScheduleOp{
		"pause": {PauseSchedule}, "put": {PutSchedule}, "recreate": {DeleteSchedule, PutSchedule},
	} {
		t.Run(name, func(t *testing.T) {
			s := newScheduled(t)
			stale := s.plan(500, 1000)
			for _, op := range changes {
				if _, err := s.try(500, op, "b"); err != nil {
					t.Fatal(err)
				}
			}
			s.apply(500, stale)
			s.wantEvents()
		})
	}
}

func TestPlanFromBeforeAnOutageHasNoEffect(t *testing.T) {
	s := newScheduled(t)
	s.apply(600_000, s.plan(500, 1000))
	s.wantEvents()
}

func TestChangeScheduleDeletesOnlyThePendingRun(t *testing.T) {
	s := newScheduled(t)
	s.apply(500, s.plan(500, 1000))
	s.change(600, PutSchedule, "a", ResultUnchanged)
	s.change(600, ResumeSchedule, "", ResultUnchanged)
	s.wantEvents("1000@1000:a")
	s.change(600, PauseSchedule, "", ResultUpdated)
	s.change(700, PutSchedule, "b", ResultUpdated)
	s.change(700, PauseSchedule, "", ResultUnchanged)
	s.wantEvents()
	if first, err := ScanUnplanned(s.v, testPartition, 0, 9000, nil); first != 0 || err != nil {
		t.Fatalf("a paused schedule needs a plan at %d: %v", first, err)
	}
	s.change(800, ResumeSchedule, "", ResultUpdated)
	s.apply(800, s.plan(800, 1000))
	// The leader is late, so the run at 2000 is not published yet. A new payload must not skip it.
	s.change(2100, PutSchedule, "c", ResultUpdated)
	p := s.plan(2100, 2000, 3000)
	if from := p.Batches[0].Steps[0].FromMS; from != 1000 {
		t.Errorf("the schedule is planned up to %d", from)
	}
	s.apply(2100, p)
	_, err := ApplyMove(s.env(2200), at(2200),
		&Move{Partition: testPartition, Event: Ref{Position: pos(3000, 3)}, DueMS: 9000})
	want(t, err, 0)
	s.wantEvents("1000@1000:b", "2000@2100:c", "3000@9000:c")
	s.change(2300, DeleteSchedule, "", ResultUpdated)
	s.change(2300, DeleteSchedule, "", ResultNotFound)
	s.wantEvents("1000@1000:b", "2000@2100:c")
}

func TestChangeScheduleDoesNotRepeatARunThatWasMovedEarlier(t *testing.T) {
	s := newScheduled(t)
	s.apply(500, s.plan(500, 1000))
	_, err := ApplyMove(s.env(600), at(600),
		&Move{Partition: testPartition, Event: Ref{Position: pos(1000, 0)}, DueMS: 600})
	want(t, err, 0)
	s.change(700, PauseSchedule, "", ResultUpdated)
	s.change(800, ResumeSchedule, "", ResultUpdated)
	s.apply(800, s.plan(800, 1000))
	s.everyMS = 500
	s.change(900, PutSchedule, "b", ResultUpdated)
	s.apply(1000, s.plan(1000, 1000, 1500))
	s.wantEvents("1000@600:a", "1500@1500:b")
}

func TestPostponedRunSurvivesAPutButNotAPause(t *testing.T) {
	s := newScheduled(t)
	s.apply(500, s.plan(500, 1000))
	_, err := ApplyMove(s.env(600), at(600),
		&Move{Partition: testPartition, Event: Ref{Position: pos(1000, 0)}, DueMS: 9000})
	want(t, err, 0)
	s.apply(1000, s.plan(1000, 2000))
	s.apply(2000, s.plan(2000, 3000))
	s.wantEvents("2000@2000:a", "3000@3000:a", "1000@9000:a")
	s.change(2100, PutSchedule, "bb", ResultUpdated)
	s.wantEvents("2000@2000:a", "3000@3000:bb", "1000@9000:bb")
	s.everyMS = 5000
	s.change(2200, PutSchedule, "c", ResultUpdated)
	s.wantEvents("2000@2000:a", "1000@9000:c")
	s.change(2500, PauseSchedule, "", ResultUpdated)
	s.wantEvents("2000@2000:a")
	value, _, _ := s.v.Get(newPartition(testPartition).eventKey(pos(2000, 2)))
	if meta, _, err := newPartition(testPartition).readMeta(s.v); err != nil || meta.Bytes != uint64(len(value)) {
		t.Errorf("the partition counts %d bytes for an event of %d: %v", meta.Bytes, len(value), err)
	}
}

func TestResumeRepeatsAPostponedRunAfterANewRule(t *testing.T) {
	for name, test := range map[string]struct {
		between func(*scheduled)
		want    []string
	}{
		"without a plan": {func(*scheduled) {}, []string{"1000@1000:a"}},
		"after a plan":   {func(s *scheduled) { s.apply(700, s.plan(700, 1000)) }, []string{"1000@1000:a"}},
		"after a late plan": {
			func(s *scheduled) { s.apply(800, s.plan(800, 750, 1000)) }, []string{"750@800:a", "1000@1000:a"},
		},
		"unless it was cancelled": {func(s *scheduled) {
			_, err := ApplyCancel(s.env(700),
				&Cancel{Partition: testPartition, Events: []Ref{{Position: pos(1000, 0)}}})
			want(s.T, err, 0)
		}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			s := newScheduled(t)
			s.apply(500, s.plan(500, 1000))
			_, err := ApplyMove(s.env(600), at(600),
				&Move{Partition: testPartition, Event: Ref{Position: pos(1000, 0)}, DueMS: 9000})
			want(t, err, 0)
			s.everyMS = 250
			s.change(700, PutSchedule, "a", ResultUpdated)
			test.between(s)
			s.change(850, PauseSchedule, "", ResultUpdated)
			s.change(900, ResumeSchedule, "", ResultUpdated)
			s.apply(900, s.plan(900, 1000))
			s.wantEvents(test.want...)
		})
	}
}

// The event of a run that fired early is missing too, once retention has deleted it.
func TestChangeScheduleDoesNotRepeatARunWhoseEventIsGone(t *testing.T) {
	s := newScheduled(t)
	s.apply(500, s.plan(500, 1000))
	_, err := ApplyCancel(s.env(500),
		&Cancel{Partition: testPartition, Events: []Ref{{Position: pos(1000, 0)}}})
	want(t, err, 0)
	if got, err := s.try(600, PutSchedule, "b"); err != nil || got.Position.DueMS != 1000 {
		t.Errorf("after a put, the schedule is planned up to %d: %v", got.Position.DueMS, err)
	}
	s.change(700, PauseSchedule, "", ResultUpdated)
	s.change(800, ResumeSchedule, "", ResultUpdated)
	s.apply(800, s.plan(800, 1000))
	s.apply(1000, s.plan(1000, 2000))
	s.wantEvents("2000@2000:b")
}

func TestNewRuleKeepsAMovedRunWithItsPayload(t *testing.T) {
	s := newScheduled(t)
	s.apply(500, s.plan(500, 1000))
	_, err := ApplyMove(s.env(600), at(600), &Move{
		Partition: testPartition, Event: Ref{Position: pos(1000, 0)}, DueMS: 9000, Replace: true,
		Payload: []byte("own"),
	})
	want(t, err, 0)
	s.everyMS = 500
	s.change(700, PutSchedule, "a", ResultUpdated)
	s.apply(1000, s.plan(1000, 1000, 1500))
	s.wantEvents("1500@1500:a", "1000@9000:own")
	s.change(1100, DeleteSchedule, "", ResultUpdated)
	s.wantEvents()
}

func TestChangeScheduleCanWaitForOverdueRuns(t *testing.T) {
	s := newScheduled(t)
	pause := &ChangeSchedule{Partition: testPartition, Name: "s", Op: PauseSchedule, AwaitPlan: true}
	_, err := ApplyChangeSchedule(s.env(2500), at(2500), pause)
	want(t, err, fault.Conflict)
	s.apply(2500, s.plan(2500, 1000, 2000, 3000))
	_, err = ApplyChangeSchedule(s.env(2600), at(2600), pause)
	want(t, err, 0)
	s.wantEvents("1000@2500:a", "2000@2500:a")
}

func TestScheduleCommandsWaitForLocks(t *testing.T) {
	s := newScheduled(t)
	want(t, prepare(t, s.v, 1, 1, Item{Publish: &NewEvent{OrderingKey: []byte("s"), Expects: true, LastSeq: -1}}), 0)
	if got := s.apply(1000, s.plan(1000, 5000)); got.Deferred != 1 || len(got.Published) != 0 {
		t.Errorf("a plan for a locked ordering key: %+v", got)
	}
	end(t, s.v, 1, 0)
	s.apply(1000, s.plan(1000, 5000))
	want(t, prepare(t, s.v, 2, 2, Item{Move: &Move{Event: Ref{Position: pos(5000, 0)}, DueMS: 6000}}), 0)
	_, err := s.try(1000, PauseSchedule, "")
	want(t, err, fault.Locked)
	commit(t, s.v, 2)
	s.change(2000, PauseSchedule, "", ResultUpdated)
	s.wantEvents()
}

func TestPutScheduleEnforcesLimits(t *testing.T) {
	s := newScheduled(t)
	_, err := s.try(600, PutSchedule, string(make([]byte, MaxScheduleBytes)))
	want(t, err, fault.TooLarge)
	s.policy.MaxEventBytes = 100
	_, err = s.try(600, PutSchedule, string(make([]byte, 90)))
	want(t, err, fault.TooLarge)
	want(t, (&Definition{Headers: []Header{{Name: HeaderRun}}}).Check("s"), fault.Invalid)
}

func TestCheckRecordAcceptsSchedules(t *testing.T) {
	s := newScheduled(t)
	it, err := s.v.NewIter(keys.FamilySpan(keys.FamilyTimer, base.PointSpan(keys.Partition(testPartition))))
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	n := 0
	for ok := it.First(); ok; ok, n = it.Next(), n+1 {
		f, _, suffix, _ := keys.Decode(it.Key())
		value, _ := it.Value()
		want(t, CheckRecord(testPartition, f, suffix, value), 0)
		want(t, CheckRecord(testPartition, f, suffix[:1], value), fault.Corrupt)
		want(t, CheckRecord(testPartition, f, suffix, append(slices.Clone(value), 0)), fault.Corrupt)
	}
	if n != 2 {
		t.Errorf("a schedule has %d records", n)
	}
}

func TestRepublishedRunKeepsItsSeed(t *testing.T) {
	// publish returns the seed that a new run has after a change of the schedule's payload.
	publish := func(s *scheduled, clockMS, runMS int64, seeded bool) string {
		p := s.plan(clockMS, runMS)
		s.level = WorkflowLevel - 1
		if seeded {
			s.level = WorkflowLevel
		}
		s.apply(clockMS, p)
		s.change(clockMS, PutSchedule, "changed", ResultUpdated)
		events, err := newPartition(testPartition).events(s.v, base.Position{}, endOf(math.MaxInt64))
		if err != nil {
			t.Fatal(err)
		}
		defer events.Close()
		value, _ := events.value()
		e, err := decodeEvent(events.at, value)
		if err != nil || string(headerValue(e.Headers, HeaderSchedule)) != "s" {
			t.Fatalf("%+v, %v", e, err)
		}
		return string(headerValue(e.Headers, HeaderSeed))
	}
	seed := publish(newScheduled(t), 500, 1000, true)
	if late := publish(newScheduled(t), 1700, 1000, true); late != seed || seed == "" {
		t.Errorf("the run has the seed %q on time, and %q when it is late", seed, late)
	}
	if publish(newScheduled(t), 500, 2000, true) == seed {
		t.Error("two runs share a seed")
	}
	unrelated := &scheduled{T: t, v: newView(t), policy: keyIndexed, level: ForgetMovesLevel, everyMS: 1000}
	unrelated.change(499, PutSchedule, "a", ResultCreated)
	if publish(unrelated, 500, 1000, true) == seed {
		t.Error("the schedules of two clusters share a seed")
	}
	if got := publish(newScheduled(t), 500, 1000, false); got != "" {
		t.Errorf("a run has the seed %q at an earlier feature level", got)
	}
}
