package timeline

// These are the feature levels (K12) at which commands on events have changed their behaviour.
const (
	// Level is the lowest feature level at which cancels and replacements behave as documented.
	Level = 3
	// JobsLevel is the feature level from which a replay ends an event's backoff, and an ack of a
	// dead letter has the outcome Dead.
	JobsLevel = 5
	// FlowLevel is the feature level that introduced flow limits and long retry lists.
	FlowLevel = 5
	// ForgetMovesLevel is the feature level from which a pause forgets every move of the runs that
	// it deletes.
	ForgetMovesLevel = 5
	// WaitingLevel is the feature level from which a job keeps its ID, and does not stop retention,
	// however long it waits.
	WaitingLevel = 6
	// RecordsLevel is the feature level that introduced the records of jobs.
	RecordsLevel = 6
	// GrowthLevel is the feature level from which moves and schedules need their topic's quota.
	GrowthLevel = 6
	// WorkflowLevel is the feature level from which commands tell workflows from other jobs.
	WorkflowLevel = 7
	// RewriteLevel is the feature level that introduced the restarts and rewinds of workflows.
	RewriteLevel = 8
	// FailedCleanupLevel is the feature level from which a repeated cancel spares a dead workflow.
	FailedCleanupLevel = 9
	// KeptEventLevel is the feature level from which the record of a long job keeps its event.
	KeptEventLevel = 9
	// UnreadSignalsLevel is the feature level from which an unread signal can restart its workflow,
	// and a late one rejects its transaction.
	UnreadSignalsLevel = 10
	// CombinedWritesLevel is the feature level from which a workflow's step can check for a cancel,
	// and its suspension can store a step.
	CombinedWritesLevel = 10
	// KeyedIDLevel is the feature level from which an ID and a key name one job, of one task.
	KeyedIDLevel = 10
	// BlockedKeysLevel is the feature level from which dead letters can block their ordering keys.
	BlockedKeysLevel = 10
	// ReplaceLevel is the feature level from which a replacement also reaches a due event.
	ReplaceLevel = 10
	// DeadWorkflowLevel is the feature level from which every plain cancel spares a dead workflow.
	DeadWorkflowLevel = 10
	// JobHeadersLevel is the feature level that introduced HeaderAttempts and HeaderExpires.
	JobHeadersLevel = 10
	// AttemptsLevel is the feature level from which records keep the attempts of their jobs, and
	// leaders say why a job waits.
	AttemptsLevel = 10
	// WakeLevel is the feature level that introduced ActionWake.
	WakeLevel = 10
)

// rules lists the behaviours that depend on a range's feature level. While a rule is off, commands
// must behave exactly as they did before it, so that old logs replay alike.
type rules struct {
	indexDeadLetters bool // dead letters are indexed by event, so that a cancel reaches them
	skipWithdrawn    bool // new groups, resets and sweeps move cursors past withdrawn events
	creditReplaced   bool // a replacement needs quota only for the bytes that it adds

	reportDead    bool // an ack of a dead letter has the outcome Dead instead of Already
	redriveRounds bool // a redrive or a replay starts a new round, or ends a backoff
	longLists     bool // retry lists can be indexed, and are unbounded unless a user limits them
	forgetMoves   bool // a moved run is no longer spent once a change has deleted its event

	retryDetails     bool // retry entries have RetryDetails, and dead letters are indexed by ID
	keepJobs         bool // an unfinished job keeps its ID, and does not stop retention
	growthNeedsQuota bool // moves and schedules need quota for the bytes that they add

	workflows bool // workflows hold their IDs, take repeated signals, and clean up after a cancel
	seedRuns  bool // each run of a schedule gets a HeaderSeed

	rewrites bool // a resent signal may be one that a restart or a rewind has deleted

	keepFailedCleanups bool // a cancel leaves a dead workflow unchanged if that is already cancelling
	keepEvents         bool // the record of a long job gets a copy of its event when the job ends

	rejectLateSignals bool // a late signal rejects its transaction, and only holdingGroups keep a workflow open

	keyedIDs bool // a job's name includes its key, and dedup_holder.go decides who may take it

	jobHeaders bool // an event's headers can limit its attempts, and make it expire

	newestWins bool // a replacement ends the due events with its name, or waits for their attempts

	deadLettersBlock bool // a dead letter of an ordered group blocks its key, unless its handler gave up

	keepDeadWorkflows bool // a cancel only flags a dead workflow, so that a retry can clean up

	attempts bool // records keep attempts, and a failure creates its job's record
}

// rulesAt is the only function of this package that compares feature levels.
func rulesAt(level uint32) rules {
	return rules{
		indexDeadLetters: level >= Level,
		skipWithdrawn:    level >= Level,
		creditReplaced:   level >= Level,

		reportDead:    level >= JobsLevel,
		redriveRounds: level >= JobsLevel,
		longLists:     level >= FlowLevel,
		forgetMoves:   level >= ForgetMovesLevel,

		retryDetails:     level >= WaitingLevel,
		keepJobs:         level >= WaitingLevel,
		growthNeedsQuota: level >= GrowthLevel,

		workflows: level >= WorkflowLevel,
		seedRuns:  level >= WorkflowLevel,

		rewrites: level >= RewriteLevel,

		keepFailedCleanups: level >= FailedCleanupLevel,
		keepEvents:         level >= KeptEventLevel,

		rejectLateSignals: level >= UnreadSignalsLevel,

		keyedIDs: level >= KeyedIDLevel,

		jobHeaders: level >= JobHeadersLevel,

		newestWins: level >= ReplaceLevel,

		deadLettersBlock: level >= BlockedKeysLevel,

		keepDeadWorkflows: level >= DeadWorkflowLevel,

		attempts: level >= AttemptsLevel,
	}
}
