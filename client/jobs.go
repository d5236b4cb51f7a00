package client

import (
	"cmp"
	"context"
	"iter"
	"slices"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
)

// Jobs lists, counts and changes the jobs of a consumer group: the events that it has not acked.
type Jobs struct{ c *Client }

// Page returns one page of jobs. For the next page, repeat the request with the response's token.
func (j *Jobs) Page(ctx context.Context, r *almanacv1.JobsListRequest) (*almanacv1.JobsListResponse, error) {
	response := new(almanacv1.JobsListResponse)
	if err := j.c.pool.Unary(ctx, retry.Unhedged, almanacv1.Jobs_List_FullMethodName, r, response); err != nil {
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
	return j.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Jobs_Retry_FullMethodName,
		request, new(almanacv1.JobsRetryResponse))
}

// maxErrorGroups is the number of groups that [Jobs.Count] keeps.
const maxErrorGroups = 500

// Count counts all selected jobs. With r.ByError, it also returns the 500 most frequent groups of
// errors, the largest first. If there are more groups, their counts are lower bounds.
func (j *Jobs) Count(ctx context.Context, r *almanacv1.JobsCountRequest) (*almanacv1.JobsCountResponse, error) {
	total := new(almanacv1.JobsCountResponse)
	for next := proto.CloneOf(r); ; {
		page := new(almanacv1.JobsCountResponse)
		if err := j.c.pool.Unary(ctx, retry.Unhedged, almanacv1.Jobs_Count_FullMethodName, next, page); err != nil {
			return nil, err
		}
		total.Count += page.Count
		total.Snoozed += page.Snoozed
		total.Errors = mergeErrorGroups(append(total.Errors, page.Errors...))
		if len(page.Token) == 0 {
			return total, nil
		}
		next.Token = page.Token
	}
}

// mergeErrorGroups adds up the groups that have the same pattern, and returns the largest ones.
func mergeErrorGroups(groups []*almanacv1.JobErrorGroup) (merged []*almanacv1.JobErrorGroup) {
	byPattern := map[string]*almanacv1.JobErrorGroup{}
	for _, g := range groups {
		known := byPattern[g.Pattern]
		if known == nil {
			byPattern[g.Pattern] = g
			merged = append(merged, g)
			continue
		}
		known.Count += g.Count
		if g.LastFailedMs > known.LastFailedMs {
			known.Example, known.LastFailedMs = g.Example, g.LastFailedMs
		}
	}
	slices.SortFunc(merged, func(a, b *almanacv1.JobErrorGroup) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Pattern, b.Pattern))
	})
	return merged[:min(len(merged), maxErrorGroups)]
}

// JobsChanged is the result of [Jobs.Change]. It omits a batch whose response was lost.
type JobsChanged struct {
	Changed    uint64
	Cancelling uint64            // the started workflows that were asked to cancel; Changed omits them
	Left       map[string]uint64 // the jobs that matched but were left alone; see [almanacv1.JobsLeft]
	// StartToken is set by a dry run. As the Token of the same change, it excludes newer jobs.
	StartToken []byte
	// Discarded lists the steps, transactions, timers and lists of children that a rewind has
	// discarded, each once.
	Discarded []string
	// Timers lists the timers among those, which start again from zero.
	Timers []*almanacv1.DiscardedTimer
	// LeftCalls lists the calls because of which a rewind has left jobs alone, each once, by the
	// reasons in Left.
	LeftCalls map[string][]string
}

// maxListedCalls is the number of calls that each list of a [JobsChanged] keeps.
const maxListedCalls = 1000

// mergeCalls appends the calls that the list lacks.
func mergeCalls(list, calls []string) []string {
	for _, call := range calls {
		if len(list) < maxListedCalls && !slices.Contains(list, call) {
			list = append(list, call)
		}
	}
	return list
}

// mergeTimers keeps the longest timer of each call.
func mergeTimers(list, timers []*almanacv1.DiscardedTimer) []*almanacv1.DiscardedTimer {
	for _, timer := range timers {
		i := slices.IndexFunc(list, func(t *almanacv1.DiscardedTimer) bool { return t.Call == timer.Call })
		switch {
		case i < 0 && len(list) < maxListedCalls:
			list = append(list, timer)
		case i >= 0 && timer.DurationMs > list[i].DurationMs:
			list[i] = timer
		}
	}
	return list
}

// Change retries, cancels or purges all selected jobs, in batches. The callback `progress`, which
// may be nil, receives the number of jobs changed so far. After an error, the result counts the
// completed batches, and another call changes the remaining jobs.
//
// A retry with r.Rewind first takes each workflow back to one of its calls. The client does not
// resend such a batch if its outcome is unknown.
func (j *Jobs) Change(
	ctx context.Context, r *almanacv1.JobsChangeRequest, progress func(changed uint64),
) (JobsChanged, error) {
	class := retry.Rerunnable
	if r.GetRewind() != nil && !r.GetDryRun() {
		class = retry.NonIdempotent // A second rewind would discard what the workflow has done since.
	}
	total := JobsChanged{Left: map[string]uint64{}, LeftCalls: map[string][]string{}}
	for next := proto.CloneOf(r); ; {
		batch := new(almanacv1.JobsChangeResponse)
		if err := j.c.pool.Unary(ctx, class, almanacv1.Jobs_Change_FullMethodName, next, batch); err != nil {
			return total, err
		}
		if total.StartToken == nil {
			total.StartToken = batch.StartToken
		}
		total.Changed += batch.Changed
		total.Cancelling += batch.Cancelling
		total.Discarded = mergeCalls(total.Discarded, batch.Discarded)
		total.Timers = mergeTimers(total.Timers, batch.Timers)
		for _, left := range batch.Left {
			total.Left[left.Reason] += left.Count
			if len(left.Calls) > 0 {
				total.LeftCalls[left.Reason] = mergeCalls(total.LeftCalls[left.Reason], left.Calls)
			}
		}
		if progress != nil {
			progress(total.Changed + total.Cancelling)
		}
		if len(batch.Token) == 0 {
			return total, nil
		}
		next.Token = batch.Token
	}
}

// Records reads the records of jobs, and sends signals to them. Its values are opaque bytes.
type Records struct{ c *Client }

// Describe returns a job's status, progress and outcome, and with request.Steps also its steps and
// signals.
func (r *Records) Describe(
	ctx context.Context, request *almanacv1.RecordsDescribeRequest,
) (*almanacv1.JobRecord, error) {
	response := new(almanacv1.RecordsDescribeResponse)
	err := r.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Records_Describe_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	return response.GetRecord(), nil
}

// Signal stores a signal for an event. Its outcome is done, duplicate or late. The client assigns
// the request ID, so that its own retries are not reported as duplicates.
func (r *Records) Signal(
	ctx context.Context, request *almanacv1.RecordsSignalRequest,
) (almanacv1.RecordOutcome, error) {
	request = proto.CloneOf(request)
	request.RequestId = new(almanacv1.RequestId)
	response := new(almanacv1.RecordsSignalResponse)
	err := r.c.pool.Write(ctx, request.RequestId, almanacv1.Records_Signal_FullMethodName, request, response)
	return response.GetOutcome(), err
}
