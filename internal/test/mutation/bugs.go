package mutation

// Bug identifies a mistake that a mutation injects. The numbers have a meaning only within one
// version of the repository, so a new bug can be added anywhere in the list.
type Bug uint16

// These are the bugs. A comment starts with the rule or invariant of docs/internals/design.md that
// the bug violates, if there is one.
const (
	// Raft and leader leases.

	// Invariant 9: a leader lease outlasts the vote leases that back it.
	LeaseTooLong Bug = iota
	// Invariant 9: a leader keeps its lease after it has started a leadership transfer.
	LeaseAfterTransfer
	// Invariant 9: a leader uses an expired lease.
	LeaseExpired
	// Invariant 9: a restarted replica votes and campaigns immediately, although it may have
	// granted a vote lease before the restart.
	RestartIgnoresLease
	// Invariant 9: leases stay valid although the clock stopped while the machine was paused.
	PauseIgnored
	// R8: in a joint configuration, a lease needs a quorum of the new voters only.
	LeaseOfNewVoters
	// K4: a quorum round confirms a request that arrived after the round began.
	OldRound
	// S1: a replica sends a vote before it has persisted it.
	VoteBeforeSave

	// Timestamps and reads.

	// T1: the oracle issues timestamps without a lease or a quorum round.
	OracleWithoutLease
	// T3: a new oracle continues from the persisted bound without waiting for it.
	OracleJumps
	// K3: the leader appends a write whose timestamp is not above the last one.
	TimestampUnchecked
	// K3: apply accepts a timestamp that is not above the last one.
	ApplyUnchecked
	// K4: the leader appends a write whose timestamp is not above the read watermark.
	ReadWatermarkIgnored
	// K4: the leader uses its commit index as the read index, instead of its last entry.
	ReadsAtCommit
	// K7: a replica that has ever obtained a read index serves bounded reads, however old that
	// index is.
	AgeUnchecked
	// K7: a read that may miss a few writes misses any number of them.
	MissingUncounted
	// Liveness: a write fetches its timestamp only while the leader has no log write in flight, so
	// a stream of acks starves it.
	AcksStarve

	// Storage and MVCC garbage collection.

	// S4: a replica starts with its persisted commit index, although it has applied later entries.
	CommitNotRaised
	// S2: the state record of a snapshot is durable before its data.
	SnapshotIndexFirst
	// S1: a log is truncated above the index that the state store has flushed.
	TruncatedTooFar
	// S3: the tombstone of a replica is durable before the last split of its range.
	TombstoneEarly
	// S3: the log of a removed replica is deleted after its state, and recovery erases the span of
	// the first state record in that log.
	LogOutlivesState
	// K8: a compaction ends after the first range of a keyspace.
	CompactionHalf
	// K8: a lagging replica collects old versions by oracle time instead of its own range clock.
	GCUsesLeaderThreshold
	// K8: a tombstone is collected before the versions that it hides.
	TombstoneFirst
	// K8: garbage collection deletes the versions by which a retry would find an earlier attempt.
	RequestRecordCollected
	// K8: a garbage collection pass continues after a snapshot has restored versions that it had
	// deleted.
	PassOutlivesSnapshot

	// Ranges and placement.

	// R4: the replay of a split overwrites the new range, which has advanced since.
	SplitOverwrites
	// R2: the replay of a split deletes the log of the new range, including its vote.
	SplitForgetsVote
	// R2: a range that the replay of a split recreates votes immediately, although it may have
	// granted a vote lease.
	SplitIgnoresLease
	// R2: the leader delivers events of a range that it is splitting, and its sessions survive the
	// split.
	SplitServed
	// R2: apply does not check commands against the range's span and span epoch.
	SpanUnchecked
	// R2: a local read succeeds although its range was split or removed during the read.
	ReadOvertaken
	// R4: a snapshot is installed over keys that another range on the node still owns.
	SnapshotOverRange
	// R4: a new replica gets the lowest ID that no current replica has.
	ReplicaReused
	// R4: removing a replica also deletes the keys that its range lost in its last split.
	RemovalTooWide
	// R7: a node and placement treat the replicas of an earlier instance as those of the current
	// one.
	InstanceIgnored
	// R8: a replica applies a membership change before it has persisted a commit index that covers
	// it.
	MembersEarly
	// R1: the record of one half of a split range replaces the record of the original range.
	CatalogueHole
	// R1: a node obeys a stale request of placement, and recreates a removed replica.
	StaleCreateAccepted
	// R1: a stale request to split the first range of a keyspace or topic at its start is reported
	// as already done.
	StaleFirstSplitAccepted

	// The catalogue of topics.

	// A gateway looks topics up in its cache instead of the catalogue.
	TopicsFromMemory
	// A gateway whose cached topic was deleted and recreated reports that no topic has the name.
	TopicsUncorrected
	// The creation of a topic blocks other changes while it waits for the topic's nodes.
	CatalogueHeld
	// Placement chooses the nodes of a topic before it knows the nodes that formed the cluster.
	CatalogueUnwritten
	// The deletion of a topic returns while its ranges still accept events.
	DeleteUnsealed
	// R1: a deleted topic counts as sealed once a majority of the replicas that the catalogue lists
	// are gone.
	DeleteByRecords

	// Request deduplication and optimistic transactions.

	// K10: apply does not search for an earlier attempt of a transaction.
	RequestsForgotten
	// K10: apply does not search for an earlier attempt of a publish.
	PublishesForgotten
	// K10: a retry that changes nothing writes no marker version, so a delayed attempt can still
	// take effect.
	RetryMarkerOmitted
	// K10: the delete of a key that does not exist does not record its request ID.
	DeleteLeavesNothing
	// K10: a one-phase commit is applied although an earlier attempt was.
	OnePhaseAppliedTwice
	// K11: an update is applied although another transaction has written to its read set.
	ReadsUnchecked
	// K11: like ReadsUnchecked, but only in a one-phase commit.
	OnePhaseReadsUnchecked
	// K13: a gateway retries a compare-and-swap transaction without ever reserving its keys.
	NeverReserves

	// Two-phase commit.

	// K13: writes ignore the locks of transactions.
	LocksIgnored
	// K13: a one-phase commit ignores locks.
	OnePhaseIgnoresLocks
	// K13: reads of the newest versions ignore locks.
	LocksPassed
	// K13: a local read treats the versions up to the range's last timestamp as final, although a
	// lock may still commit below it.
	LocalReadIgnoresLocks
	// K4: a read at a timestamp reads the versions before it checks for locks.
	VersionsFirst
	// K4: a read of the newest versions takes the range's last timestamp before it checks for
	// locks, and not from the same engine snapshot.
	NewestInSteps
	// K13: after a split, the transaction table still has the locks of the new range.
	TxnTableNotSplit
	// K13: the transaction table is not rebuilt after a snapshot.
	TxnTableStaleAfterSnapshot
	// K13: a prewrite succeeds although another transaction has written to its read set.
	PrewriteReadsUnchecked
	// K10: a prewrite succeeds although an earlier attempt of the request took effect.
	PrewriteAppliedTwice
	// K13: a prewrite succeeds although its range has an abort record for the attempt.
	AbortRecordIgnored
	// K13: a prewrite succeeds although the attempt has expired, so its abort record may be gone.
	ExpiryIgnored
	// K13: a prewrite checks the attempt's expiry against its own timestamp instead of the range
	// clock.
	ExpiryByTimestamp
	// K13: a Probe that finds no record writes no abort record, so a delayed prewrite succeeds.
	ProbeLeavesNothing
	// K13: a transaction uses a parallel commit, although its reads in other ranges are not
	// validated yet.
	ParallelCommitWithReads
	// K13: a transaction commits at the timestamp of its primary, which may not be the highest.
	CommitAtPrimaryTimestamp
	// K13: reads in ranges that the transaction does not write are not validated.
	ReadsNotRepeated
	// K13: reads in other ranges are validated only up to the timestamp of the primary.
	CheckedAtPrimary
	// K10: the validation of reads misses a key that was created and deleted again.
	TombstonesUnchecked
	// K13: a delete over several ranges misses a key that was inserted after the delete listed its
	// keys.
	DeletesUnchecked
	// K13: a prepared span lock does not block writes.
	SpanLockIgnored
	// K13: a key under a committed span lock is written before it has its tombstone.
	WriteOvertakesTombstone
	// K13: reads see the keys under a committed span lock until they have their tombstones.
	DeletedSpanVisible
	// K13: a range splits within a prepared span lock.
	SplitCutsSpanLock
	// K13: the new range of a split gets no span locks.
	SplitDropsSpanLocks
	// K6: the change feed passes a committed span lock whose tombstones are not written yet.
	FeedPassesSpanLock
	// K13: the other ranges learn of a commit before the primary has recorded it.
	OthersFirst
	// K13: the client is told that its transaction committed, although the primary recorded an
	// abort.
	AbortedIsCommitted
	// K10: the versions that a Resolve writes do not record their request ID.
	ResolveOmitsRequestID
	// K10: a Resolve does not add its request to the mvcc.RequestLog.
	ResolveSkipsRequestLog
	// K3: a range's last timestamp stays below the versions that a Resolve has written.
	ResolveKeepsTimestamp
	// K13: the primary deletes the record of a committed attempt before all ranges know the
	// outcome.
	PrimaryDroppedEarly
	// K13: a range deletes the record of an aborted attempt immediately.
	AbortForgotten
	// K13: a sweep deletes records of attempts that other ranges still need.
	SweptUnfinished
	// K13: a closed range accepts new writes.
	ClosingIgnored
	// K13: a range that splits from a closed range accepts new writes.
	SplitForgetsClosing
	// K13: a range is destroyed while it has a transaction record that other ranges need.
	DestroyedEarly
	// K13: a range is destroyed while it has locks.
	DestroyedLocked
	// K10: a retry that is rejected for a lock writes a marker version, as if it had been applied.
	LockedRetryWritesMarker
	// K10: the error of a deleted range counts for all attempts, although the range can no longer
	// search for earlier ones.
	NotFoundIsFinal
	// K10: a request is rejected permanently for a lock that may belong to one of its own earlier
	// attempts.
	LockedIsFinal
	// K10: a range validates reads before it checks locks, so it permanently rejects a request for
	// which another attempt holds locks.
	LocksLast
	// K10: the retry of a transaction over several ranges is evaluated again, without a search for
	// earlier attempts.
	RetryReevaluated

	// Transactions on events.

	// K13: transactions do not lock the events that they cancel or reschedule.
	EventsUnmarked
	// K13: transactions do not lock the events that they ack.
	AcksUnmarked
	// K13: transactions do not lock ordering keys.
	KeysUnmarked
	// K13: transactions do not lock message IDs.
	IDsUnmarked
	// K13: transactions do not lock their request ID, so two attempts can be prepared in one
	// partition.
	AttemptsUnmarked
	// K13: a transaction is prepared although its acks cannot be applied.
	AcksUnvalidated
	// K13: the prepared acks of a transaction take effect although their group has been reset.
	ResetKeepsAcks
	// K13: a retry does not learn that an item of an earlier attempt was rejected.
	ItemRejectionForgotten
	// K13: like ItemRejectionForgotten, but only for the rejection of the first attempt.
	FirstRejectionForgotten
	// K13: the dispatcher delivers events that a transaction is acking, cancelling or rescheduling.
	MarkedEventDelivered
	// K13: an event that a transaction locked is not delivered, even after the transaction has
	// ended.
	MarkBlocksDelivery
	// K13: groups receive events that a transaction is cancelling or rescheduling.
	ChangesPass
	// K13: a group receives events that a transaction is acking for it.
	AcksPass
	// K13: cursors pass events that a transaction has locked, or whose guard is undecided.
	CursorPasses
	// K13: listings of events do not wait for transactions.
	ListsPassMarks
	// E9: the guard of an event is decided again.
	DecidesTwice
	// E9: groups receive events whose guard is undecided.
	GuardIgnored

	// Timelines and consumer groups.

	// Invariant 3: the time of an advance command is two seconds ahead of the oracle.
	FiresEarly
	// E2: events are delivered as soon as the range clock reaches them, although it is ahead of the
	// oracle.
	DeliveredByRangeClock
	// E2: the retry delay after a failure starts at the range clock, which does not advance in an
	// idle range.
	NackUsesStaleClock
	// E3: an event that is rescheduled to a past time is inserted below the range clock.
	MovedBelowClock
	// E4: the message ID of a rescheduled event is released by its old due time.
	MovedForgetsID
	// E4: a message ID is released as soon as its event is due.
	IDFreeWhenDue
	// E4: a bucket of message IDs is deleted while some of them are still reserved.
	BucketDroppedEarly
	// E6: a nack settles the event without adding it to the retry list.
	NackForgets
	// E6: an event that is set aside is settled without being added to the retry list.
	SetAsideForgets
	// E6: a group that was reset keeps its acks above the cursor.
	ResetLeavesMarks
	// E6: a delayed command recreates the cursor of a deleted group.
	DeletedReturns
	// E6: an ack is accepted although its delivery ID belongs to another topic or group.
	SettlesForOthers
	// E7: an ack from an earlier generation of the group is accepted.
	GenerationIgnored
	// Invariant 12: an event is written to the dead-letter queue, but is not settled.
	DeadUnsettled
	// Invariant 12: a dead-lettered event is settled, but is not written to the dead-letter queue.
	DeadUnwritten
	// Invariant 4: a cancellation does not reach the copies of the event in dead-letter queues.
	CopiesUncancelled
	// E8: an event that fell due in the leader's term is reported as withdrawn, although it was
	// delivered.
	WithdrawnBlindly
	// E10: retention deletes events that are in a retry list.
	RetentionNoRetry
	// E10: retention ignores the cursor of one group.
	RetentionNoCursor
	// K4: a client that follows a topic passes a time although the ranges may still add events that
	// are due earlier.
	FollowsUnsettled

	// Event dispatch and flow control.

	// E7: a new leader resumes above the highest acked event, and skips the unacked ones below it.
	EventsForgotten
	// E6: a new leader redelivers events that were acked above the cursor.
	AcksForgotten
	// E6: a new leader does not read the retry list.
	RetriesForgotten
	// Invariant 4: the dispatcher delivers events that were cancelled after they fell due.
	CancelledEventDelivered
	// Invariant 6: an ordered group receives the next event of an ordering key while an earlier one
	// awaits its retry.
	KeysOvertake
	// Invariant 6: after a member has left an ordered group, a redelivery reuses the attempt number
	// of that member's delivery.
	NumberRepeats
	// E7: the ack deadline starts before the application has taken the event.
	ClaimsIgnored
	// E7: events that wait for a stalled application are not reassigned to other members.
	HungMemberKeepsEvents
	// E7: one event without a credit ends the whole session.
	SessionOfOneEvent
	// E7: a gateway that has no memory for deliveries reopens its session immediately.
	SessionReopenSpins
	// E7: a gateway does not return lost deliveries to the group.
	LostDeliveriesUndetected

	// Chain replication.

	// C1: the tail commits the entries that it has persisted, whether or not the other replicas
	// have.
	ChainCommitsOnOwnSave
	// C2: the tail serves reads before it is sure to know all commits of earlier epochs.
	ChainTailRespondsEarly
	// C2: a replica serves dirty keys without querying the tail.
	DirtyReadSkipsTail
	// Invariant 9: the tail serves reads without a lease or a confirmation round.
	ChainTailWithoutLease
	// K4: the head allows reads without a lease or a confirmation round.
	ChainHeadWithoutLease
	// Invariant 9: a key becomes dirty only once the replica has persisted the write.
	SuffixFromSaved
	// Invariant 9: a key becomes clean before the replica has applied the write.
	SuffixPrunedEarly
	// Invariant 9: keys that a prewrite is locking stay clean.
	LocksUnlisted
	// C3: a replica that may lack data becomes the head.
	JoinAsHead
	// C3: a chain record removes a replica that may still hold a lease.
	LeaseNotWaited
	// C3: a record that an earlier placement leader decided on is written.
	StalePlacement
	// C3: a replica accepts messages from other epochs.
	ChainEpochUnchecked
	// C3: a replica sends messages in an epoch before it has persisted that epoch.
	ChainFenceNotSaved
	// C3: a replica reports an epoch before it has started it, and so appears not to participate in
	// it.
	EpochNotBegun
	// C3: the rejoin of a frequently removed replica is delayed although the chain has only one
	// copy of its data.
	RejoinDelayedWithOneCopy
	// C4: a node gets a lease while placement writes a record that assumes that the node has none.
	GrantWhileRemoving
	// C4: a lease covers a replica that is active in an older epoch than the chain record.
	GrantToStale
	// C4: a lease covers a replica that is no longer a member of its range and has not been
	// notified.
	GrantToFormer
	// C4: a replica uses a lease that was granted in response to a report from an earlier epoch.
	ChainLeaseOfOldReport
	// C5: a replica serves as soon as it is in the write path.
	JoinedServes
	// C5: a new head continues in the term of its predecessor.
	HeadKeepsTerm
	// C5: a restarted head continues in its old term.
	ChainHeadKeepsTerm
	// C5: a replica forwards entries that it has not compared with the head's log.
	ChainForwardUnverified
	// C5: a replica keeps entries that conflict with the head's log.
	ChainNotTruncated
	// C7: a replica accepts messages from before its range changed its protocol.
	OldProtocolEpochAccepted
	// C7: a replica that has not applied the seal stays a member after the change of protocol.
	SwitchWithLaggard
	// Liveness: a replica whose disk has stalled does not report that.
	DiskStallUnreported

	// Backup and restore.

	// S7: a held range counts as drained before its whole log is applied.
	BackupBeforeApply
	// S7: a held range counts as drained although it has locks.
	LockSaved
	// S7: acks are applied while a backup holds their range.
	SettleNotHeld
	// S7: the replica that held a range does not confirm that it is still the leader.
	HolderUnconfirmed
	// S7: a range is backed up although its hold has ended.
	HoldOutlived
	// S8: a node reports records as unchanged without comparing their hash.
	ChunkReusedWrongly
	// S8: prune deletes chunks that a backup in progress refers to.
	PrunedInUse
	// S9: a range accepts writes before it has all records of the backup.
	OpenedEarly
	// S9: a restored range serves reads at timestamps between the backup and the restore.
	GapReadable
	// S9: the groups of a restored topic are not paused.
	GroupsRun

	// Schedules and push delivery.

	// E12: a Plan takes effect although its schedule has been changed since.
	PlanIgnoresVersion
	// E12: pausing a schedule leaves its pending event.
	PauseLeavesEvent
	// A sender acks an event before the target has responded.
	AckBeforeResponse
	// A sender nacks an event when the target is unavailable.
	OutageCountsAsFailure

	// Watches and key leases.

	// K6: a read index closes the range before the leader has responded.
	ClosedBeforeResponse
	// K6: a read index that lists spans closes the range.
	ClosedByPartialReadIndex
	// K6: a replica reports its closed timestamp for keys that were split off.
	ClosedAcrossSplit
	// A replica keeps its buffer of recent changes when it installs a snapshot.
	BufferSurvivesSnapshot
	// K10: a version that only records a request ID appears as a change.
	TraceShown
	// A watch resumes after the revision of its last change, although that revision has more.
	ResumeFromLastEvent
	// An update reports progress beyond the changes that the watch has delivered.
	HeaderAheadOfEvents
	// A watch sends a revision before all of its ranges have reached that revision.
	RevisionTorn
	// K8: a watch continues although garbage collection may have deleted its changes.
	CollectedSilently
	// Only the first watch of a stream is authorized.
	SecondWatchUnauthorized
	// A new leader derives the timers of key leases from the oracle's time.
	LeaseByOracle
	// A new leader restarts the timers of key leases.
	LeaseRestarted
	// A backup hold does not count as an interruption of renewals.
	ExpiryDuringHold
	// A key lease expires although a renewal precedes the command in the log.
	ExpiryAfterRenewal
	// A put attaches its key to a key lease that is ending.
	AttachAfterEnd
	// The end of a key lease deletes a key that no longer carries it.
	EndDeletesOverwritten

	// Merges.

	// R3: placement proposes the merge as soon as one node has confirmed the freeze.
	MergeWithoutAllNodes
	// R3: placement thaws the right range without aborting the merge in the left range's log.
	ThawWithoutAbort
	// R3: a freeze ignores the span epoch, so it succeeds after its merge was aborted.
	LateFreezeAccepted
	// R3: a node destroys a frozen replica that its left neighbour has yet to absorb.
	FrozenReplicaRemoved
	// R3: a snapshot from after a merge leaves the right replica's state record in place.
	SnapshotKeepsNeighbour
	// R3: a node deletes the right replica's log before it has flushed the merge.
	MergeNotFlushed
	// R3: a node confirms a freeze that a crash could undo.
	FreezeNotFlushed
	// R3: a frozen range serves reads.
	FrozenRangeReads
	// K10: the merged range claims to know the requests that the right range has applied.
	MergeKeepsRequestLog
	// K6: the merged range does not track the transactions of the right range.
	MergeForgetsLocks
	// K6: the merged range keeps its buffer of recent changes, which lacks the right range.
	BufferSurvivesMerge
	// The merged range has no timers for the key leases of the right range.
	MergeForgetsLeases

	// Security and API servers.

	// The peer port accepts any certificate of the cluster's CA as a node certificate.
	PeerCertificateUnchecked
	// A call may access a span although its user has a grant only for the start of the span.
	HalfSpanGranted
	// Calls that a KV stream starts without a worker are not authorized.
	StreamCallUnauthorized
	// The credentials of a deleted user are valid for a later user with the same name.
	TokenOutlivesUser
	// A node uses its cached permissions however long ago they were confirmed as current.
	StalePermissions
	// Every caller receives all routes, whose bounds reveal keys.
	RoutesShowKeys
	// The node inspects the cluster again for each viewer of the dashboard.
	OverviewForEach
	// A page of a list contains all remaining items.
	ListsUnbounded
	// A page gets the cached count of a list at another revision.
	CountOfOtherRevision
	// A page that was shortened to fit into memory does not report that more keys follow.
	ShortPageWithoutMore
	// etcd's JSON gateway does not authorize calls.
	GatewaySkipsAuthorization
	// An import from etcd does not compact the keyspace.
	ImportNotCompacted
	// A subscriber of CronosDB's API gets no new credits, as if only its own node's acks counted.
	WindowCountsLocalAcks
	// A start offset of CronosDB's API also skips events that were not due yet.
	StartOffsetSkipsPending
	// A keyspace's live bytes lose a range that has split, until its halves are counted.
	SplitResetsLiveBytes
	// The Go client returns rate_limited for a write whose earlier attempt may have taken effect.
	RefusedRetryReportedAsNotDone
	// Forming a cluster by DNS accepts any number of nodes.
	InitIgnoresCount
	// An advance of a development node jumps to its target without stopping at due times.
	AdvanceSkipsRuns
	// An advance of a development node does not wait for the work that is due.
	AdvanceDoesNotWait

	// Assignments and claims.

	// E13: a new leader ignores the assignments.
	AssignmentsIgnored
	// E13: a new leader fences the recorded deliveries of an ordered group.
	HolderFenced
	// E13: cancelling a running event frees its ordering key.
	CancelFreesKey
	// E13: a new leader ignores the holder of a cancelled event.
	CancelledHolderForgotten
	// E13: a new session does not take over the deliveries that it claims.
	ClaimsNotAdopted
	// E13: a member loses its events although it will open another session.
	DetachedSessionClosed
	// E13: the events of a stream that has died with its gateway wait for their deadlines.
	DeadStreamKeepsEvents
	// E13: a stream that can move to another node loses its events after the session timeout.
	SilentStreamLosesEvents
	// E13: polled events are freed when their gateway's session ends.
	AbsentPollerLosesEvents
	// E13: the leader does not record a new deadline.
	ExtensionUnrecorded
	// E13: the leader does not record a delivery because of its age.
	LongDeliveryUnrecorded
	// E13: the leader sends an ordered group's delivery without recording it.
	OrderedDeliveryUnrecorded
	// E13: a leader that has yielded sends deliveries without recording them.
	DeliveryAfterYieldUnrecorded
	// E13: a leader ignores a request to yield.
	YieldRequestIgnored
	// E13: a leader transfers its leadership without yielding.
	TransferWithoutYield
	// E13: a leader seals its log without yielding.
	SealWithoutYield
	// E13: a leader splits its range without yielding.
	SplitWithoutYield
	// E13: placement fences a replica before the chain's head has yielded.
	FenceWithoutYield
	// E13: placement replaces a chain's head before that has yielded.
	NewHeadWithoutYield
	// E13: a gateway claims nothing in a new session.
	GatewayClaimsNothing
	// E13: a gateway reports taken deliveries only with its periodic refresh.
	TakenReportedLate
	// E13: a gateway stops claiming a taken delivery before the leader has recorded it.
	ClaimDroppedBeforeRecord
	// E13: a gateway claims nothing from the new range of a split.
	SplitDropsClaims
	// E13: a gateway ignores the events that a reconnecting client holds.
	HeldEventsIgnored
	// E13: a gateway that closes a session releases the events that its member is running.
	ClosedSessionReleasesEvents
	// E13: a gateway returns a delivery that it has passed to its client, beside a lost one.
	PassedDeliveryReturned
	// E13: a gateway gives a poll the deliveries that it returns with a closed session.
	ReceiptOfClosedSession
	// E13: a gateway reports prefetched deliveries as taken.
	PrefetchedReportedAsTaken
	// E7: a gateway grants a leader no further credits after a session has opened.
	CreditsNeverSent
	// E13: a gateway that shuts down releases its members' events.
	GatewayStopReleases

	// Flow limits: a new coordinator grants permits before it has heard from every range.
	PermitsWithoutRollCall
	// Flow limits: a coordinator forgets the events in flight of a silent range.
	SilentHolderHasNoJobs
	// Flow limits: a new coordinator of a slow rate does not know of the last grant.
	NewCoordinatorIgnoresMark
	// Flow limits: a coordinator grants the tokens of unused permits again.
	PermitsReserveNoTokens
	// Flow limits: a holder keeps its totals when the coordinator changes.
	PermitsOutliveCoordinator
	// Flow limits: a leader sends a delivery that counts against a limit before it records it.
	LimitedDeliveryUnrecorded

	// Hibernation: a follower does not wake for its leader's next duty.
	FollowerWithoutAlarm
	// Hibernation: a woken follower does not wake the other members.
	FollowerWakesAlone
	// Hibernation: a follower sleeps through another's campaign.
	SleepsThroughCampaign
	// Hibernation: a delayed heartbeat puts a follower back to sleep.
	OldHeartbeatSleeps
	// Hibernation: placement does not wake a leader whose follower lags behind.
	LaggardSleeps
	// Hibernation: placement does not wake a range that has no leader.
	LeaderlessRangeSleeps
	// Hibernation: a leader that is cut off from placement sleeps through refreshes.
	CutOffLeaderSleeps
	// Hibernation: a follower redirects a request without waking up.
	SleepsThroughRedirect
	// Hibernation: a leader appends a proposal without waking up.
	SleepsThroughProposal
	// Hibernation: a leader confirms its leadership without waking up.
	SleepsThroughConfirm
	// Hibernation: a follower passes a read on without waking up.
	SleepsThroughRead
	// Hibernation: a node ignores placement's instruction to wake a range.
	WakeInstructionIgnored
	// Hibernation: a leader trusts its clock for the whole time until its next duty.
	AlarmIgnoresDrift

	// Liveness: a node looks for no relay.
	RelayNeverSearches
	// Liveness: a node accepts the calls of an older path.
	RelayReordersCalls
	// Liveness: the probes for a dead peer never back off.
	RelayFloods
	// Liveness: a leader with a stalled disk does not hand over.
	StalledLeaderStays
	// Liveness: a follower with a slow disk accepts leadership.
	SlowFollowerAccepts
	// Liveness: placement gives leaders to a node right after its stall.
	ProbationIgnored
	// Liveness: no watchdog notices a blocked worker.
	BlockedWorkerUnnoticed
	// Liveness: an idle chain keeps a replica on a stalled disk.
	SlowDiskStaysInChain
	// Liveness: placement trusts a node that receives nothing.
	DeafNodeCountsAsAlive
	// Liveness: a snapshot that waits for the rate limit counts as silent.
	SnapshotWaitIsSilence

	// E15: a forced cancel only asks a workflow to cancel.
	ForcedCancelAsks
	// K12: a change of a schedule waits for the locks of a run that exists only as a copy.
	ScheduleFindsCopies
	// K12: retention starts to index a retry list.
	RetentionIndexesRetries
	// K12: a reset that keeps waiting jobs builds no index in a range whose level lags.
	ResetOmitsIndex
	// K12: a step builds no index of a retry list in a range whose level lags.
	StepOmitsIndex
	// K12: a step omits the details of a retry entry in a range whose level lags.
	StepOmitsDetails
	// E15: in a restored range, the end of one group's cleanup prevents that of the others.
	CleanupEndsOtherGroups
	// K12: a prepared ack keeps retention from setting a blocked job aside.
	RetentionWaitsForAck
	// K13: a prewrite accepts an invalid ack of a locked event.
	LockHidesRejection
	// K13: a committed ack is lost if another transaction has locked its event.
	CommittedAckLocked
	// E10: at an old level, the forecast of a replacement needs quota for both events.
	ForecastOmitsCredit
	// E10: the forecast of a publish takes the ID of a running workflow for free.
	ForecastIgnoresWorkflows

	// E14: a later write of a step replaces its value.
	StepOverwritten
	// E14: a suspension overlooks a signal that has overtaken it.
	SuspensionMissesSignal
	// E14: a transaction commits although its step exists.
	TransactionRepeatsStep
	// E15: a suspension overlooks a cancel that has overtaken it.
	SuspensionMissesCancel
	// E15: a workflow receives a resent signal again.
	ResentSignalRepeats
	// E15: a restart starts no new round, so earlier deliveries can write to the new run.
	RestartKeepsRound
	// E15: a resent rewind discards the steps that have followed its first attempt.
	ResentRewindRepeats

	// E4: jobs with one ID and different keys are duplicates of each other.
	NameIgnoresKey
	// E8: the retry of a step enqueues a cancelled job again.
	RetryUndoesCancel
	// E14: an ID finds the record of the job that had it before.
	RecordKeepsPassedName

	// E16: a replacement starts while its predecessor is unfinished.
	SuccessorStartsEarly
	// E16: a replaced job that is not running starts another attempt.
	ObsoleteJobDelivered
	// E16: a job starts while a cancelled one with its ID is running.
	CancelFreesRunningID
	// E16: the end of a cancelled job's attempt does not release the next job with its ID.
	CancelledRunKeepsID

	bugCount // the number of bugs; must be last
)
