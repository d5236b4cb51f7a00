package timeline

import (
	"fmt"
	"math"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// checkTallies checks each group at the range's clock, and as if the range had been idle since.
func (m *machine) checkTallies(t *rapid.T) {
	clockMS := m.clock.Millis()
	for id, mp := range m.model {
		for group := range mp.groups {
			for _, idleMS := range []int64{0, 1500} {
				if err := compareTally(m.e, id, group, clockMS, clockMS+idleMS); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
}

// compareTally compares a group's tally with the list of its jobs, in one page and in the smallest
// pages. The first ready job counts as running.
func compareTally(r storage.Reader, id base.PartitionID, group base.GroupID, clockMS, nowMS int64) error {
	g, ok, err := ReadGroup(r, id, group)
	if err != nil || !ok {
		return err
	}
	jobs, err := ReadUnfinished(r, id, clockMS, &UnfinishedQuery{Group: group, NowMS: nowMS, Untried: Pending | Due})
	if err != nil {
		return err
	}
	want := Tally{Dead: g.Dead}
	var running []TallyJob
	for _, u := range jobs.Events {
		pos := u.Event.Position
		switch {
		case u.Obsolete:
		case pos.DueMS > nowMS:
			want.Pending++
		case u.NotBeforeMS > nowMS:
			want.Retrying++
		case running == nil:
			running = []TallyJob{{id.Partition, pos}}
		default:
			want.Ready++
			want.ReadyMS = earliest(want.ReadyMS, max(pos.DueMS, u.NotBeforeMS))
		}
	}
	for _, bytes := range []int{1, math.MaxInt} {
		q := &TallyQuery{Group: group, NowMS: nowMS, Running: running, Bytes: bytes}
		var got Tally
		var gotRunning uint64
		for q.From.Partition = id.Partition; q.From.Partition == id.Partition; {
			page, err := ReadTally(r, id.Topic, id.Partition+1, clockMS, q)
			if err != nil {
				return err
			}
			got.Add(&page.Tally)
			gotRunning += page.Running
			q.From = page.Next
		}
		got.Retrying, got.Elapsed = got.Delayed(), 0
		if got != want {
			return fmt.Errorf("in pages of %d bytes, the tally of group %d is %+v, want %+v", bytes, group, got, want)
		}
		if gotRunning != uint64(len(running)) {
			return fmt.Errorf("in pages of %d bytes, group %d runs %d jobs, want %v", bytes, group, gotRunning, running)
		}
	}
	totals, err := ReadTally(r, id.Topic, id.Partition+1, clockMS,
		&TallyQuery{Group: group, NowMS: nowMS, From: TallyMark{Partition: id.Partition}, OnlyTotals: true})
	if err != nil {
		return err
	}
	if totals.Pending != want.Pending || totals.Dead != want.Dead || totals.Next.Partition == id.Partition {
		return fmt.Errorf("the totals of group %d are %+v, want %+v", group, totals, want)
	}
	return nil
}
