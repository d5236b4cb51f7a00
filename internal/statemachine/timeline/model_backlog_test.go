package timeline

import (
	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// checkSurvey compares what a survey of a partition and the status of each group say with a walk
// over all events.
func (m *machine) checkSurvey(t *rapid.T, id base.PartitionID, mp *modelPartition) {
	clockMS := m.clock.Millis()
	s, err := ReadSurvey(m.e, base.PointSpan(keys.Partition(id)), clockMS)
	if err != nil || len(mp.events) > 0 && len(s.Groups) != mp.living() {
		t.Fatalf("a survey found %+v, %v", s, err)
	}
	pending := uint64(0)
	for _, e := range mp.events {
		if e.Position.DueMS > clockMS {
			pending++
		}
	}
	if s.Pending != pending {
		t.Fatalf("%d events are pending, want %d", s.Pending, pending)
	}
	for group, got := range s.Groups {
		g := mp.groups[group]
		want := Backlog{Lag: uint64(len(g.retries)), Retrying: uint64(len(g.retries)), Dead: uint64(len(g.dead))}
		want.BlockedKeys = uint64(len(g.blockedKeys()))
		want.Unfailed = want.Retrying
		for _, e := range g.retries {
			if e.Failures > 0 && !e.Snoozed {
				want.Unfailed--
			}
		}
		if len(g.dead) > 0 {
			want.LastDeadMS = g.dead[len(g.dead)-1].DiedMS
		}
		see := func(pos base.Position) {
			if want.OldestMS == 0 || pos.DueMS < want.OldestMS {
				want.OldestMS = pos.DueMS
			}
		}
		for pos := range g.retries {
			see(pos)
		}
		for _, e := range mp.events {
			if e.Position.DueMS <= clockMS && g.standing(e.Position) == Unsettled {
				want.Lag++
				see(e.Position)
			}
		}
		want.ReadyMS = got.ReadyMS // see TestReadyTimeIgnoresJobsThatCannotRun
		if got != want {
			t.Fatalf("a group is %+v behind, want %+v", got, want)
		}
		if st, ok, err := Status(m.e, id, group, clockMS); !ok || err != nil || st.Lag != want.Lag ||
			st.OldestMS != want.OldestMS {
			t.Fatalf("the status of a group is %+v, %v, %v; want %+v", st, ok, err, want)
		}
	}
}
