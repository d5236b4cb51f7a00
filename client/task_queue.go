package client

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// QueueGroup is the consumer group of every queue.
const QueueGroup = "workers"

// The clients of all languages create queues with these defaults. Retries last about a day.
const (
	defaultTaskAttempts   = 36
	defaultTaskBackoff    = time.Second
	defaultTaskMaxBackoff = time.Hour
	defaultQueueRetention = 7 * 24 * time.Hour
	// spareDeliveries is how many deliveries beyond a job's attempts may end in a crash.
	spareDeliveries = 15
	// maxDeliveries is the highest limit that a group can have.
	maxDeliveries = 1_000_000
)

// oldDeadRetention is the retention of dead jobs that the clients up to 0.5.0 gave to a new queue.
const oldDeadRetention = 30 * 24 * time.Hour

func deliveriesFor(attempts uint32) uint32 { return min(attempts+spareDeliveries, maxDeliveries) }

// Forever, as a retention of [QueueOptions], means no limit.
const Forever time.Duration = math.MaxInt64

// statedRetention returns a retention as the cluster stores it, or nil if none is stated.
func statedRetention(d time.Duration) *int64 {
	if d == Forever {
		return new(int64)
	}
	return unlessZero(wire.Millis(d))
}

// QueueOptions are the settings of a queue. A worker applies those that are not zero when it
// starts, and leaves the others as they are.
type QueueOptions struct {
	Attempts      uint32        // for the tasks that state none; 36 by default
	Backoff       time.Duration // the delay after the first failure, which then doubles; 1 s by default
	MaxBackoff    time.Duration // 1 h by default
	Retention     time.Duration // how long finished jobs and their results are kept; 7 days by default
	DeadRetention time.Duration // how long dead jobs are kept; by default, until they are purged

	Ordered     bool    // jobs with the same key run one at a time, in order
	Rate        float64 // maximum number of jobs that start per second, over all workers
	MaxInFlight uint32  // maximum number of running jobs, over all workers
	KeyInFlight uint32  // maximum number of running jobs with the same key

	// Partitions is the number of partitions with which the client creates the queue; 0 selects the
	// cluster's default. It cannot change later, so a worker only warns if the queue has another.
	Partitions uint32
}

// Queue is the declaration of a topic whose jobs are tasks, and whose group is [QueueGroup].
type Queue struct {
	name    string
	options QueueOptions
}

// NewQueue declares a queue, without any I/O. Its first use creates it.
func NewQueue(name string, o QueueOptions) *Queue { return &Queue{name, o} }

// Name returns the name of the queue and its topic.
func (q *Queue) Name() string { return q.name }

// statedPolicy returns the settings of the group that the declaration states.
func (q *Queue) statedPolicy() *almanacv1.GroupPolicy {
	o := &q.options
	p := &almanacv1.GroupPolicy{
		BackoffMs:       unlessZero(wire.Millis(o.Backoff)),
		BackoffMaxMs:    unlessZero(wire.Millis(o.MaxBackoff)),
		DeadRetentionMs: statedRetention(o.DeadRetention),
		RateEvents:      unlessZero(o.Rate),
		MaxInFlight:     unlessZero(o.MaxInFlight),
		KeyInFlight:     unlessZero(o.KeyInFlight),
	}
	if o.Ordered {
		p.Mode = almanacv1.GroupMode_GROUP_MODE_ORDERED
	}
	return p
}

func unlessZero[T comparable](v T) *T {
	var zero T
	if v == zero {
		return nil
	}
	return &v
}

// initialPolicy returns the policy of a new group.
func (q *Queue) initialPolicy() *almanacv1.GroupPolicy {
	attempts := max(q.options.Attempts, defaultTaskAttempts)
	first, limit := backoffRange(q.options.Backoff, q.options.MaxBackoff, defaultTaskBackoff, defaultTaskMaxBackoff)
	p := &almanacv1.GroupPolicy{
		MaxAttempts:   &attempts,
		MaxDeliveries: new(deliveriesFor(attempts)),
		BackoffMs:     new(wire.Millis(first)),
		BackoffMaxMs:  new(wire.Millis(limit)),
	}
	proto.Merge(p, q.statedPolicy())
	return p
}

// backoffRange fills in the ends of a backoff that are 0. A default yields to a stated end.
func backoffRange(first, limit, defaultFirst, defaultLimit time.Duration) (_, _ time.Duration) {
	limit = cmp.Or(limit, max(first, defaultLimit))
	return cmp.Or(first, min(limit, defaultFirst)), limit
}

// open returns the queue's topic and its group's policy, and creates what is missing. It reads
// first, because creating needs more permissions. Its defaults never replace the settings of a
// client that creates the queue at the same time.
func (q *Queue) open(ctx context.Context, c *Client) (Topic, *almanacv1.GroupPolicy, error) {
	topic, err := c.Events.DescribeTopic(ctx, q.name)
	if ReasonOf(err) == ReasonNotFound {
		ms := statedRetention(cmp.Or(q.options.Retention, defaultQueueRetention))
		o := TopicOptions{Partitions: q.options.Partitions, Retention: wire.Duration(*ms), IfNotExists: true}
		topic, _, err = c.Events.createTopic(ctx, q.name, &o)
	}
	if err != nil {
		return topic, nil, err
	}
	groups, err := c.Groups.List(ctx, q.name)
	if err != nil {
		return topic, nil, err
	}
	if i := slices.IndexFunc(groups, func(g *almanacv1.Group) bool { return g.Name == QueueGroup }); i >= 0 {
		return topic, groups[i].Policy, nil
	}
	response, err := c.Groups.create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: q.name, Group: QueueGroup, Policy: q.initialPolicy(), IfNotExists: true,
	})
	return topic, response.GetGroup().GetPolicy(), err
}

// ensure creates the queue before a client's first job, as far as the client has the permissions.
func (q *Queue) ensure(ctx context.Context, c *Client) error {
	if _, known := c.queues.Load(q.name); known {
		return nil
	}
	if _, _, err := q.open(ctx, c); err != nil && ReasonOf(err) != "permission_denied" {
		return err
	}
	c.queues.Store(q.name, true)
	return nil
}

// forgetDeletedQueue lets ensure create a queue again if err, of a publish, suggests its deletion.
func (c *Client) forgetDeletedQueue(name string, err error) {
	if ReasonOf(err) == ReasonNotFound {
		c.queues.Delete(name)
	}
}

// apply creates the queue or gives it the stated settings, and makes it allow so many attempts. It
// writes only what differs, and returns the resulting policy.
func (q *Queue) apply(ctx context.Context, c *Client, attempts uint32) (*almanacv1.GroupPolicy, error) {
	topic, current, err := q.open(ctx, c)
	if err != nil {
		return nil, err
	}
	if stated := q.options.Partitions; stated != 0 && stated != topic.Partitions {
		c.warnOnce(fmt.Sprintf("queue %q exists with %d partitions instead of %d, which cannot change; "+
			"state the existing value, or use another name", q.name, topic.Partitions, stated))
	}
	if err := q.applyRetention(ctx, c, &topic); err != nil {
		return nil, err
	}
	wanted := fitPolicy(q.statedPolicy(), current)
	if wanted.DeadRetentionMs == nil && current.GetDeadRetentionMs() == wire.Millis(oldDeadRetention) {
		wanted.DeadRetentionMs = statedRetention(Forever)
	}
	// Other workers may have tasks with more attempts, so these limits only rise.
	if current.GetMaxAttempts() < attempts {
		wanted.MaxAttempts = &attempts
	}
	if current.GetMaxDeliveries() < deliveriesFor(attempts) {
		wanted.MaxDeliveries = new(deliveriesFor(attempts))
	}
	if len(differences(wanted.ProtoReflect(), current.ProtoReflect())) == 0 {
		return current, nil
	}
	group, err := c.Groups.Alter(ctx, &almanacv1.GroupsAlterRequest{Topic: q.name, Group: QueueGroup, Policy: wanted})
	return group.GetPolicy(), err
}

func (q *Queue) applyRetention(ctx context.Context, c *Client, topic *Topic) error {
	ms := statedRetention(q.options.Retention)
	if ms == nil && topic.Retention == 0 && topic.RetentionBytes == 0 {
		c.warnOnce(fmt.Sprintf("queue %q has no retention, and keeps its finished jobs forever; "+
			"set QueueOptions.Retention to a duration, or to client.Forever if that is intended", q.name))
	}
	if ms == nil || *ms == wire.Millis(topic.Retention) {
		return nil
	}
	_, err := c.Events.AlterTopic(ctx, &almanacv1.AlterTopicRequest{Name: q.name, RetentionMs: ms})
	return err
}
