package plant

import (
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// Some bugs need an order of events that whole clusters hardly ever come to, or another check hides them
// there. Tests of single packages create that order, and must fail with the bug.
func TestPlanted(t *testing.T) {
	if !Built {
		t.Skip("needs the build tag plant")
	}
	rows := []struct {
		bug       Bug
		pkg, test string
	}{
		{ApplyUnchecked, "machine/command", "TestFences"},
		{LeaseOfNewVoters, "machine/raft", "TestLeaseNeedsOldAndNewVoters"},
		{StampUnchecked, "cluster/replica", "TestK3StampsRiseInTheLogWhenGrantsComeOutOfOrder"},
		{SplitOverwrites, "cluster/replica", "TestAReplayedSplitOverwritesNothing"},
		{SavedBeforeStill, "cluster/replica", "TestARangeIsHeldUntilItsSnapshotIsTaken"},
		{HolderUnconfirmed, "cluster/replica", "TestAHolderIsConfirmed"},
		{HoldOutlived, "cluster/replica", "TestAHoldThatHasEnded"},
		{LockSaved, "cluster/replica", "TestAHeldRangeWaitsForTransactions"},
		{SettleNotHeld, "cluster/replica", "TestAcksWaitForABackup"},
		{ChunkReusedWrongly, "route/backups", "TestUnchangedRecordsAreNotSent"},
		{PrunedInUse, "disk/archive", "TestPruneDuringABackup"},
		{GapReadable, "machine/command", "TestLoad"},
		{OpenedEarly, "machine/command", "TestLoad"},
		{GroupsRun, "route/backups", "TestTargets"},
		{SplitServed, "cluster/replica", "TestNothingIsHandedOutDuringASplit"},
		{MembersEarly, "cluster/replica", "TestMembersChangeOnceThatIsRemembered"},
		{MovedForgetsID, "machine/timeline", "TestModel"},
		{IDFreeWhenDue, "machine/timeline", "TestModel"},
		{BucketDroppedEarly, "machine/timeline", "TestIDsAreTakenForTheirWindow"},
		{CompactionHalf, "route/router", "TestCompactionOverRanges"},
		{TombstoneEarly, "cluster/store", "TestARemovalAfterASplitSparesTheNewRange"},
		{SplitForgetsPromise, "cluster/store", "TestAReplicaFromASplitCountsAsRestarted"},
		{ReadOvertaken, "cluster/store", "TestAReadThatWasOvertakenIsNotAnswered"},
		{SnapshotOverRange, "cluster/store", "TestClaims"},
		{OrderOutdated, "cluster/store", "TestForgottenRemovalsRefuseOlderOrders"},
		{ClockStands, "cluster/replica", "TestE2ARefusedEventWaitsAlsoInAnIdleRange"},
		{NackForgets, "machine/timeline", "TestModel"},
		{AsideForgets, "machine/timeline", "TestModel"},
		{GenerationIgnored, "machine/timeline", "TestModel"},
		{DeadUnsettled, "machine/timeline", "TestModel"},
		{DeadUnwritten, "machine/timeline", "TestModel"},
		{ResetLeavesMarks, "machine/timeline", "TestModel"},
		{DeletedReturns, "machine/timeline", "TestModel"},
		{RetentionNoRetry, "machine/timeline", "TestModel"},
		{RetentionNoCursor, "machine/timeline", "TestModel"},
		{KeysOvertake, "cluster/dispatch", "TestModel"},
		{NumberRepeats, "cluster/dispatch", "TestModel"},
		{RetriesForgotten, "cluster/dispatch", "TestRetriesOutliveTheOrderer"},
		{SwitchWithLaggard, "machine/plan", "TestOnlyReplicasAtTheEndGoOn"},
		{EpochNotBegun, "cluster/liveness", "TestAReplicaThatBeginsAnEpochSeemsToHaveNoPartInTheOneBefore"},
		{OldLife, "cluster/replica", "TestMessagesOfEarlierLives"},
		{SuffixPrunedEarly, "cluster/replica", "TestAKeyIsCleanOnceItsWriteIsVisible"},
		{SplitOfTheFirst, "cluster/placement", "FuzzRequests"},
		{SettlesForOthers, "face/almanac", "TestSettle"},
		{OverviewForEach, "face/almanac", "TestViewersShareTheOverview"},
		{ListsUnbounded, "face/almanac", "TestListsHavePages"},
		{HandshakeBelieved, "network/ports", "TestWhoOpensWhichPort"},
		{HalfSpanGranted, "machine/access", "TestGrantsAddUp"},
		{TokenOutlivesUser, "machine/access", "TestBook"},
		{RightsStale, "network/guard", "TestOldRightsCountForRootAlone"},
		{BegunUnchecked, "face/almanac", "TestCallsWithinAStreamAreJudged"},
		{RoutesShowKeys, "face/almanac", "TestRoutesShowOnlyWhatTheCallerMayRead"},
		{LocksPassed, "cluster/store", "TestLocksAreTold"},
		{LocksUnlisted, "cluster/replica", "TestKeysThatGetLockedAreNotClean"},
		{BookUnsplit, "cluster/replica", "TestTheLockBookIsSplit"},
		{BookOfBefore, "cluster/replica", "TestTheLockBookComesWithASnapshot"},
		{MarkHoldsUp, "cluster/dispatch", "TestWhatATransactionAcksWaits"},
		{SplitForgetsClosing, "machine/command", "TestARangeThatClosesStaysSoWhenItIsSplit"},
		{DecidesTwice, "machine/timeline", "TestGuardsAreDecidedOnce"},
		{ItemRefusalForgotten, "machine/timeline", "TestRefusalsOfItemsStay"},
		{KeysUnmarked, "machine/timeline", "TestOrderingKeysAreMarked"},
		{IDsUnmarked, "machine/timeline", "TestIDsAreMarked"},
		{AttemptsUnmarked, "machine/timeline", "TestRequestsAreMarked"},
		{ResetKeepsAcks, "machine/timeline", "TestAResetVoidsAcksUnderWay"},
		{DeletesUnchecked, "route/txn", "TestADeleteMissesNoKeyThatCame"},
		{TriesAnew, "route/txn", "TestTxnExecutesRetryOfLostRequestOnce"},
		{TraceOmitted, "route/txn", "TestOneShotFirstAttemptYieldsToConcurrentRetry"},
		{TombstonesUnchecked, "route/txn", "TestUpdateConflictIsFinal"},
		{NeverReserves, "route/txn", "TestDecideFinishesOnBusyKey"},
	}
	programs := t.TempDir()
	build := []string{"test", "-c", "-tags", "plant", "-o", programs + "/"}
	for _, x := range rows {
		if pkg := "../../" + x.pkg; !slices.Contains(build, pkg) {
			build = append(build, pkg)
		}
	}
	if out, err := exec.Command("go", build...).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for _, x := range rows {
		t.Run(fmt.Sprintf("%d %s", x.bug, x.test), func(t *testing.T) {
			t.Parallel()
			args := []string{"-test.run", "^" + x.test + "$", "-test.timeout", "10m"}
			if x.test == "TestModel" { // any failure will do, so it need not look for a short one
				args = append(args, "-rapid.shrinktime=0s", "-rapid.nofailfile", "-rapid.checks=10000")
			}
			run := exec.Command(filepath.Join(programs, path.Base(x.pkg)+".test"), args...)
			run.Dir, run.Env = "../../"+x.pkg, append(os.Environ(), fmt.Sprintf("ALMANAC_PLANT=%d", x.bug))
			out, err := run.CombinedOutput()
			if err == nil || !strings.Contains(string(out), "--- FAIL: "+x.test) && !strings.Contains(string(out), "panic: ") {
				t.Errorf("it does not find the bug: %v\n%s", err, out)
			}
		})
	}
}
