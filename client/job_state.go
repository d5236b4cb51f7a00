package client

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// JobStatus says how far a job has come.
type JobStatus string

// These are the statuses of jobs.
const (
	StatusPending   JobStatus = "pending" // it is not due yet
	StatusReady     JobStatus = "ready"   // it waits only for a worker, a limit, a pause or its key
	StatusRunning   JobStatus = "running"
	StatusBackoff   JobStatus = "backoff" // it has failed, and waits for its next attempt
	StatusSnoozed   JobStatus = "snoozed" // it was snoozed, or is a workflow that sleeps or waits
	StatusDead      JobStatus = "dead"
	StatusSucceeded JobStatus = "succeeded"
	StatusCancelled JobStatus = "cancelled"
	StatusFinished  JobStatus = "finished" // it has ended, but has no stored outcome
	StatusUnknown   JobStatus = "unknown"  // it has not been enqueued, or nothing of it remains
	// StatusExpired occurs only in lists. In a [JobState], such a job is cancelled and Expired.
	StatusExpired JobStatus = "expired"
)

// WaitReason says why an unfinished job is not running.
type WaitReason string

// These are the reasons for which a job waits. If several apply, the cluster reports the first.
const (
	WaitsForDueTime          WaitReason = "due_time"
	WaitsForBackoff          WaitReason = "backoff"
	WaitsForSnooze           WaitReason = "snooze" // also a workflow's sleep, signal or children
	WaitsForPause            WaitReason = "pause"
	WaitsForDeadKey          WaitReason = "dead_key"  // a dead job blocks its key
	WaitsForNoWorker         WaitReason = "no_worker" // no worker is connected
	WaitsForKey              WaitReason = "key"       // other jobs with its key come first
	WaitsForSameID           WaitReason = "same_id"   // an earlier job with its ID is still running
	WaitsForRateLimit        WaitReason = "rate_limit"
	WaitsForConcurrencyLimit WaitReason = "concurrency_limit"
	WaitsForCapacity         WaitReason = "capacity" // the group's window or retry list, or the node's memory
	WaitsForBusyWorkers      WaitReason = "busy_workers"
)

// AttemptOutcome says how an attempt has ended.
type AttemptOutcome string

// These are the outcomes of attempts.
const (
	AttemptRunning        AttemptOutcome = "running" // it has not ended
	AttemptSucceeded      AttemptOutcome = "succeeded"
	AttemptFailed         AttemptOutcome = "failed"
	AttemptMissedDeadline AttemptOutcome = "missed_deadline" // its ack deadline has passed
	AttemptLost           AttemptOutcome = "lost"            // its worker's stream has broken, as in a crash
	AttemptSnoozed        AttemptOutcome = "snoozed"
	AttemptCancelled      AttemptOutcome = "cancelled"
)

// JobAttempt is one delivery of a job to a worker.
type JobAttempt struct {
	Started time.Time // zero if unknown
	Ended   time.Time // zero while it runs
	Worker  string    // see SubscribeOptions.Member; empty if unknown
	Outcome AttemptOutcome
	Error   string
}

// JobState explains where a job is, and what has happened to it.
type JobState struct {
	Status     JobStatus
	Expired    bool       // it is cancelled by its expiry; see [EnqueueOptions.Expires]
	Cancelling bool       // it is a started workflow that was asked to cancel, and has not ended
	WaitsFor   WaitReason // empty if it is running or has ended, or if the reason is unknown
	// Attempts has the job's latest ten failed attempts and its last attempt, the oldest first.
	Attempts []JobAttempt
	Failures uint32          // since the job's last new step
	Error    string          // the last error of a job that is dead or unfinished
	Progress json.RawMessage // the last value of [SetProgress]; nil if there is none
	Next     time.Time       // when a job that is pending, in backoff or snoozed becomes ready
	Ended    time.Time       // zero if it has not ended, or if the time is unknown
}

// State is like [Records.Describe], but returns plain types, and omits the steps and the result.
func (r *Records) State(ctx context.Context, topic, group string, event EventRef) (JobState, error) {
	request := &almanacv1.RecordsDescribeRequest{Topic: topic, Group: group, Event: event.proto()}
	return jobStateOf(r.Describe(ctx, request))
}

// State returns the job's status, its attempts and the reason why it waits. The status is unknown
// while the job or its queue does not exist.
func (h Handle[R]) State(ctx context.Context) (JobState, error) { return jobStateOf(h.Describe(ctx)) }

// jobStateOf converts the results of a Describe.
func jobStateOf(r *almanacv1.JobRecord, err error) (JobState, error) {
	if err != nil {
		return JobState{}, err
	}
	state := JobState{
		Status:     JobStatus(plainName(r.Status, jobStatusPrefix)),
		Expired:    r.Expired,
		Cancelling: r.Cancelling,
		Failures:   r.Failures,
		Error:      r.Error,
		Progress:   r.Progress,
		Next:       wire.Time(r.NextMs),
		Ended:      wire.Time(r.EndedMs),
	}
	if r.WaitsFor != almanacv1.WaitReason_WAIT_REASON_UNSPECIFIED {
		state.WaitsFor = WaitReason(plainName(r.WaitsFor, "WAIT_REASON_"))
	}
	for _, a := range r.Attempts {
		state.Attempts = append(state.Attempts, JobAttempt{
			Started: wire.Time(a.StartedMs), Ended: wire.Time(a.EndedMs), Worker: a.Worker,
			Outcome: AttemptOutcome(plainName(a.Outcome, "ATTEMPT_OUTCOME_")), Error: a.Error,
		})
	}
	return state, nil
}

// plainName returns the name of an enum's value in lower case, and without the enum's prefix.
func plainName(value fmt.Stringer, prefix string) string {
	return strings.ToLower(strings.TrimPrefix(value.String(), prefix))
}
