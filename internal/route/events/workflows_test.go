package events

import (
	"testing"
	"testing/synctest"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A replica of 0.2.0 could not decode these requests.
func TestGatewayRejectsWorkflowRequestsBeforeTheirLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, _, _ := newGateway(t)
		g.store.Learn(store.Cluster{Level: timeline.WorkflowLevel - 1})
		write := func(a timeline.RecordAction) error {
			return g.WriteRecords(t.Context(), []*RecordWrite{{RecordWrite: timeline.RecordWrite{Action: a}}})
		}
		errs := map[string]error{
			"suspension": write(timeline.ActionSuspendWorkflow), "end of a cleanup": write(timeline.ActionCancel),
		}
		_, errs["forced cancel"] = g.ForceCancel(t.Context(), base.RequestID{}, "t", nil)
		_, errs["forced bulk cancel"] = Groups{g}.ChangeJobs(t.Context(), &JobChange{Force: true})
		_, errs["summary"] = g.ReadRecords(t.Context(), &RecordQuery{CountSignals: true})
		for request, err := range errs {
			if fault.KindOf(err) != fault.Unimplemented {
				t.Errorf("%s: %v", request, err)
			}
		}
	})
}

// A replica of 0.3.0 would ignore the time, and so differ from the others.
func TestGatewayRejectsTheTimeOfASignalBeforeItsLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, _, _ := newGateway(t)
		g.store.Learn(store.Cluster{Level: timeline.SentTimeLevel - 1})
		signal := &Signal{SentMS: 1}
		_, direct := g.SendSignal(t.Context(), base.RequestID{}, "t", signal)
		_, inTransaction := g.recordItem(t.Context(), nil, &Op{Signal: signal})
		if fault.KindOf(direct) != fault.Unimplemented || fault.KindOf(inTransaction) != fault.Unimplemented {
			t.Errorf("the errors are %v and %v", direct, inTransaction)
		}
	})
}
