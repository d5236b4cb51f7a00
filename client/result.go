package client

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/results"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// JobError says why a job has no result.
type JobError struct {
	Status  almanacv1.JobStatus // dead, cancelled, finished or unknown
	Message string              // the last error of a dead job
	Job     string              // the string of the handle, if [Handle.Result] has returned the error
	Expired bool                // the job is cancelled by its expiry; see [EnqueueOptions.Expires]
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
		if e.Expired {
			return "the job has expired before its next attempt could start"
		}
		return "the job was cancelled"
	case almanacv1.JobStatus_JOB_STATUS_FINISHED:
		return "the job has no stored outcome: its worker stores no results, it was skipped or purged, " +
			"or its retention has ended"
	}
	return "the job is unknown: it has not been published, or its retention has ended"
}

// Result waits until a job has ended, and returns the value that [WorkWithResults] has stored. If
// the job did not succeed, or does not exist, the error is a [*JobError].
//
// Only ctx limits the wait, which continues through outages. Concurrent calls share a few requests.
func Result[R any](ctx context.Context, c *Client, topic, group string, event EventRef) (zero R, _ error) {
	record, err := c.awaitJob(ctx, results.Group{Topic: topic, Name: group}, proto.CloneOf(event.proto()))
	if err != nil {
		return zero, err
	}
	if status := resultStatus(record); status != almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
		return zero, &JobError{Status: status, Message: record.Error, Expired: record.Expired}
	}
	return decodeValue[R](values.Strict, "the job's result", record.Result)
}

// resultStatus treats a job whose worker stores no results alike, whether or not it has a record.
func resultStatus(r *almanacv1.JobRecord) almanacv1.JobStatus {
	if r.Status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED && r.Result == nil {
		return almanacv1.JobStatus_JOB_STATUS_FINISHED
	}
	return r.Status
}

// awaitJob returns the record of a job once that has ended.
func (c *Client) awaitJob(
	ctx context.Context, g results.Group, event *almanacv1.EventRef,
) (*almanacv1.JobRecord, error) {
	for n := 0; ; n++ {
		record, shared := c.results.Wait(ctx, g, event)
		if shared == nil {
			return record, nil
		}
		if ctx.Err() != nil {
			return nil, rpcerr.FromContext(ctx.Err())
		}
		// The cause may be another caller's invalid reference in the same poll.
		if _, err := c.await(ctx, awaitRequest(g, []*almanacv1.EventRef{event}, 0)); err != nil {
			return nil, err
		}
		if e := c.pool.Pause(ctx, n, rpcerr.FromStatus(shared)); e != nil {
			return nil, e
		}
	}
}

const (
	// resultPollWait also bounds the time to notice a frozen node.
	resultPollWait = 10 * time.Second
	// A stream can last longer, because a healthy node sends a message every two seconds.
	resultStreamWait     = 20 * time.Second
	resultSilenceTimeout = 8 * time.Second
)

// pollResults implements results.PollFunc.
func (c *Client) pollResults(
	ctx context.Context, g results.Group, events []*almanacv1.EventRef, deliver func(*almanacv1.JobRecord),
) error {
	if len(events) > 1 {
		return c.awaitAll(ctx, g, events, deliver)
	}
	response, err := c.await(ctx, awaitRequest(g, events, resultPollWait))
	for _, record := range response.GetRecords() {
		deliver(record)
	}
	return err
}

// await makes one long poll, which returns as soon as some of the jobs have ended.
func (c *Client) await(
	ctx context.Context, request *almanacv1.RecordsAwaitRequest,
) (*almanacv1.RecordsAwaitResponse, error) {
	if e := rpcerr.CheckText(request); e != nil {
		return nil, e
	}
	wait := wire.Duration(request.GetWaitMs())
	response := new(almanacv1.RecordsAwaitResponse)
	err := c.pool.Persist(ctx, wait, func(ctx context.Context, s *transport.Server) *Error {
		return s.Unary(ctx, almanacv1.Records_Await_FullMethodName, request, response)
	})
	if err != nil {
		return nil, err
	}
	if e := checkIndexes(response, len(request.Events)); e != nil {
		return nil, e
	}
	return response, nil
}

// awaitAll delivers the jobs as they end, for the length of one stream.
func (c *Client) awaitAll(
	ctx context.Context, g results.Group, events []*almanacv1.EventRef, deliver func(*almanacv1.JobRecord),
) error {
	request := awaitRequest(g, events, resultStreamWait)
	if e := rpcerr.CheckText(request); e != nil {
		return e
	}
	delivered := false
	timeout := resultSilenceTimeout
	return c.pool.Persist(ctx, resultStreamWait, func(ctx context.Context, s *transport.Server) *Error {
		if delivered { // A retry would fetch those results again. The next poll omits them.
			return nil
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		silence := time.AfterFunc(timeout, cancel)
		var invalid *Error
		open := almanacv1.NewRecordsClient(s.Conn).AwaitAll
		_, e := transport.Streamed(ctx, open, request, func(response *almanacv1.RecordsAwaitResponse) bool {
			silence.Reset(timeout)
			invalid = checkIndexes(response, len(events))
			if invalid != nil {
				return false
			}
			for _, record := range response.Records {
				delivered = true
				deliver(record)
			}
			return true
		})
		silence.Stop()
		if ctx.Err() == context.Canceled {
			timeout *= 2 // One large result may take that long on a slow link.
			return rpcerr.SilentNode()
		}
		return cmp.Or(invalid, e)
	})
}

func awaitRequest(g results.Group, events []*almanacv1.EventRef, wait time.Duration) *almanacv1.RecordsAwaitRequest {
	return &almanacv1.RecordsAwaitRequest{
		Topic: g.Topic, Group: g.Name, Events: events, WaitMs: new(wait.Milliseconds()),
	}
}

func checkIndexes(response *almanacv1.RecordsAwaitResponse, jobs int) *Error {
	for _, r := range response.Records {
		if int(r.Index) >= jobs {
			return &Error{Reason: ReasonInternal, Message: "the server returned a job that was not requested"}
		}
	}
	return nil
}
