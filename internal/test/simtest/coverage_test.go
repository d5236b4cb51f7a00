package simtest

import (
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

// found is the sum of several runs.
type found struct {
	Seeds   int
	Virtual time.Duration
	Counts  Counts
}

func (f *found) add(r *Result) {
	f.Seeds++
	f.Virtual += r.Virtual
	f.Counts.add(&r.Counts)
}

// enough fails the test if some fault never happened or clients did little, because such runs
// prove little.
func (f *found) enough(t *testing.T) {
	t.Helper()
	t.Logf("%d seeds, %.2f hours of virtual time, %v: %+v", f.Seeds, f.Virtual.Hours(), &f.Counts, f.Counts)
	if f.Seeds < 12 || f.Virtual < time.Duration(f.Seeds)*30*time.Second || *leasing {
		return // the minimums assume many long runs with the usual clients
	}
	c := &f.Counts
	for what, n := range map[string][2]int{
		"crashes": {c.Crashes, 2}, "kills": {c.Kills, 1}, "deaths in a turn": {c.PointCrashes, 1},
		"pauses":     {c.Pauses, 1},
		"partitions": {c.Partitions, 1}, "one-way cuts": {c.OneWayCuts, 1}, "bad links": {c.BadLinks, 1},
		"transfers": {c.Transfers, 1},
		"writes":    {c.Writes, 60}, "reads": {c.Reads, 80}, "follower reads": {c.FollowerReads, 40},
		"snapshots": {c.Snapshots, 3}, "snapshots again": {c.SnapshotsAgain, 4}, "unknown outcomes": {c.Unknown, 4},
		"writes answered after one": {c.Retried, 10},
		"events published":          {c.Published, 50}, "events delivered": {c.Delivered, 100},
		"events redelivered": {c.Repeated, 2}, "acks": {c.Acked, 100}, "events cancelled": {c.Cancelled, 10},
		"events moved": {c.Rescheduled, 10}, "events cancelled in dead letters": {c.Withdrawn, 5},
		"keys unblocked": {c.Unblocked, 1},
		"leaders":        {c.Leaders, 5}, "log truncations": {c.Truncations, 5},
	} {
		least := n[1] * f.Seeds / 2 // n is usual: a few seeds may have less
		if *under == base.ProtocolChain.String() {
			least /= chainPace
		}
		if n[0] < least {
			t.Errorf("%s: only %d in %d seeds, not %d", what, n[0], f.Seeds, least)
		}
	}
	everything := 40 // in so many seeds even rare faults happen
	if *under == base.ProtocolChain.String() {
		everything *= chainPace
	}
	v, ofChains := reflect.ValueOf(*c), []string{"Records", "Amid", "Clean", "Late"}
	for i := range v.NumField() {
		name := v.Type().Field(i).Name
		ownTest := []string{
			"Alone", "Switches", "Transferred", "Conflicts", "Backups", "BackupsLost", "Restores", "Dropped", "Altered",
			"Guards", "Skipped", "GuardsOfGone", "AmidDecisions", "Merges", "Watched", "Fragments", "Progress",
			"WatchesCompacted", "Leases", "Attached", "AttachedApart", "Jobs", "JobsKept", "Extensions",
			"JobsCancelled", "JobsAtLimit", "Orphans", "Stops", "Drains", "Workflows", "Suspensions", "Cleanups",
			"Corruptions", "Damaged", "WorkflowRestarts", "Rewinds", "SignalRestarts", "JobsSuperseded",
		}
		rare := slices.Contains(ownTest, name) || name == "HungDisks" ||
			name == "Moves" && *under == base.ProtocolChain.String()
		rare = rare || *under == base.ProtocolRaft.String() && slices.Contains(ofChains, name)
		if v.Field(i).Int() == 0 && !rare && f.Seeds >= everything {
			t.Errorf("%s: none in %d seeds", name, f.Seeds)
		}
	}
}
