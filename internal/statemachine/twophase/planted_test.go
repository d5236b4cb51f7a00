package twophase_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/plant"
)

// The random walks must detect each of these injected bugs. The first 52 are those of the
// protocol's model, in the same order.
func TestPlanted(t *testing.T) {
	if !plant.Built {
		t.Skip("needs the build tag plant")
	}
	defer plant.Set()
	for _, bug := range []plant.Bug{
		plant.OthersFirst, plant.ResolveKeepsStamp, plant.VersionsFirst, plant.LocksPassed, plant.NewestInSteps,
		plant.SettledIsLast,
		plant.ReadsNotRepeated, plant.CheckedAtPrimary, plant.ProbeLeavesNothing, plant.RefusalIgnored,
		plant.ExpiryByStamp, plant.ExpiryIgnored,
		plant.LocksIgnored, plant.PrimaryStamp, plant.ImplicitWithReads, plant.SweptUnfinished,
		plant.PrimaryDroppedEarly, plant.AbortForgotten,
		plant.AbortedIsCommitted, plant.PartUnchecked, plant.PromisedIgnored, plant.WholeUnchecked,
		plant.WholePassesLocks, plant.WholeForgotten,
		plant.PartForgotten, plant.AttemptsUnmarked, plant.ResolveUnnamed, plant.LockedIsFinal,
		plant.DeleteLeavesNothing,
		plant.ChangesPass, plant.CursorPasses, plant.AcksPass, plant.EventsUnmarked, plant.AcksUnmarked,
		plant.AcksUnjudged, plant.IDsUnmarked, plant.KeysUnmarked,
		plant.ItemRefusalForgotten, plant.FirstRefusalForgotten, plant.MovedBelowClock, plant.HandedOutByClock,
		plant.GuardIgnored, plant.DecidesTwice,
		plant.ListsPassMarks, plant.AsideForgets, plant.ClosingIgnored, plant.SplitForgetsClosing,
		plant.DestroyedLocked, plant.DestroyedEarly,
		plant.NotFoundIsFinal, plant.LocksLast, plant.ResetKeepsAcks,

		plant.ResolveUntold, plant.LockLeavesTrace, plant.MarkedHandedOut, plant.ResetLeavesMarks, plant.ReadsUnchecked,
		plant.RequestsForgotten,
		plant.TombstonesUnchecked,
	} {
		plant.Set(bug)
		if broken, _ := take(0, 200_000); len(broken) == 0 {
			t.Errorf("the walks do not find bug %d", bug)
		} else {
			t.Logf("bug %d: %s", bug, broken[0])
		}
	}
}
