package client

import (
	"context"
	"iter"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Jobs lists and retries the jobs of a consumer group: the events that it has received but not
// acked. To redrive many dead letters, use [DeadLetters.Redrive].
type Jobs struct{ c *Client }

// Page returns one page of jobs. For the next page, repeat the request with the response's token.
func (j *Jobs) Page(ctx context.Context, r *almanacv1.JobsListRequest) (*almanacv1.JobsListResponse, error) {
	response := new(almanacv1.JobsListResponse)
	if err := j.c.unary(ctx, unhedged, almanacv1.Jobs_List_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response, nil
}

// List iterates over the jobs of all pages, starting with the one that r requests. If the iteration
// fails, List yields the error and stops.
func (j *Jobs) List(ctx context.Context, r *almanacv1.JobsListRequest) iter.Seq2[*almanacv1.Job, error] {
	return func(yield func(*almanacv1.Job, error) bool) {
		for next := proto.CloneOf(r); ; {
			page, err := j.Page(ctx, next)
			if err != nil {
				yield(nil, err)
				return
			}
			for _, job := range page.GetJobs() {
				if !yield(job, nil) {
					return
				}
			}
			if len(page.GetToken()) == 0 {
				return
			}
			next.Token = page.GetToken()
		}
	}
}

// Retry makes one job ready for delivery now: it ends the job's backoff, or redrives its dead
// letter. It fails with ReasonNotFound if the event is neither retrying nor dead in the group.
func (j *Jobs) Retry(ctx context.Context, topic, group string, event EventRef) error {
	request := &almanacv1.JobsRetryRequest{Topic: topic, Group: group, Event: event.proto()}
	return j.c.unary(ctx, nonIdempotent, almanacv1.Jobs_Retry_FullMethodName, request, new(almanacv1.JobsRetryResponse))
}
