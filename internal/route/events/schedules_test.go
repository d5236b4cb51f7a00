package events_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (m *member) changeSchedule(t *testing.T, name string, op timeline.ScheduleOp) {
	t.Helper()
	_, err := events.Schedules{Gateway: m.events}.Change(t.Context(), base.RequestID{}, "t", timeline.ChangeSchedule{
		Name: name, Op: op, Definition: timeline.Definition{Rule: recur.Rule{EveryMS: 1000}},
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestSchedulesListReturnsEachNameOnce(t *testing.T) {
	inWorld(t, 3, 7, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 8})
		m := w.at(2)
		var names []string
		for i := 0; len(names) < 60; i++ {
			// Most names are in one partition, so its range has more than its share of a page.
			name := fmt.Sprint("s", i)
			if i%10 == 0 || events.PartitionOf(&timeline.NewEvent{OrderingKey: []byte(name)}, 8, 0) == 3 {
				names = append(names, name)
				m.changeSchedule(t, name, timeline.PutSchedule)
			}
		}
		slices.Sort(names)
		for _, limit := range []int{1, 7, 20, 60} {
			var got []string
			for after, more := "", true; more; more = after != "" {
				page, next, err := events.Schedules{Gateway: m.events}.List(t.Context(), "t", after, limit)
				if err != nil || len(page) > limit {
					t.Fatalf("a page has %d of at most %d schedules: %v", len(page), limit, err)
				}
				for i := range page {
					got = append(got, page[i].Name)
				}
				after = next
			}
			if !slices.Equal(got, names) {
				t.Errorf("pages of %d list %q", limit, got)
			}
		}
	})
}

// The pauses approach the time of a run, so some arrive while the range clock is ahead of the
// oracle.
func TestSchedulesChangeReturnsWhenItsEffectIsVisible(t *testing.T) {
	inWorld(t, 3, 7, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		m := w.at(2)
		m.changeSchedule(t, "s", timeline.PutSchedule)
		oracleMS := func() int64 {
			now, err := m.router.FreshTimestamp(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			return now.Millis()
		}
		for early := range int64(25) {
			m.changeSchedule(t, "s", timeline.ResumeSchedule)
			s, err := events.Schedules{Gateway: m.events}.Get(t.Context(), "t", "s")
			if err != nil || s.Pending == (base.Position{}) {
				t.Fatalf("a resumed schedule has no run: %+v, %v", s, err)
			}
			<-time.After(time.Duration(s.PlannedMS-early-oracleMS()) * time.Millisecond)
			m.changeSchedule(t, "s", timeline.PauseSchedule)
			nowMS := oracleMS()
			if later, _ := m.list(t, timeline.List{
				Filter: timeline.Filter{States: timeline.Pending | timeline.Due, FromMS: nowMS + 1},
			}); len(later) > 0 {
				t.Fatalf("a pause that returned at %d has left a run at %d", nowMS, later[0].Position.DueMS)
			}
		}
	})
}
