// Package mutation lets tests break the product on purpose, to see whether their checks notice.
// Product code has hooks such as `if plant.On(plant.LeaseTooLong)` at the places where such a
// bug could be. Bugs can be switched on only in a build with the tag "plant". In all other
// builds On is the constant false, and the compiler removes the hooks. The package only names
// the bugs; the hooks contain them.
package mutation

// Bug is a mistake that a hook in product code can make.
type Bug uint8

// These are the bugs. Each comment names the rule or invariant that the bug breaks.
const (
	LeaseTooLong             Bug = iota // 9: a lease lasts longer than the promises behind it
	LeaseAfterTransfer                  // 9: a leader keeps its lease although it has started to hand over
	LeaseExpired                        // 9: the leader uses a lease that has run out
	OldRound                            // K4: a quorum round confirms a request that arrived after the round began
	TimestampUnchecked                  // K3: the orderer appends a stamp that is not above the last one
	ApplyUnchecked                      // K3: apply accepts a stamp that is not above the last one
	ReadWatermarkIgnored                // K4: the orderer appends a stamp that is not above promised
	VoteBeforeSave                      // S1: a replica sends a vote before it has saved it
	CommitNotRaised                     // S4: a replica starts with the saved commit index, although it has applied more
	SnapshotIndexFirst                  // S2: the state record of a snapshot is durable before its data
	TruncatedTooFar                     // S1: a log is truncated above the flushed mark
	OracleWithoutLease                  // T1: the oracle answers without a lease or a quorum round
	OracleJumps                         // T3: a new oracle continues from the bound without waiting
	FiresEarly                          // 3: the time of an advance is two seconds ahead of the oracle
	EventsForgotten                     // E7: a new orderer continues above the highest acked event and skips others
	RestartIgnoresLease                 // 9: a restarted replica votes and campaigns at once
	AcksForgotten                       // E6: a new orderer hands out events again that were acked above the cursor
	AcksStarve                          // a write asks for its stamp only when the orderer saves nothing
	ClaimsIgnored                       // E7: the time to ack runs while the event still waits for the application
	SessionOfOneEvent                   // E7: one event without a credit ends the whole session
	SessionReopenSpins                  // E7: a lane without memory opens its session again at once
	LostDeliveriesUndetected            // E7: a gateway does not notice lost deliveries
	TopicsFromMemory                    // a gateway answers questions about a topic from its cache
	TopicsUncorrected                   // a gateway whose cached topic is gone says that no topic has the name
	// the creation of a topic blocks other changes while it waits for the topic's nodes
	CatalogueHeld
	DeleteUnsealed         // a delete returns while the topic's ranges still accept events
	RequestsForgotten      // K10: apply does not look for an earlier try of a transaction
	ReadsUnchecked         // K11: an update is done although somebody has written what it had read
	ItemRejectionForgotten // K11: a later attempt of a request does not know that an item was refused
	EventsUnmarked         // K11: transactions do not mark the events that they cancel or move
	AcksUnmarked           // K11: transactions do not mark the events that a group acks
	KeysUnmarked           // K11: transactions do not mark ordering keys
	IDsUnmarked            // K11: transactions do not mark message ids
	MarkedEventDelivered   // K11: the dispatcher hands out events that a transaction acks, cancels or moves
	DecidesTwice           // E9: the guard of an event is decided although that was done before
	AttemptsUnmarked       // K11: two attempts of a request may be prepared in one partition
	ResetKeepsAcks         // K11: acks in a transaction count although their group was reset meanwhile
	PublishesForgotten     // K10: apply does not look for an earlier try of a publish
	RetryMarkerOmitted     // K10: a later try of a request that changes nothing leaves no trace
	SplitOverwrites        // R4: the replay of a split overwrites a new range that has gone on since
	// R2: the replay of a split makes the new range's log anew, with its vote and entries
	SplitForgetsVote
	SplitIgnoresLease // R2: a range that the replay of a split makes again votes at once
	// R2: the orderer hands out events of a range that it is splitting, and goes on afterwards
	SplitServed
	SpanUnchecked     // R2: commands have an effect outside of the range's span and span epoch
	SnapshotOverRange // R4: a snapshot is installed over keys that another range here still owns
	// R7: a node and placement take replicas of an earlier instance for those of the present one
	InstanceIgnored
	// placement chooses a topic's nodes before it knows the nodes that formed the cluster
	CatalogueUnwritten
	CatalogueHole // R1: one half of a split range replaces the record of the whole
	// R8: a replica applies a change of members before it has saved that it was committed
	MembersEarly
	LeaseOfNewVoters // R8: in a joint configuration, a lease counts the new voters only
	ReplicaReused    // R4: a new replica gets the lowest id that no present one has
	TombstoneEarly   // S3: a tombstone is durable before the last split of its range
	// S3: the log of a removed replica is deleted after its state, and a start takes the log's
	// first state for what the replica owned
	LogOutlivesState
	RemovalTooWide   // R4: a removal also deletes what the range lost in its last split
	ReadOvertaken    // R2: a local read answers although its range was split or removed meanwhile
	NackForgets      // E6: a nack settles the event without an entry in the retry list
	SetAsideForgets  // E6: an event that is set aside is settled without such an entry
	RetriesForgotten // E6: a new orderer does not look at the retry list
	// E2: the pause after a failure begins at a clock that stands still in an idle range
	NackUsesStaleClock
	GenerationIgnored       // E7: an ack of an earlier generation of a group counts
	DeadUnsettled           // 12: an event is written to the dead letters and stays where it was
	DeadUnwritten           // 12: an event that is given up is settled and not written to the dead letters
	CancelledEventDelivered // 4: the dispatcher hands out events that were cancelled when they were due
	CopiesUncancelled       // 4: a cancel does not reach the copies of an event in dead letters
	// E8: an event that fell due in this term counts as withdrawn although it was handed out
	WithdrawnBlindly
	MovedBelowClock    // E3: an event that moves to a time that has passed stands there
	MovedForgetsID     // E4: the id of an event that was moved is free once the old time has passed
	IDFreeWhenDue      // E4: a message id is free once its event is due
	BucketDroppedEarly // E4: a bucket of message ids is deleted while some are taken
	ResetLeavesMarks   // E6: a group that was reset keeps its acks above the cursor
	DeletedReturns     // E6: a late command brings back the cursor of a deleted group
	// 6: an ordered group gets the next event of a key while an earlier one is to be tried again
	KeysOvertake
	// R1: a node obeys an old order of placement and makes a replica again that was removed
	StaleCreateAccepted
	RetentionNoRetry  // E10: retention deletes events that are in a retry list
	RetentionNoCursor // E10: retention does not look at the cursor of one group
	CompactionHalf    // K8: a compaction ends after the first range of a keyspace
	JoinAsHead        // C3: a replica that may lack data becomes the head of a chain
	JoinedServes      // C5: a replica serves as soon as it is in the write path
	HeadKeepsTerm     // C5: a new head orders in the term of the one before
	LeaseNotWaited    // C3: a record leaves out a replica that may still hold a lease
	// C4: a node gets a lease while a record that relies on its having none is written
	GrantWhileRemoving
	GrantToStale           // C4: a lease counts for a replica that the record has left behind
	StalePlacement         // C3: a record that an earlier placement decided is written
	ChainEpochUnchecked    // C3: a chain's replica takes messages of other epochs
	ChainFenceNotSaved     // C3: a chain's replica speaks of an epoch before it has saved it
	ChainHeadKeepsTerm     // C5: a head that restarted goes on in its term
	ChainForwardUnverified // C5: a chain's replica forwards what it has not compared with the head's log
	ChainNotTruncated      // C5: a chain's replica keeps entries that contradict the head's log
	ChainCommitsOnOwnSave  // C1: the tail commits what it has saved, whatever the others have
	ChainTailRespondsEarly // C2: the tail answers before it is effective
	ChainTailWithoutLease  // 9: the tail answers without a lease or a round
	ChainHeadWithoutLease  // K4: the head allows reads without a lease or a round
	ChainLeaseOfOldReport  // C4: a lease counts that answers a report of an earlier epoch
	// 9: a chain's replica knows only from the save of a write on that it is under way
	SuffixFromSaved
	OldProtocolEpochAccepted // C7: a replica takes messages from before its range changed its protocol
	// C7: a replica that lacks the end of a range's log is a member after the change of protocol
	SwitchWithLaggard
	// K7: a replica that ever asked what is committed serves reads however old they may be
	AgeUnchecked
	MissingUncounted  // K7: a read that may lack some writes lacks any number
	SuffixPrunedEarly // 9: a chain's replica forgets that a write is under way before it has applied it
	// C2: a chain's replica serves keys that are being written without a question to the tail
	DirtyReadSkipsTail
	// C4: a lease counts for a replica that its range has left behind, and that is told nothing
	GrantToFormer
	// C3: a chain's replica that is about to take part in an epoch seems to take no part in it
	EpochNotBegun
	// C3: a replica that was put out often rests although its chain has one copy of its data
	RejoinDelayedWithOneCopy
	DiskStallUnreported // liveness: a chain's replica whose disk saves nothing does not say so
	// K4: the orderer allows reads up to what it knows to be committed, and not up to its last
	// entry
	ReadsAtCommit
	PauseIgnored // 9: leases count although the clock stood still while the machine was paused
	// R1: an outdated request to split an owner's first range at its start counts as done before
	StaleFirstSplitAccepted
	// R1: a deleted topic counts as sealed once most of the replicas are gone that the catalogue
	// names
	DeleteByRecords
	NumberRepeats         // 6: the next delivery has the number of one whose member left an ordered group
	HungMemberKeepsEvents // E7: what waits for an application that hangs stays with it
	GCUsesLeaderThreshold // K8: a replica that lags collects old versions up to its leader's limit
	TombstoneFirst        // K8: a tombstone is collected before the versions that it hides
	// K8: versions are collected by which a later try of a request would find an earlier one
	RequestRecordCollected
	PeerCertificateUnchecked // the peer port takes any certificate of the cluster's CA for one of a node
	// K8: the collection of old versions goes on after a snapshot has brought some back
	PassOutlivesSnapshot
	SettlesForOthers // E6: an ack counts although it is of another group than it says
	OverviewForEach  // each viewer has the node look at the cluster anew
	ListsUnbounded   // a page of a list has all that follows
	// K4: a tail passes a time before the ranges have promised that nothing due earlier is added
	FollowsUnsettled
	HalfSpanGranted            // a call may read or write a span of which its user was granted only the start
	StreamCallUnauthorized     // calls that a KV stream begins without a worker are not judged
	TokenOutlivesUser          // a token of a deleted user counts for a later one of that name
	StalePermissions           // a node goes by rights however long ago it heard that they are the latest ones
	RoutesShowKeys             // everybody gets all routes, whose ends are keys
	BackupBeforeApply          // S7: a range counts as still before its log is applied
	HolderUnconfirmed          // S7: nobody asks whether the replica that held a range still orders it
	HoldOutlived               // S7: a range is saved although its hold has ended
	LockSaved                  // S7: a range counts as still although a transaction has locks there
	SettleNotHeld              // S7: acks go on while a backup holds their range
	GapReadable                // K8: a restored range answers reads of the time that it has missed
	ChunkReusedWrongly         // S7: a node takes records for known ones without comparing them
	PrunedInUse                // S7: records are deleted that a backup under way counts on
	OpenedEarly                // S7: a range takes writes before all records of a backup are there
	GroupsRun                  // S7: the groups of a restored topic go on by themselves
	LocksIgnored               // K11: writes take no notice of the locks of transactions over several ranges
	LockedRetryWritesMarker    // K10: a later try that meets a lock leaves a trace, as if it had been done
	LocksPassed                // K11: reads of the newest versions pass locks
	LocksUnlisted              // 9: a chain's replica serves keys that a transaction is locking
	TxnTableNotSplit           // K11: after a split, the lock book has the locks of the new range too
	TxnTableStaleAfterSnapshot // K11: the lock book stays as it was when a snapshot brings other locks
	MarkBlocksDelivery         // K11: nobody gets an event that a transaction had marked, even once that is over
	ResolveOmitsRequestID      // K10: the versions of a transaction over several ranges do not name its request
	ResolveSkipsRequestLog     // K10: mvcc.Tries does not learn of the requests that a Resolve lets take effect
	ResolveKeepsTimestamp      // K3: a range's last stamp stays below what a Resolve has written
	AbortRecordIgnored         // K11: a part is prepared although its attempt was aborted there
	ExpiryIgnored              // K11: a part is prepared although its abort may be forgotten already
	ProbeLeavesNothing         // K11: a Probe that finds no record does not keep a late Prewrite out
	PrimaryDroppedEarly        // K11: the primary forgets a committed attempt before all parts know of it
	AbortForgotten             // K11: a range forgets an aborted attempt at once
	ClosingIgnored             // K11: a closed range takes new writes
	DestroyedEarly             // K11: a range is destroyed with the record of an attempt that others need
	// K11: a transaction counts as committed before what it read elsewhere was checked
	ParallelCommitWithReads
	// K11: a transaction commits at the stamp of its primary, which may not be the highest
	CommitAtPrimaryTimestamp
	ReadsNotRepeated // K11: what a transaction read elsewhere than it writes is not checked
	// K11: a client is told that its transaction has committed although the primary's record says
	// no
	AbortedIsCommitted
	NotFoundIsFinal     // K10: a range that is gone speaks for earlier attempts, which it has forgotten
	LockedIsFinal       // K10: a client is refused for a lock that may be that of an earlier attempt
	LocksLast           // K10: a range refuses for good what another attempt has prepared there
	DeleteLeavesNothing // K10: a delete of a key that does not exist does not name its request
	SplitForgetsClosing // K11: what splits from a closed range takes new writes
	DestroyedLocked     // K11: a range is destroyed while keys are locked there
	// K11: a part is prepared by its stamp although the range's clock is past the attempt's end
	ExpiryByTimestamp
	LocalReadIgnoresLocks // K11: a local read takes what is below a lock for final
	// K11: a delete over several ranges misses a key that came after it had looked for keys
	DeletesUnchecked
	RetryReevaluated // K10: a later try over several ranges is evaluated anew
	OthersFirst      // K11: other parts hear of a commit before the primary has recorded it
	SweptUnfinished  // K11: a sweep removes records of attempts that others still need
	// K11: what a transaction read elsewhere is checked up to the stamp of its primary alone
	CheckedAtPrimary
	VersionsFirst // K4: a read at a timestamp looks for versions before it looks for locks
	// K4: a read of the newest versions takes the range's last stamp before it looks for locks
	NewestInSteps
	ChangesPass             // K11: groups get events that a transaction cancels or moves
	AcksPass                // K11: groups get events that a transaction acks for them
	CursorPasses            // K11: cursors pass events that a transaction has marked, or whose guard is open
	AcksUnvalidated         // K11: a transaction is prepared although its acks cannot be done
	FirstRejectionForgotten // K11: a later attempt does not know that the first one was refused for an item
	// E2: events are handed out once the range's clock has reached them, which is ahead of the
	// oracle
	DeliveredByRangeClock
	GuardIgnored         // E9: groups get events whose guard nobody has evaluated
	ListsPassMarks       // K11: lists of events do not wait for transactions
	OnePhaseAppliedTwice // K10: an update in one range is done although an earlier try did it
	// K11: an update in one range is done although somebody has written what it had read
	OnePhaseReadsUnchecked
	OnePhaseIgnoresLocks   // K11: an update in one range takes no notice of locks
	PrewriteAppliedTwice   // K10: a part is prepared although an earlier attempt of the request took effect
	PrewriteReadsUnchecked // K11: a part is prepared although somebody has written what it had read
	TombstonesUnchecked    // K10: the validation of reads misses a key that was created and deleted again
	NeverReserves          // K11: a node retries a transaction that it evaluates without reserving its keys
)
