package command

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Replicas of two releases must reach the same state, so the range's level selects the behaviour.
func TestPauseForgetsMovesFromItsFeatureLevel(t *testing.T) {
	for all, wantSpent := range map[uint32]int{timeline.ForgetMovesLevel - 1: 1, timeline.ForgetMovesLevel: 0} {
		v, st := newView(), newState()
		id := base.PartitionID{Topic: 4}
		st.Descriptor.Span, st.FeatureLevel = keys.PartitionSpan(4, 0, 1), KindChangeSchedule.Level(all)
		now := base.TimestampAt(500)
		apply := func(k Kind, body any) {
			t.Helper()
			now++
			res, err := Apply(v, st, mustEncode(t, Header{Kind: k, SpanEpoch: 3, Timestamp: now}, body), Local{})
			if err != nil || res.Rejection != nil {
				t.Fatalf("%+v, %v", res, err)
			}
		}
		change := func(op timeline.ScheduleOp, everyMS int64) {
			t.Helper()
			apply(KindChangeSchedule, &timeline.ChangeSchedule{
				Partition: id, Name: "s", Op: op, Definition: timeline.Definition{Rule: recur.Rule{EveryMS: everyMS}},
			})
		}
		change(timeline.PutSchedule, 2000)
		apply(KindPlan, &timeline.Plan{ClockMS: 500, Batches: []timeline.PlanBatch{{Partition: id,
			Steps: []timeline.PlanStep{{Name: "s", Version: now, FromMS: 500, ToMS: 2000, RunsMS: []int64{2000}}},
		}}})
		apply(KindMove, &timeline.Move{
			Partition: id, Event: timeline.Ref{Position: base.Position{DueMS: 2000}}, DueMS: 9000,
		})
		change(timeline.PutSchedule, 1000)
		change(timeline.PauseSchedule, 0)
		change(timeline.ResumeSchedule, 0)
		spent := -1
		_, err := timeline.ScanUnplanned(v, id, 0, 500, func(s *timeline.Schedule) bool {
			spent = len(s.SpentMS)
			return true
		})
		if err != nil || spent != wantSpent {
			t.Errorf("at level %d, %d runs are spent, want %d: %v", all, spent, wantSpent, err)
		}
	}
}
