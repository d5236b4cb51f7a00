package client

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// JobError says why a job has no result.
type JobError struct {
	Status  almanacv1.JobStatus // dead, cancelled, finished or unknown
	Message string              // the last error of a dead job
	Job     string              // the string of the handle, if [Handle.Result] has returned the error
}

// Error implements error.
func (e *JobError) Error() string {
	if e.Job == "" {
		return e.explanation()
	}
	return fmt.Sprintf("%s (job %s)", e.explanation(), e.Job)
}

func (e *JobError) explanation() string {
	switch e.Status {
	case almanacv1.JobStatus_JOB_STATUS_DEAD:
		if e.Message == "" {
			return "the job is dead"
		}
		return "the job is dead: " + e.Message
	case almanacv1.JobStatus_JOB_STATUS_CANCELLED:
		return "the job was cancelled"
	case almanacv1.JobStatus_JOB_STATUS_FINISHED:
		return "the job has no stored outcome: its worker stores no results, or it was skipped, purged or expired"
	}
	return "the job is unknown: it has not been published, or has expired"
}

// Result waits until a job has ended, and returns the value that [WorkWithResults] has stored. If
// the job did not succeed, or does not exist, the error is a [*JobError].
//
// Only ctx limits the wait, which continues through outages. Concurrent calls share a few requests.
func Result[R any](ctx context.Context, c *Client, topic, group string, event EventRef) (zero R, _ error) {
	record, err := c.awaitJob(ctx, groupName{topic, group}, proto.CloneOf(event.proto()))
	if err != nil {
		return zero, err
	}
	if status := resultStatus(record); status != almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
		return zero, &JobError{Status: status, Message: record.Error}
	}
	c.warnIfLossy(zero)
	return decodeValue[R]("the job's result", record.Result)
}

// resultStatus treats a job whose worker stores no results alike, whether or not it has a record.
func resultStatus(r *almanacv1.JobRecord) almanacv1.JobStatus {
	if r.Status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED && r.Result == nil {
		return almanacv1.JobStatus_JOB_STATUS_FINISHED
	}
	return r.Status
}

type groupName struct{ topic, group string }

// awaitJob returns the record of a job once that has ended.
func (c *Client) awaitJob(ctx context.Context, g groupName, event *almanacv1.EventRef) (*almanacv1.JobRecord, error) {
	for n := 0; ; n++ {
		record, shared := c.results.wait(ctx, g, event)
		if shared == nil || ctx.Err() != nil {
			return record, shared
		}
		// The cause may be another caller's invalid reference in the same poll.
		if _, err := c.await(ctx, g, []*almanacv1.EventRef{event}, 0); err != nil {
			return nil, err
		}
		if e := sleep(ctx, c.opts.pause(n), fromStatus(shared)); e != nil {
			return nil, e
		}
	}
}

// await makes one long poll for the ends of jobs.
func (c *Client) await(
	ctx context.Context, g groupName, events []*almanacv1.EventRef, wait time.Duration,
) (*almanacv1.RecordsAwaitResponse, error) {
	request := &almanacv1.RecordsAwaitRequest{
		Topic: g.topic, Group: g.group, Events: events, WaitMs: new(wait.Milliseconds()),
	}
	if e := checkText(request); e != nil {
		return nil, e
	}
	response := new(almanacv1.RecordsAwaitResponse)
	err := c.persist(ctx, wait, func(ctx context.Context, s *server) *Error {
		return s.unary(ctx, almanacv1.Records_Await_FullMethodName, request, response)
	})
	if err != nil {
		return nil, err
	}
	for _, r := range response.Records {
		if int(r.Index) >= len(events) {
			return nil, &Error{Reason: ReasonInternal, Message: "the server returned a job that was not requested"}
		}
	}
	return response, nil
}
