package client

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// NoLimit is the value of a field of [QueueLimits] whose limit is off.
const NoLimit = -1

// QueueLimits are the limits of [QueueOptions] that can change while workers run.
type QueueLimits struct {
	Rate        float64 // maximum number of jobs that start per second, over all workers
	MaxInFlight int     // maximum number of running jobs, over all workers
	KeyInFlight int     // maximum number of running jobs with the same key
}

// QueueStats counts the unfinished and the dead jobs of a queue.
type QueueStats struct {
	Pending uint64 // not due yet
	Ready   uint64 // waiting only for a worker, a limit, a pause or their key
	Running uint64
	Delayed uint64 // in backoff or snoozed
	Dead    uint64
	// OldestReady is how long the oldest ready job has been ready, or 0 if there is none.
	OldestReady time.Duration
	Paused      bool
	Limits      QueueLimits // [Queue.SetLimits] restores these if it gets them back
}

// Stats returns the queue's statistics with one request, which is cheap enough for an autoscaler.
// It does not create the queue. One that does not exist yet has no jobs and no limits.
func (q *Queue) Stats(ctx context.Context, c *Client) (QueueStats, error) {
	if e := c.pool.RequireLevel(ctx, transport.JobControlLevel, "Queue.Stats"); e != nil {
		return QueueStats{}, e
	}
	request := &almanacv1.JobsStatsRequest{Topic: q.name, Group: QueueGroup}
	r := new(almanacv1.JobsStatsResponse)
	err := c.pool.Unary(ctx, retry.Unhedged, almanacv1.Jobs_Stats_FullMethodName, request, r)
	if err != nil && ReasonOf(err) != ReasonNotFound { // Only the topic can be missing here.
		return QueueStats{}, err
	}
	return QueueStats{
		Pending: r.Pending, Ready: r.Ready, Running: r.Running, Delayed: r.Delayed, Dead: r.Dead,
		OldestReady: wire.Duration(r.OldestReadyMs),
		Paused:      r.Policy.GetPaused(),
		Limits: QueueLimits{
			Rate:        cmp.Or(r.Policy.GetRateEvents(), NoLimit),
			MaxInFlight: cmp.Or(int(r.Policy.GetMaxInFlight()), NoLimit),
			KeyInFlight: cmp.Or(int(r.Policy.GetKeyInFlight()), NoLimit),
		},
	}, nil
}

// Pause stops the delivery of the queue's jobs until [Queue.Resume], also to workers that start
// later. Jobs that workers have already received still run, including those that [Client.Serve] has
// prefetched. Enqueues still succeed. Pause creates the queue if necessary.
func (q *Queue) Pause(ctx context.Context, c *Client) error {
	return q.alter(ctx, c, &almanacv1.GroupPolicy{Paused: new(true)})
}

// Resume ends a pause.
func (q *Queue) Resume(ctx context.Context, c *Client) error {
	return q.alter(ctx, c, &almanacv1.GroupPolicy{Paused: new(false)})
}

// SetLimits changes the limits that are not 0, and removes those that are [NoLimit]. It creates the
// queue if necessary. A limit lasts until a worker starts whose [QueueOptions] state that limit.
func (q *Queue) SetLimits(ctx context.Context, c *Client, l QueueLimits) error {
	const remedy = "use a positive number, or client.NoLimit to remove a limit; to stop all jobs, use Pause"
	if l == (QueueLimits{}) {
		return &Error{Reason: ReasonInvalid, Message: "at least one limit must not be 0", Remedy: remedy}
	}
	if !validLimit(l.Rate) || !validLimit(float64(l.MaxInFlight)) || !validLimit(float64(l.KeyInFlight)) {
		return &Error{Reason: ReasonInvalid, Message: fmt.Sprintf("the limits %+v are out of range", l), Remedy: remedy}
	}
	return q.alter(ctx, c, &almanacv1.GroupPolicy{
		RateEvents:  policyLimit[float64](l.Rate),
		MaxInFlight: policyLimit[uint32](l.MaxInFlight),
		KeyInFlight: policyLimit[uint32](l.KeyInFlight),
	})
}

func validLimit(limit float64) bool {
	return limit == NoLimit || (limit >= 0 && limit <= math.MaxUint32)
}

// policyLimit converts a limit to a field of a policy, where nil keeps it and 0 removes it.
func policyLimit[Field uint32 | float64, T int | float64](limit T) *Field {
	if limit == NoLimit {
		return new(Field)
	}
	return unlessZero(Field(limit))
}

// alter changes the policy of the queue's group, and creates the queue if necessary.
func (q *Queue) alter(ctx context.Context, c *Client, policy *almanacv1.GroupPolicy) error {
	request := &almanacv1.GroupsAlterRequest{Topic: q.name, Group: QueueGroup, Policy: policy}
	_, err := c.Groups.Alter(ctx, request)
	if ReasonOf(err) != ReasonNotFound {
		return err
	}
	if _, _, err := q.open(ctx, c); err != nil {
		return err
	}
	_, err = c.Groups.Alter(ctx, request)
	return err
}
