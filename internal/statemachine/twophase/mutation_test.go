package twophase_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/mutation"
)

// The random walks must detect each of these injected bugs. The first 52 are those of the
// protocol's model, in the same order.
func TestMutationsAreDetected(t *testing.T) {
	if !mutation.Built {
		t.Skip(mutation.NotBuilt)
	}
	defer mutation.Set()
	for _, bug := range []mutation.Bug{
		mutation.OthersFirst, mutation.ResolveKeepsTimestamp, mutation.VersionsFirst, mutation.LocksPassed,
		mutation.NewestInSteps,
		mutation.LocalReadIgnoresLocks,
		mutation.ReadsNotRepeated, mutation.CheckedAtPrimary, mutation.ProbeLeavesNothing, mutation.AbortRecordIgnored,
		mutation.ExpiryByTimestamp, mutation.ExpiryIgnored,
		mutation.LocksIgnored, mutation.CommitAtPrimaryTimestamp, mutation.ParallelCommitWithReads,
		mutation.SweptUnfinished,
		mutation.PrimaryDroppedEarly, mutation.AbortForgotten,
		mutation.AbortedIsCommitted, mutation.PrewriteReadsUnchecked, mutation.ReadWatermarkIgnored,
		mutation.OnePhaseReadsUnchecked,
		mutation.OnePhaseIgnoresLocks, mutation.OnePhaseAppliedTwice,
		mutation.PrewriteAppliedTwice, mutation.AttemptsUnmarked, mutation.ResolveOmitsRequestID,
		mutation.LockedIsFinal,
		mutation.DeleteLeavesNothing,
		mutation.ChangesPass, mutation.CursorPasses, mutation.AcksPass, mutation.EventsUnmarked, mutation.AcksUnmarked,
		mutation.AcksUnvalidated, mutation.IDsUnmarked, mutation.KeysUnmarked,
		mutation.ItemRejectionForgotten, mutation.FirstRejectionForgotten, mutation.MovedBelowClock,
		mutation.DeliveredByRangeClock,
		mutation.GuardIgnored, mutation.DecidesTwice,
		mutation.ListsPassMarks, mutation.SetAsideForgets, mutation.ClosingIgnored, mutation.SplitForgetsClosing,
		mutation.DestroyedLocked, mutation.DestroyedEarly,
		mutation.NotFoundIsFinal, mutation.LocksLast, mutation.ResetKeepsAcks,

		mutation.ResolveSkipsRequestLog, mutation.LockedRetryWritesMarker, mutation.MarkedEventDelivered,
		mutation.ResetLeavesMarks, mutation.ReadsUnchecked,
		mutation.RequestsForgotten,
		mutation.TombstonesUnchecked,
		mutation.SpanLockIgnored, mutation.WriteOvertakesTombstone, mutation.DeletedSpanVisible,
		mutation.SplitCutsSpanLock, mutation.SplitDropsSpanLocks,
	} {
		mutation.Set(bug)
		if broken, _ := take(0, 200_000); len(broken) == 0 {
			t.Errorf("the walks do not find bug %d", bug)
		} else {
			t.Logf("bug %d: %s", bug, broken[0])
		}
	}
}
