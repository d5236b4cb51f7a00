package events

import (
	"testing"
	"testing/synctest"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A replica of 0.2.0 could not decode the command, and not every client checks the level first.
func TestSchedulesRejectNoOverlapBeforeItsLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, _, _ := newGateway(t)
		g.store.Learn(store.Cluster{Level: command.NoOverlapLevel - 1})
		put := timeline.ChangeSchedule{Op: timeline.PutSchedule, Definition: timeline.Definition{NoOverlap: true}}
		_, err := Schedules{g}.Change(t.Context(), base.RequestID{}, "t", put)
		if fault.KindOf(err) != fault.Unimplemented {
			t.Errorf("got %v", err)
		}
	})
}
