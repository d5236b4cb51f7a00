package twophase_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/mutation"
)

// The random walks must detect each of these injected bugs. The first 52 are those of the
// protocol's model, in the same order.
func TestPlanted(t *testing.T) {
	if !mutation.Built {
		t.Skip("needs the build tag plant")
	}
	defer mutation.Set()
	for _, bug := range []mutation.Bug{
		mutation.OthersFirst, mutation.ResolveKeepsStamp, mutation.VersionsFirst, mutation.LocksPassed, mutation.NewestInSteps,
		mutation.SettledIsLast,
		mutation.ReadsNotRepeated, mutation.CheckedAtPrimary, mutation.ProbeLeavesNothing, mutation.RefusalIgnored,
		mutation.ExpiryByStamp, mutation.ExpiryIgnored,
		mutation.LocksIgnored, mutation.PrimaryStamp, mutation.ImplicitWithReads, mutation.SweptUnfinished,
		mutation.PrimaryDroppedEarly, mutation.AbortForgotten,
		mutation.AbortedIsCommitted, mutation.PartUnchecked, mutation.PromisedIgnored, mutation.WholeUnchecked,
		mutation.WholePassesLocks, mutation.WholeForgotten,
		mutation.PartForgotten, mutation.AttemptsUnmarked, mutation.ResolveUnnamed, mutation.LockedIsFinal,
		mutation.DeleteLeavesNothing,
		mutation.ChangesPass, mutation.CursorPasses, mutation.AcksPass, mutation.EventsUnmarked, mutation.AcksUnmarked,
		mutation.AcksUnjudged, mutation.IDsUnmarked, mutation.KeysUnmarked,
		mutation.ItemRefusalForgotten, mutation.FirstRefusalForgotten, mutation.MovedBelowClock, mutation.HandedOutByClock,
		mutation.GuardIgnored, mutation.DecidesTwice,
		mutation.ListsPassMarks, mutation.AsideForgets, mutation.ClosingIgnored, mutation.SplitForgetsClosing,
		mutation.DestroyedLocked, mutation.DestroyedEarly,
		mutation.NotFoundIsFinal, mutation.LocksLast, mutation.ResetKeepsAcks,

		mutation.ResolveUntold, mutation.LockLeavesTrace, mutation.MarkedHandedOut, mutation.ResetLeavesMarks, mutation.ReadsUnchecked,
		mutation.RequestsForgotten,
		mutation.TombstonesUnchecked,
	} {
		mutation.Set(bug)
		if broken, _ := take(0, 200_000); len(broken) == 0 {
			t.Errorf("the walks do not find bug %d", bug)
		} else {
			t.Logf("bug %d: %s", bug, broken[0])
		}
	}
}
