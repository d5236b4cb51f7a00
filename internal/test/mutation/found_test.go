package mutation

import (
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

// Some bugs need an order of events that a whole cluster rarely reaches, or are masked there by a
// second check. The tests of single packages create that order, and must fail with the bug.
func TestMutationsFailUnitTests(t *testing.T) {
	if !Built {
		t.Skip(NotBuilt)
	}
	rows := []struct {
		bug       Bug
		pkg, test string
	}{
		{ApplyUnchecked, "statemachine/command", "TestFencedCommandChangesNothing"},
		{LeaseOfNewVoters, "statemachine/raft", "TestLeaseNeedsOldAndNewVoters"},
		{TimestampUnchecked, "cluster/replica", "TestK3TimestampsIncreaseDespiteReorderedGrants"},
		{SplitOverwrites, "cluster/replica", "TestAReplayedSplitOverwritesNothing"},
		{BackupBeforeApply, "cluster/replica", "TestARangeIsHeldUntilItsSnapshotIsTaken"},
		{HolderUnconfirmed, "cluster/replica", "TestReleaseConfirmsLeadership"},
		{HoldOutlived, "cluster/replica", "TestReleaseFailsAfterHoldEnded"},
		{LockSaved, "cluster/replica", "TestAHeldRangeWaitsForTransactions"},
		{SettleNotHeld, "cluster/replica", "TestAcksWaitForABackup"},
		{ChunkReusedWrongly, "route/backups", "TestUnchangedRecordsAreNotSent"},
		{PrunedInUse, "disk/archive", "TestPruneDuringABackup"},
		{GapReadable, "statemachine/command", "TestLoad"},
		{OpenedEarly, "statemachine/command", "TestLoad"},
		{GroupsRun, "route/backups", "TestTargetChecksTimeRecordsAndGroups"},
		{LateFreezeAccepted, "statemachine/command", "TestAbortMergeRejectsLateCommands"},
		{MergeKeepsRequestLog, "cluster/store", "TestWriteRetriedAfterMergeIsAppliedOnce"},
		{MergeForgetsLeases, "cluster/store", "TestMergeKeepsLeaseTimersOfRightRange"},
		{FrozenRangeReads, "cluster/store", "TestFrozenRangeServesNoReads"},
		{SplitServed, "cluster/replica", "TestNothingIsDeliveredDuringSplit"},
		{MembersEarly, "cluster/replica", "TestMembershipChangeWaitsForDurableCommitIndex"},
		{MovedForgetsID, "statemachine/timeline", "TestModel"},
		{NameIgnoresKey, "statemachine/timeline", "TestIDsMatchModel"},
		{RetryUndoesCancel, "statemachine/timeline", "TestIDsMatchModel"},
		{RecordKeepsPassedName, "statemachine/timeline", "TestPassedNameNeverFindsTheEarlierResult"},
		{SuccessorStartsEarly, "cluster/dispatch", "TestReplacementsMatchModel"},
		{ObsoleteJobDelivered, "cluster/dispatch", "TestReplacementsMatchModel"},
		{CancelFreesRunningID, "cluster/dispatch", "TestCancelledJobKeepsItsIDUntilItsAttemptEnds"},
		{CancelledRunKeepsID, "cluster/dispatch", "TestCancelledJobKeepsItsIDUntilItsAttemptEnds"},
		{IDFreeWhenDue, "statemachine/timeline", "TestModel"},
		{BucketDroppedEarly, "statemachine/timeline", "TestIDsAreTakenForTheirWindow"},
		{CompactionHalf, "route/router", "TestCompactionOverRanges"},
		{TombstoneEarly, "cluster/store", "TestARemovalAfterASplitSparesTheNewRange"},
		{SplitIgnoresLease, "cluster/store", "TestAReplicaFromASplitCountsAsRestarted"},
		{ReadOvertaken, "cluster/store", "TestReadFailsAfterConcurrentGCSplitOrRemoval"},
		{SnapshotOverRange, "cluster/store", "TestClaimRejectsOverlappingSpans"},
		{StaleCreateAccepted, "cluster/store", "TestForgetRejectsOlderCreateRequests"},
		{NackUsesStaleClock, "cluster/replica", "TestE2NackedEventWaitsInIdleRange"},
		{NackForgets, "statemachine/timeline", "TestModel"},
		{SetAsideForgets, "statemachine/timeline", "TestModel"},
		{GenerationIgnored, "statemachine/timeline", "TestModel"},
		{DeadUnsettled, "statemachine/timeline", "TestModel"},
		{DeadUnwritten, "statemachine/timeline", "TestModel"},
		{ResetLeavesMarks, "statemachine/timeline", "TestModel"},
		{DeletedReturns, "statemachine/timeline", "TestModel"},
		{RetentionNoRetry, "statemachine/timeline", "TestModel"},
		{RetentionNoCursor, "statemachine/timeline", "TestModel"},
		{PlanIgnoresVersion, "statemachine/timeline", "TestPlanOfAnEarlierVersionHasNoEffect"},
		{PauseLeavesEvent, "statemachine/timeline", "TestChangeScheduleDeletesOnlyThePendingRun"},
		{AckBeforeResponse, "gateway/push", "TestSenderAcksOnlyAfterTheResponse"},
		{OutageCountsAsFailure, "gateway/push", "TestSenderRetriesAnOutageForSixHours"},
		{ForcedCancelAsks, "statemachine/command", "TestEventLogsReplayAlike"},
		{ScheduleFindsCopies, "statemachine/command", "TestEventLogsReplayAlike"},
		{RetentionIndexesRetries, "statemachine/command", "TestEventLogsReplayAlike"},
		{ResetOmitsIndex, "statemachine/command", "TestEventLogsReplayAlike"},
		{StepOmitsIndex, "statemachine/command", "TestEventLogsReplayAlike"},
		{StepOmitsDetails, "statemachine/command", "TestEventLogsReplayAlike"},
		{CleanupEndsOtherGroups, "statemachine/command", "TestEventLogsReplayAlike"},
		{RetentionWaitsForAck, "statemachine/command", "TestEventLogsReplayAlike"},
		{LockHidesRejection, "statemachine/command", "TestEventLogsReplayAlike"},
		{CommittedAckLocked, "statemachine/command", "TestEventLogsReplayAlike"},
		{ForecastOmitsCredit, "statemachine/timeline", "TestForecastCreditsReplacedEventsAtEveryLevel"},
		{ForecastIgnoresWorkflows, "statemachine/timeline", "TestForecastDoesNotCountTheDuplicateOfARunningWorkflow"},
		{PermitsWithoutRollCall, "cluster/dispatch", "TestLimitsHoldUnderFaults"},
		{SilentHolderHasNoJobs, "cluster/dispatch", "TestLimitsHoldUnderFaults"},
		{NewCoordinatorIgnoresMark, "cluster/dispatch", "TestLimitsHoldUnderFaults"},
		{PermitsReserveNoTokens, "cluster/dispatch", "TestLimitsHoldUnderFaults"},
		{PermitsOutliveCoordinator, "cluster/dispatch", "TestLimitsHoldUnderFaults"},
		{LimitedDeliveryUnrecorded, "cluster/dispatch", "TestLimitsHoldUnderFaults"},
		{FollowerWithoutAlarm, "statemachine/raft", "TestFollowersWakeForTheDutyOfAFailedLeader"},
		{FollowerWakesAlone, "statemachine/raft", "TestOneWokenFollowerSufficesToReplaceALeader"},
		{SleepsThroughCampaign, "statemachine/raft", "TestRestartedLeaderNeedsOneElectionTimeout"},
		{OldHeartbeatSleeps, "statemachine/raft", "TestOldHeartbeatPutsNoFollowerToSleep"},
		{SleepsThroughProposal, "statemachine/raft", "TestLeaderWakesBeforeItsMessagesArrive"},
		{SleepsThroughConfirm, "statemachine/raft", "TestLeaderWakesBeforeItsMessagesArrive"},
		{SleepsThroughRead, "statemachine/raft", "TestWakingKeepsTheLeader"},
		{WakeInstructionIgnored, "test/simtest", "TestPlacementWakesRangesWithoutALeader"},
		{RelayNeverSearches, "test/simtest", "TestLivenessUnderLastingFaults"},
		{RelayReordersCalls, "network/relay", "TestRelayKeepsTheOrderOfCalls"},
		{RelayFloods, "network/relay", "TestDeadPeerCausesFewProbes"},
		{StalledLeaderStays, "test/simtest", "TestLivenessUnderLastingFaults"},
		{SlowFollowerAccepts, "test/simtest", "TestLeadersStayIfAllDisksAreSlow"},
		{ProbationIgnored, "test/simtest", "TestProbationGrowsWithEachStall"},
		{BlockedWorkerUnnoticed, "test/simtest", "TestLivenessUnderLastingFaults"},
		{SlowDiskStaysInChain, "test/simtest", "TestLivenessUnderLastingFaults"},
		{DeafNodeCountsAsAlive, "test/simtest", "TestNodeThatReceivesNothingCountsAsDead"},
		{SnapshotWaitIsSilence, "cluster/snapshots", "TestSlowTransferSurvivesRivalsAndStaleFiles"},
		{AlarmIgnoresDrift, "test/simtest", "TestLongTimerOfASleepingRangeDoesNotDrift"},
		{LaggardSleeps, "statemachine/allocator", "TestWakes"},
		{LeaderlessRangeSleeps, "statemachine/allocator", "TestWakes"},
		{CutOffLeaderSleeps, "test/simtest", "TestSleepingLeaderIsSilentUnlessItIsCutOff"},
		{SleepsThroughRedirect, "test/simtest", "TestRequestWakesTheFollowersOfASilentLeader"},
		{KeysOvertake, "cluster/dispatch", "TestEventWaitsForTheRetryOfItsKey"},
		{NumberRepeats, "cluster/dispatch", "TestLateAckOfAMemberThatLeft"},
		{RetriesForgotten, "cluster/dispatch", "TestRetriesSurviveLeaderChange"},
		{SwitchWithLaggard, "statemachine/allocator", "TestProtocolChangeKeepsOnlySealedReplicas"},
		{EpochNotBegun, "cluster/liveness", "TestReportOmitsChainEpochUntilSaved"},
		{OldProtocolEpochAccepted, "cluster/replica", "TestMessagesOfEarlierProtocolEpochsAreRejected"},
		{SuffixPrunedEarly, "cluster/replica", "TestAKeyIsCleanOnceItsWriteIsVisible"},
		{StaleFirstSplitAccepted, "cluster/placement", "FuzzRequests"},
		{SettlesForOthers, "gateway/grpcapi", "TestSettle"},
		{OverviewForEach, "gateway/grpcapi", "TestViewersShareTheOverview"},
		{ListsUnbounded, "gateway/grpcapi", "TestListsHavePages"},
		{PeerCertificateUnchecked, "network/ports", "TestPortsAcceptOnlyMatchingCertificates"},
		{HalfSpanGranted, "statemachine/rbac", "TestPermissionsCombineGrants"},
		{TokenOutlivesUser, "statemachine/rbac", "TestSnapshot"},
		{StalePermissions, "network/auth", "TestStalePermissionsAdmitOnlyRoot"},
		{StreamCallUnauthorized, "gateway/grpcapi", "TestStreamAuthorizesEachCall"},
		{RoutesShowKeys, "gateway/grpcapi", "TestRoutesShowOnlyWhatTheCallerMayRead"},
		{LocksPassed, "cluster/store", "TestLocksHandlerReportsOldestLocks"},
		{LocksUnlisted, "cluster/replica", "TestKeysThatGetLockedAreNotClean"},
		{TxnTableNotSplit, "cluster/replica", "TestTxnTableIsRebuiltAfterSplit"},
		{TxnTableStaleAfterSnapshot, "cluster/replica", "TestTxnTableIsRebuiltAfterSnapshot"},
		{MarkBlocksDelivery, "cluster/dispatch", "TestEventWithPreparedAckIsNotDelivered"},
		{SplitForgetsClosing, "statemachine/command", "TestSplitInheritsClosing"},
		{DecidesTwice, "statemachine/timeline", "TestGuardsAreDecidedOnce"},
		{ItemRejectionForgotten, "statemachine/timeline", "TestItemRejectionAppliesToRetries"},
		{KeysUnmarked, "statemachine/timeline", "TestPrepareLocksOrderingKeys"},
		{IDsUnmarked, "statemachine/timeline", "TestPrepareLocksMessageIDs"},
		{AttemptsUnmarked, "statemachine/timeline", "TestPrepareLocksRequestIDs"},
		{ResetKeepsAcks, "statemachine/timeline", "TestResetVoidsPreparedAcks"},
		{DeletesUnchecked, "route/txn", "TestOneShotDeleteIncludesConcurrentInserts"},
		{FeedPassesSpanLock, "route/txn", "TestLargeDeleteIsOneRevisionForWatches"},
		{RetryReevaluated, "route/txn", "TestTxnExecutesRetryOfLostRequestOnce"},
		{RetryMarkerOmitted, "route/txn", "TestOneShotFirstAttemptYieldsToConcurrentRetry"},
		{TombstonesUnchecked, "route/txn", "TestUpdateConflictIsFinal"},
		{NeverReserves, "route/txn", "TestDecideFinishesOnBusyKey"},
		{ClosedBeforeResponse, "cluster/replica", "TestK6ClosedTimestampNeedsCompleteReadIndex"},
		{ClosedByPartialReadIndex, "cluster/replica", "TestK6ClosedTimestampNeedsCompleteReadIndex"},
		{ClosedAcrossSplit, "cluster/replica", "TestFindChangesRejectsKeysThatWereSplitOff"},
		{BufferSurvivesSnapshot, "cluster/replica", "TestFindChangesScansAfterSnapshot"},
		{TraceShown, "statemachine/feed", "TestPagesHaveEachChangeOnce"},
		{ResumeFromLastEvent, "route/watch", "TestCatchUpContinuesWithinARevision"},
		{HeaderAheadOfEvents, "route/watch", "TestUpdateReportsOnlyDeliveredProgress"},
		{RevisionTorn, "route/watch", "TestWatchSendsRevisionsOfSeveralRangesWhole"},
		{CollectedSilently, "route/watch", "TestWatchFailsOnceItsVersionsMayBeCollected"},
		{SecondWatchUnauthorized, "server/node", "TestEachWatchOfAStreamIsAuthorized"},
		{CountOfOtherRevision, "gateway/etcd", "TestPagesHaveTheCountOfTheirRevision"},
		{ShortPageWithoutMore, "gateway/etcd", "TestPagesAreShortenedOnlyIfTheyWouldFail"},
		{GatewaySkipsAuthorization, "server/node", "TestJSONGatewayChecksPermissions"},
		{ImportNotCompacted, "../cmd/almanac/etcdimport", "TestImportCompactsTheKeyspace"},
		{WindowCountsLocalAcks, "server/node", "TestCronosWindowCountsAcksOfAnyNode"},
		{StartOffsetSkipsPending, "server/node", "TestCronosStartOffsetSkipsOnlyDueEvents"},
		{SplitResetsLiveBytes, "statemachine/allocator", "TestLiveBytesSurviveASplit"},
		{RefusedRetryReportedAsNotDone, "server/node", "TestClientWaitsForARateLimitAfterAnUnknownOutcome"},
		{InitIgnoresCount, "server/node", "TestPartialDNSAnswersFormNoSecondCluster"},
		{AdvanceSkipsRuns, "../almanactest", "TestAWeekYieldsSevenRunsOfADailySchedule"},
		{AdvanceDoesNotWait, "../almanactest", "TestAdvanceReturnsAfterGuardsAreDecided"},
		{LeaseByOracle, "cluster/replica", "TestKeyLeasesIgnoreClockJumpAndElection"},
		{LeaseRestarted, "cluster/replica", "TestKeyLeasesIgnoreClockJumpAndElection"},
		{ExpiryDuringHold, "cluster/replica", "TestKeyLeasesSurviveOutages"},
		{ExpiryAfterRenewal, "cluster/replica", "TestRenewalBeforeExpiryInTheLogWins"},
		{AttachAfterEnd, "statemachine/lease", "TestEndingLeaseRejectsRenewalsAndAttachments"},
		{EndDeletesOverwritten, "statemachine/lease", "TestRevokeDeletesOnlyKeysThatStillCarryTheLease"},
	}
	overlay, err := Overlay(root, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	programs, names := t.TempDir(), bugNames(t)
	// Build on demand, so that a run of one row builds one package. Concurrent builds would compile
	// their common dependencies twice.
	var building sync.Mutex
	built := make(map[string]bool)
	build := func(pkg string) (out []byte, err error) {
		building.Lock()
		defer building.Unlock()
		if !built[pkg] {
			out, err = exec.Command("go", "test", "-c", "-overlay", overlay, "-vet=off", "-o", programs+"/",
				"../../"+pkg).CombinedOutput()
			built[pkg] = err == nil
		}
		return out, err
	}
	run := func(pkg, test, bug string, args ...string) (string, error) {
		args = append(args, "-test.run", "^"+test+"$", "-test.timeout", "10m")
		cmd := exec.Command(filepath.Join(programs, path.Base(pkg)+".test"), args...)
		cmd.Dir, cmd.Env = "../../"+pkg, append(os.Environ(), Env+"="+bug)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	// A test that also fails without the bug proves nothing. Several rows may share such a run.
	controls := make(map[[2]string]func() (string, error))
	for _, x := range rows {
		key := [2]string{x.pkg, x.test}
		if controls[key] == nil {
			controls[key] = sync.OnceValues(func() (string, error) { return run(x.pkg, x.test, "") })
		}
		control := controls[key]
		t.Run(names[x.bug], func(t *testing.T) {
			t.Parallel()
			if out, err := build(x.pkg); err != nil {
				t.Fatalf("cannot build %s: %v\n%s", x.pkg, err, out)
			}
			if out, err := control(); err != nil {
				t.Fatalf("%s fails without the bug: %v\n%s", x.test, err, out)
			}
			var args []string
			if x.test == "TestModel" { // any failure will do, so skip shrinking
				args = []string{"-rapid.shrinktime=0s", "-rapid.nofailfile", "-rapid.checks=10000"}
			}
			if x.test == "TestLivenessUnderLastingFaults" {
				args = []string{"-liveness=8", "-test.failfast"}
			}
			if out, err := run(x.pkg, x.test, fmt.Sprintf("%d", x.bug), args...); err == nil || !detected(x.test, out) {
				t.Errorf("%s does not detect the bug: %v\n%s", x.test, err, out)
			}
		})
	}
}

// detected reports whether the output of a failed run shows that the test found a bug. A timeout
// does not show that, because a busy machine can cause it too.
func detected(test, out string) bool {
	return strings.Contains(out, "--- FAIL: "+test) ||
		strings.Contains(out, "panic: ") && !strings.Contains(out, "panic: test timed out")
}

func TestDetectedIgnoresTimeouts(t *testing.T) {
	for out, want := range map[string]bool{
		"--- FAIL: TestModel (0.01s)": true, "panic: index out of range": true,
		"panic: test timed out after 10m0s": false, "flag provided but not defined": false,
	} {
		if detected("TestModel", out) != want {
			t.Errorf("%q: want %v", out, want)
		}
	}
}
