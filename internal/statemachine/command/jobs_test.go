package command

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// failedJobs is a range in which group 1 has a retrying event, a dead letter and an acked event.
type failedJobs struct {
	t                     *testing.T
	view                  storage.View
	state                 *State
	effects               Effects // of the last command
	retrying, dead, acked base.Position
}

var jobsPartition = base.PartitionID{Topic: 4}

func newFailedJobs(t *testing.T, level uint32) *failedJobs {
	f := &failedJobs{t: t, view: newView(), state: newState()}
	f.state.Descriptor.Span, f.state.FeatureLevel = keys.PartitionSpan(4, 0, 1), level
	f.apply(Header{Kind: KindCreateGroup, Timestamp: base.TimestampAt(500)},
		&timeline.CreateGroup{
			Group: 1, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: []base.PartitionID{jobsPartition},
		})
	events := f.apply(Header{Kind: KindPublish, Timestamp: base.TimestampAt(501)}, &timeline.Publish{
		Batches: []timeline.Batch{{Partition: jobsPartition, Events: make([]timeline.NewEvent, 3)}},
	}).Published
	f.retrying, f.dead, f.acked = events[0].Position, events[1].Position, events[2].Position
	f.apply(Header{Kind: KindSettle, Timed: true, Time: base.TimestampAt(600)},
		&timeline.Settle{Batches: []timeline.SettleBatch{{
			Partition: jobsPartition, Group: 1, Acks: []base.Position{f.acked}, Failures: []timeline.Failure{
				{Position: f.retrying, Kind: timeline.FailureNack, Attempt: 1, DelayMS: 9000},
				{Position: f.dead, Kind: timeline.FailureGiveUp, Attempt: 1},
			},
		}}})
	return f
}

func (f *failedJobs) apply(h Header, body any) Result {
	f.t.Helper()
	h.SpanEpoch, f.effects = 3, Effects{}
	res, err := Apply(f.view, f.state, mustEncode(f.t, h, body), Local{Effects: &f.effects})
	if err != nil || res.Rejection != nil {
		f.t.Fatalf("%+v, %v", res, err)
	}
	return res
}

// Replicas of two releases must return the same result, so the range's level selects the outcome.
func TestAckReportsDeadLetterFromItsFeatureLevel(t *testing.T) {
	for all, want := range map[uint32]timeline.Outcome{JobsLevel - 1: timeline.Already, JobsLevel: timeline.Dead} {
		f := newFailedJobs(t, max(timeline.Level, KindSettle.Level(all)))
		got := f.apply(Header{Kind: KindSettle}, &timeline.Settle{Batches: []timeline.SettleBatch{
			{Partition: jobsPartition, Group: 1, Acks: []base.Position{f.dead, f.acked}},
		}}).Outcomes
		if !slices.Equal(got, []timeline.Outcome{want, timeline.Already}) || f.effects.Dead != 0 ||
			len(f.effects.Groups[0].Settled) != 2 {
			t.Errorf("at level %d, the outcomes are %v, and the effects %+v", all, got, f.effects)
		}
	}
}

func TestReplayEndsBackoffFromItsFeatureLevel(t *testing.T) {
	for all, wantMS := range map[uint32]int64{JobsLevel - 1: 9600, JobsLevel: 600} {
		f := newFailedJobs(t, max(timeline.Level, KindDeadLetters.Level(all)))
		f.apply(Header{Kind: KindDeadLetters},
			&timeline.DeadLetterOp{Partition: jobsPartition, Group: 1, Replay: []base.Position{f.retrying}})
		e, _, err := timeline.ReadRetry(f.view, jobsPartition, 1, f.retrying)
		if err != nil || e.NotBeforeMS != wantMS || e.Deliveries != 1 || e.Failures != 1 ||
			(len(f.effects.Groups) > 0) != (all == JobsLevel) {
			t.Errorf("at level %d, the entry is %+v, and the effects %+v: %v", all, e, f.effects, err)
		}
	}
}

func TestRetryAffectsOnlyRetryingAndDeadEvents(t *testing.T) {
	f := newFailedJobs(t, JobsLevel)
	for pos, want := range map[base.Position]timeline.Outcome{
		f.retrying: timeline.Retrying, f.dead: timeline.Retrying, f.acked: timeline.NotFound,
	} {
		got := f.apply(Header{Kind: KindDeadLetters},
			&timeline.DeadLetterOp{Partition: jobsPartition, Group: 1, Retry: &pos}).Outcomes
		if !slices.Equal(got, []timeline.Outcome{want}) || (len(f.effects.Groups) > 0) != (want == timeline.Retrying) {
			t.Errorf("the retry of %v has the outcomes %v, and the effects %+v", pos, got, f.effects)
		}
	}
	if g, _, err := timeline.ReadGroup(f.view, jobsPartition, 1); err != nil || g.Retrying != 2 || g.Dead != 0 {
		t.Errorf("the group is %+v: %v", g, err)
	}
}

// Each command raises its range's level if all nodes support workflows, and otherwise acts as in
// 0.2.0.
func TestCommandsRecognizeWorkflowsOnlyFromTheirLevel(t *testing.T) {
	for _, all := range []uint32{timeline.WorkflowLevel - 1, timeline.WorkflowLevel} {
		f := newFailedJobs(t, KindPublish.Level(all))
		e := timeline.NewEvent{
			MessageID: "a", Replace: true, Headers: []timeline.Header{{Name: "task", Value: []byte("almanac.workflow/w")}},
		}
		published := f.apply(Header{Kind: KindPublish, Timestamp: base.TimestampAt(700)},
			&timeline.Publish{Batches: []timeline.Batch{{Partition: jobsPartition, Events: []timeline.NewEvent{e, e}}}})
		ref := timeline.Ref{Position: published.Published[0].Position}

		f.state.FeatureLevel = KindRecords.Level(all)
		group, _, _ := timeline.ReadGroup(f.view, jobsPartition, 1)
		signal := timeline.RecordWrite{Partition: jobsPartition, Action: timeline.ActionSignal, Event: ref, Name: "n"}
		step := signal
		step.Action = timeline.ActionStep
		step.Group, step.Generation = 1, group.Generation
		written := f.apply(Header{Kind: KindRecords, Timed: true, Time: base.TimestampAt(800)},
			&timeline.WriteRecords{Writes: []timeline.RecordWrite{step, signal, signal}})

		f.state.FeatureLevel = KindCancel.Level(all)
		cancelled := f.apply(Header{Kind: KindCancel},
			&timeline.Cancel{Partition: jobsPartition, Events: []timeline.Ref{ref}})
		for kind, recognized := range map[Kind]bool{
			KindPublish:  published.Published[1].Outcome == timeline.OutcomeRejected,
			KindRecords:  written.Outcomes[2] == timeline.Done,
			KindCancel:   cancelled.Changes[0].Result == timeline.ResultCancelling,
			KindPrewrite: KindPrewrite.Level(all) == timeline.WorkflowLevel,
		} {
			if recognized != (all == timeline.WorkflowLevel) {
				t.Errorf("at level %d, %v recognizes workflows: %t", all, kind, recognized)
			}
		}
	}
}
