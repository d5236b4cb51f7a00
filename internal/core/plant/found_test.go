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

// Some bugs need an order of events that whole clusters hardly ever come to, or another check hides
// them there. Tests of single packages create that order, and must fail with the bug.
func TestPlanted(t *testing.T) {
	if !Built {
		t.Skip("needs the build tag plant")
	}
	rows := []struct {
		bug       Bug
		pkg, test string
	}{
		{ApplyUnchecked, "statemachine/command", "TestFences"},
		{LeaseOfNewVoters, "statemachine/raft", "TestLeaseNeedsOldAndNewVoters"},
		{StampUnchecked, "cluster/replica", "TestK3StampsRiseInTheLogWhenGrantsComeOutOfOrder"},
		{SplitOverwrites, "cluster/replica", "TestAReplayedSplitOverwritesNothing"},
		{SavedBeforeStill, "cluster/replica", "TestARangeIsHeldUntilItsSnapshotIsTaken"},
		{HolderUnconfirmed, "cluster/replica", "TestAHolderIsConfirmed"},
		{HoldOutlived, "cluster/replica", "TestAHoldThatHasEnded"},
		{LockSaved, "cluster/replica", "TestAHeldRangeWaitsForTransactions"},
		{SettleNotHeld, "cluster/replica", "TestAcksWaitForABackup"},
		{ChunkReusedWrongly, "route/backups", "TestUnchangedRecordsAreNotSent"},
		{PrunedInUse, "disk/archive", "TestPruneDuringABackup"},
		{GapReadable, "statemachine/command", "TestLoad"},
		{OpenedEarly, "statemachine/command", "TestLoad"},
		{GroupsRun, "route/backups", "TestTargets"},
		{SplitServed, "cluster/replica", "TestNothingIsHandedOutDuringASplit"},
		{MembersEarly, "cluster/replica", "TestMembersChangeOnceThatIsRemembered"},
		{MovedForgetsID, "statemachine/timeline", "TestModel"},
		{IDFreeWhenDue, "statemachine/timeline", "TestModel"},
		{BucketDroppedEarly, "statemachine/timeline", "TestIDsAreTakenForTheirWindow"},
		{CompactionHalf, "route/router", "TestCompactionOverRanges"},
		{TombstoneEarly, "cluster/store", "TestARemovalAfterASplitSparesTheNewRange"},
		{SplitForgetsPromise, "cluster/store", "TestAReplicaFromASplitCountsAsRestarted"},
		{ReadOvertaken, "cluster/store", "TestAReadThatWasOvertakenIsNotAnswered"},
		{SnapshotOverRange, "cluster/store", "TestClaims"},
		{OrderOutdated, "cluster/store", "TestForgottenRemovalsRefuseOlderOrders"},
		{ClockStands, "cluster/replica", "TestE2ARefusedEventWaitsAlsoInAnIdleRange"},
		{NackForgets, "statemachine/timeline", "TestModel"},
		{AsideForgets, "statemachine/timeline", "TestModel"},
		{GenerationIgnored, "statemachine/timeline", "TestModel"},
		{DeadUnsettled, "statemachine/timeline", "TestModel"},
		{DeadUnwritten, "statemachine/timeline", "TestModel"},
		{ResetLeavesMarks, "statemachine/timeline", "TestModel"},
		{DeletedReturns, "statemachine/timeline", "TestModel"},
		{RetentionNoRetry, "statemachine/timeline", "TestModel"},
		{RetentionNoCursor, "statemachine/timeline", "TestModel"},
		{KeysOvertake, "cluster/dispatch", "TestModel"},
		{NumberRepeats, "cluster/dispatch", "TestModel"},
		{RetriesForgotten, "cluster/dispatch", "TestRetriesOutliveTheOrderer"},
		{SwitchWithLaggard, "statemachine/allocator", "TestOnlyReplicasAtTheEndGoOn"},
		{EpochNotBegun, "cluster/liveness", "TestAReplicaThatBeginsAnEpochSeemsToHaveNoPartInTheOneBefore"},
		{OldLife, "cluster/replica", "TestMessagesOfEarlierLives"},
		{SuffixPrunedEarly, "cluster/replica", "TestAKeyIsCleanOnceItsWriteIsVisible"},
		{SplitOfTheFirst, "cluster/placement", "FuzzRequests"},
		{SettlesForOthers, "gateway/grpcapi", "TestSettle"},
		{OverviewForEach, "gateway/grpcapi", "TestViewersShareTheOverview"},
		{ListsUnbounded, "gateway/grpcapi", "TestListsHavePages"},
		{HandshakeBelieved, "network/ports", "TestWhoOpensWhichPort"},
		{HalfSpanGranted, "statemachine/rbac", "TestGrantsAddUp"},
		{TokenOutlivesUser, "statemachine/rbac", "TestBook"},
		{RightsStale, "network/auth", "TestOldRightsCountForRootAlone"},
		{BegunUnchecked, "gateway/grpcapi", "TestCallsWithinAStreamAreJudged"},
		{RoutesShowKeys, "gateway/grpcapi", "TestRoutesShowOnlyWhatTheCallerMayRead"},
		{LocksPassed, "cluster/store", "TestLocksAreTold"},
		{LocksUnlisted, "cluster/replica", "TestKeysThatGetLockedAreNotClean"},
		{BookUnsplit, "cluster/replica", "TestTheLockBookIsSplit"},
		{BookOfBefore, "cluster/replica", "TestTheLockBookComesWithASnapshot"},
		{MarkHoldsUp, "cluster/dispatch", "TestWhatATransactionAcksWaits"},
		{SplitForgetsClosing, "statemachine/command", "TestARangeThatClosesStaysSoWhenItIsSplit"},
		{DecidesTwice, "statemachine/timeline", "TestGuardsAreDecidedOnce"},
		{ItemRefusalForgotten, "statemachine/timeline", "TestRefusalsOfItemsStay"},
		{KeysUnmarked, "statemachine/timeline", "TestOrderingKeysAreMarked"},
		{IDsUnmarked, "statemachine/timeline", "TestIDsAreMarked"},
		{AttemptsUnmarked, "statemachine/timeline", "TestRequestsAreMarked"},
		{ResetKeepsAcks, "statemachine/timeline", "TestAResetVoidsAcksUnderWay"},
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
			if err == nil || !strings.Contains(string(out), "--- FAIL: "+x.test) &&
				!strings.Contains(string(out), "panic: ") {
				t.Errorf("it does not find the bug: %v\n%s", err, out)
			}
		})
	}
}
