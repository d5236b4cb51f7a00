package client

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// These are the statuses that the methods of a JobSelection accept.
var (
	deletableStatuses   = []JobStatus{StatusDead}
	retriableStatuses   = []JobStatus{StatusDead, StatusBackoff, StatusSnoozed}
	cancellableStatuses = []JobStatus{StatusPending, StatusReady, StatusRunning, StatusBackoff, StatusSnoozed}
	countableStatuses   = append([]JobStatus{StatusDead}, cancellableStatuses...)
	listableStatuses    = append([]JobStatus{StatusSucceeded, StatusExpired}, countableStatuses...)
)

const jobStatePrefix = "JOB_STATE_"

// JobSelection selects jobs of a queue, to list, count or change them:
//
//	changed, err := mail.Jobs(client.StatusPending, client.StatusReady).WithKey("ada").Cancel(ctx, c)
//
// Each call makes as many requests as it needs. None creates the queue, and one that does not exist
// yet has no jobs. After an error, the result of a change counts the completed batches, and another
// call changes the remaining jobs.
type JobSelection struct {
	queue     *Queue
	statuses  []JobStatus
	task, key *string // nil selects all
}

// Jobs selects the queue's jobs that have one of the statuses, without any I/O. At least one is
// required, so that a mistake never selects all jobs.
func (q *Queue) Jobs(statuses ...JobStatus) JobSelection {
	return JobSelection{queue: q, statuses: slices.Clone(statuses)}
}

// WithTask returns a copy that selects only the jobs of the task or workflow with this name. An
// empty name makes the calls fail.
func (s JobSelection) WithTask(name string) JobSelection {
	s.task = &name
	return s
}

// WithKey returns a copy that selects only the jobs with this key. An empty key makes the calls
// fail.
func (s JobSelection) WithKey(key string) JobSelection {
	s.key = &key
	return s
}

// ListedJob is a job as [JobSelection.List] has found it.
type ListedJob struct {
	ID, Key  string   // the run of a cron rule has no ID
	Event    EventRef // identifies this job, even if it has no ID, or a newer job has taken that
	Task     string   // the name of its task or workflow; empty if it has none
	Workflow bool
	Status   JobStatus
	Due      time.Time
	Ended    time.Time // when it has died, succeeded or expired
	Failures uint32
	Error    string // the last one
	Headers  []Header

	payload []byte
}

// Argument decodes the argument with which the job was enqueued.
func (j ListedJob) Argument[A any]() (A, error) {
	return decodeArgument[A](values.Strict, j.payload, headerValue(j.Headers, headerCron) == "1")
}

// List iterates over the jobs. One whose status changes meanwhile may appear twice, or not at all.
// It also takes [StatusSucceeded] or [StatusExpired], but only alone. If the iteration fails, List
// yields the error and stops.
func (s JobSelection) List(ctx context.Context, c *Client) iter.Seq2[ListedJob, error] {
	return func(yield func(ListedJob, error) bool) {
		selector, err := s.selector("List", listableStatuses)
		if err != nil {
			yield(ListedJob{}, err)
			return
		}
		request := &almanacv1.JobsListRequest{Topic: s.queue.name, Group: QueueGroup, Selector: selector}
		err = s.queue.unlessMissing(ctx, c, func() error {
			for job, err := range c.Jobs.List(ctx, request) {
				if err != nil || !yield(listedJob(job), nil) {
					return err
				}
			}
			return nil
		})
		if err != nil {
			yield(ListedJob{}, err)
		}
	}
}

func listedJob(j *almanacv1.Job) ListedJob {
	stored := storedEvent(j.Event)
	event := Event{Headers: stored.Headers}
	return ListedJob{
		ID:       stored.MessageID,
		Key:      string(stored.OrderingKey),
		Event:    EventRef{Partition: stored.Partition, Handle: stored.Handle},
		Task:     event.Task(),
		Workflow: event.IsWorkflow(),
		Status:   JobStatus(plainName(j.State, jobStatePrefix)),
		Due:      wire.Time(stored.Position.DueMS),
		Ended:    wire.Time(max(j.DiedMs, j.EndedMs)),
		Failures: j.Failures,
		Error:    j.Error,
		Headers:  stored.Headers,
		payload:  stored.Payload,
	}
}

// Count returns the number of the jobs. It may read all of them, unlike [Queue.Stats].
func (s JobSelection) Count(ctx context.Context, c *Client) (uint64, error) {
	selector, err := s.selector("Count", countableStatuses)
	if err != nil {
		return 0, err
	}
	request := &almanacv1.JobsCountRequest{Topic: s.queue.name, Group: QueueGroup, Selector: selector}
	var response *almanacv1.JobsCountResponse
	err = s.queue.unlessMissing(ctx, c, func() (err error) {
		response, err = c.Jobs.Count(ctx, request)
		return err
	})
	return response.GetCount(), err
}

// Retry makes jobs ready that are dead, in backoff or snoozed. A dead one gets all its attempts
// again.
func (s JobSelection) Retry(ctx context.Context, c *Client) (JobsChanged, error) {
	request := &almanacv1.JobsChangeRequest{Action: almanacv1.JobAction_JOB_ACTION_RETRY}
	return s.change(ctx, c, "Retry", retriableStatuses, request)
}

// Delete deletes dead jobs. Cancel the others instead.
func (s JobSelection) Delete(ctx context.Context, c *Client) (JobsChanged, error) {
	request := &almanacv1.JobsChangeRequest{Action: almanacv1.JobAction_JOB_ACTION_PURGE}
	return s.change(ctx, c, "Delete", deletableStatuses, request)
}

// Cancel is [Handle.Cancel] for each of the jobs. It ignores those that are enqueued meanwhile.
// It refuses [StatusDead]; delete those jobs instead.
func (s JobSelection) Cancel(ctx context.Context, c *Client) (JobsChanged, error) {
	request := &almanacv1.JobsChangeRequest{Action: almanacv1.JobAction_JOB_ACTION_CANCEL}
	return s.change(ctx, c, "Cancel", cancellableStatuses, request)
}

// ForceCancel is like Cancel, but ends started workflows at once, without their cleanup.
func (s JobSelection) ForceCancel(ctx context.Context, c *Client) (JobsChanged, error) {
	request := &almanacv1.JobsChangeRequest{Action: almanacv1.JobAction_JOB_ACTION_CANCEL, Force: true}
	return s.change(ctx, c, "ForceCancel", cancellableStatuses, request)
}

// change completes a request with the selection, and carries it out.
func (s JobSelection) change(
	ctx context.Context, c *Client, method string, allowed []JobStatus, request *almanacv1.JobsChangeRequest,
) (JobsChanged, error) {
	selector, err := s.selector(method, allowed)
	if err != nil {
		return JobsChanged{}, err
	}
	request.Topic = s.queue.name
	request.Group = QueueGroup
	request.Selector = selector
	var changed JobsChanged
	err = s.queue.unlessMissing(ctx, c, func() (err error) {
		if changed.Changed+changed.Cancelling > 0 {
			return &Error{Reason: ReasonNotFound, Message: "the queue's group was deleted during the change"}
		}
		changed, err = c.Jobs.Change(ctx, request, nil)
		return err
	})
	return changed, err
}

// unlessMissing makes a call on the queue's group. It discards the error if the queue does not
// exist yet, and so is empty. A topic that has jobs but lacks the group is not empty.
func (q *Queue) unlessMissing(ctx context.Context, c *Client, call func() error) error {
	if err := call(); ReasonOf(err) != ReasonNotFound {
		return err
	}
	for _, err := range c.Events.List(ctx, q.name, EventFilter{All: true}, 1) {
		if err == nil {
			return call() // The queue may have been created meanwhile.
		}
		if ReasonOf(err) != ReasonNotFound {
			return err
		}
	}
	return nil
}

// selector checks and encodes the selection for one of its methods.
func (s JobSelection) selector(method string, allowed []JobStatus) (*almanacv1.JobSelector, error) {
	forbidden := func(status JobStatus) bool { return !slices.Contains(allowed, status) }
	if len(s.statuses) == 0 || slices.ContainsFunc(s.statuses, forbidden) {
		remedy := fmt.Sprintf("pass one or more of %q to Queue.Jobs", allowed)
		if forbidden(StatusDead) && slices.Contains(s.statuses, StatusDead) {
			remedy += ", and use Delete for dead jobs"
		}
		return nil, &Error{
			Reason:  ReasonInvalid,
			Message: fmt.Sprintf("%s cannot select the statuses %q", method, s.statuses),
			Remedy:  remedy,
		}
	}
	selector := new(almanacv1.JobSelector)
	for _, status := range s.statuses {
		state := almanacv1.JobState_value[jobStatePrefix+strings.ToUpper(string(status))]
		selector.States = append(selector.States, almanacv1.JobState(state))
	}
	if s.task != nil {
		if *s.task == "" {
			return nil, errEmptyFilter("WithTask")
		}
		// The cluster matches the header with a workflow of that name too.
		selector.Headers = protoHeaders([]Header{{headerTask, []byte(*s.task)}})
	}
	if s.key != nil {
		if *s.key == "" {
			return nil, errEmptyFilter("WithKey")
		}
		selector.OrderingKey = []byte(*s.key)
	}
	return selector, nil
}

// errEmptyFilter refuses a name or a key that the caller may have lost, so that it does not extend
// a change to all jobs.
func errEmptyFilter(method string) *Error {
	return &Error{
		Reason:  ReasonInvalid,
		Message: fmt.Sprintf("the argument of %s must not be empty", method),
		Remedy:  fmt.Sprintf("to select all jobs with these statuses, omit %s", method),
	}
}
