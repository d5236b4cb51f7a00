package node

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// jobCounts has the numbers of pending, ready, running, delayed and dead jobs.
type jobCounts [5]uint64

// countedQueue compares the statistics and the counts of a polled group with its lists.
type countedQueue struct {
	*polled
	jobs almanacv1.JobsClient
}

func startCounted(t *testing.T, policy *almanacv1.GroupPolicy) countedQueue {
	p := startPolled(t, 0, 0, policy)
	return countedQueue{p, almanacv1.NewJobsClient(rawConnection(t, p.node.Address()))}
}

func (q countedQueue) stats(group string) (*almanacv1.JobsStatsResponse, jobCounts) {
	q.t.Helper()
	s, err := q.jobs.Stats(q.ctx, &almanacv1.JobsStatsRequest{Topic: "t", Group: group})
	q.check(s, err)
	return s, jobCounts{s.Pending, s.Ready, s.Running, s.Delayed, s.Dead}
}

// countAndList returns the count of the jobs in some states, and the length of their list.
func (q countedQueue) countAndList(states ...almanacv1.JobState) (counted, listed uint64) {
	s := &almanacv1.JobSelector{States: states}
	c, err := q.Jobs.Count(q.ctx, &almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: s})
	q.check(c, err)
	for j, err := range q.Jobs.List(q.ctx, &almanacv1.JobsListRequest{Topic: "t", Group: "g", Selector: s}) {
		q.check(j, err)
		listed++
	}
	return c.Count, listed
}

// count returns the count of each state. It fails if a count differs from its list.
func (q countedQueue) count() (counts jobCounts, err error) {
	for i, states := range [][]almanacv1.JobState{
		{almanacv1.JobState_JOB_STATE_PENDING}, {almanacv1.JobState_JOB_STATE_READY},
		{almanacv1.JobState_JOB_STATE_RUNNING},
		{almanacv1.JobState_JOB_STATE_BACKOFF, almanacv1.JobState_JOB_STATE_SNOOZED},
		{almanacv1.JobState_JOB_STATE_DEAD},
		// Unlike the running jobs alone, these omit a job that was cancelled while it runs.
		{almanacv1.JobState_JOB_STATE_READY, almanacv1.JobState_JOB_STATE_RUNNING},
		{almanacv1.JobState_JOB_STATE_RUNNING, almanacv1.JobState_JOB_STATE_DEAD},
	} {
		counted, listed := q.countAndList(states...)
		if counted != listed {
			return counts, fmt.Errorf("the states %v have the count %d, but a list of %d jobs", states, counted, listed)
		}
		if i < len(counts) {
			counts[i] = counted
		}
	}
	return counts, nil
}

// quiet waits until the shortest delays have passed, and returns the counts on which all agree.
func (q countedQueue) quiet(after string) (counts jobCounts) {
	q.t.Helper()
	poll.Until(q.t, 30*time.Second, "equal counts after "+after, func(context.Context) error {
		_, counts = q.stats("g")
		want, err := q.count()
		if err != nil {
			return err
		}
		if counts != want {
			return fmt.Errorf("the statistics are %v, want %v", counts, want)
		}
		return nil
	})
	return counts
}

func (q countedQueue) pause(paused bool) {
	q.check(q.Groups.Alter(q.ctx,
		&almanacv1.GroupsAlterRequest{Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{Paused: &paused}}))
}

func (q countedQueue) change(action almanacv1.JobAction, s *almanacv1.JobSelector) (changed uint64) {
	r := &almanacv1.JobsChangeRequest{Topic: "t", Group: "g", Action: action, Selector: s}
	for {
		resp, err := q.jobs.Change(q.ctx, r)
		q.check(resp, err)
		changed += resp.Changed
		if len(resp.Token) == 0 {
			return changed
		}
		r.Token = resp.Token
	}
}

func TestStatsOmitJobsCancelledByKey(t *testing.T) {
	t.Parallel()
	q := startCounted(t, &almanacv1.GroupPolicy{MaxInFlight: new(uint32(7))})
	q.pause(true)
	if s, counts := q.stats("g"); counts != (jobCounts{}) || s.OldestReadyMs != 0 {
		t.Errorf("an empty queue has the statistics %v", s)
	}
	var events []client.NewEvent
	for i := range 60 { // With twelve keys in four partitions, cancelled jobs lie behind others.
		events = append(events, client.NewEvent{OrderingKey: fmt.Append(nil, i%12)})
	}
	q.check(q.Events.Publish(q.ctx, "t", append(events, client.NewEvent{Delay: time.Hour})...))
	for key := 6; key < 12; key++ {
		ready := []almanacv1.JobState{almanacv1.JobState_JOB_STATE_READY}
		selector := &almanacv1.JobSelector{States: ready, OrderingKey: fmt.Append(nil, key)}
		if n := q.change(almanacv1.JobAction_JOB_ACTION_CANCEL, selector); n != 5 {
			t.Errorf("cancelled %d jobs of the key %d, want 5", n, key)
		}
	}
	s, counts := q.stats("g")
	if counts != (jobCounts{1, 30}) || !s.Policy.GetPaused() || s.Policy.GetMaxInFlight() != 7 {
		t.Errorf("the statistics are %v", s)
	}
	poll.Until(t, 30*time.Second, "the oldest job ages on an idle range", func(context.Context) error {
		if later, _ := q.stats("g"); later.OldestReadyMs <= s.OldestReadyMs {
			return fmt.Errorf("it has waited for %d ms", later.OldestReadyMs)
		}
		return nil
	})

	if s, counts := q.stats("missing"); counts != (jobCounts{1, 30}) || s.Policy != nil {
		t.Errorf("a missing group has the statistics %v", s)
	}
	groups, err := q.Groups.List(q.ctx, "t")
	if err != nil || len(groups) != 1 {
		t.Errorf("the topic has the groups %v: %v", groups, err)
	}
	for code, r := range map[codes.Code]*almanacv1.JobsStatsRequest{
		codes.NotFound: {Topic: "missing", Group: "g"}, codes.InvalidArgument: {Topic: "t"},
	} {
		if _, err := q.jobs.Stats(q.ctx, r); grpcstatus.Code(err) != code {
			t.Errorf("the request %v has failed with %v, want %v", r, err, code)
		}
	}
}

func TestStatsAgreeWithCount(t *testing.T) {
	t.Parallel()
	for _, mode := range []almanacv1.GroupMode{
		almanacv1.GroupMode_GROUP_MODE_SHARED, almanacv1.GroupMode_GROUP_MODE_ORDERED,
	} {
		t.Run(mode.String(), func(t *testing.T) {
			t.Parallel()
			// The small window makes retry lists long, and makes an ordered group set jobs aside.
			q := startCounted(t, &almanacv1.GroupPolicy{Mode: mode, MaxAttempts: new(uint32(2)), Window: new(uint32(8))})
			random := rand.New(rand.NewPCG(1, uint64(mode)))
			var seen jobCounts
			for step := range 40 {
				action := q.act(random)
				for i, n := range q.quiet(fmt.Sprintf("step %d (%s)", step, action)) {
					seen[i] += n
				}
			}
			if min(seen[0], seen[1], seen[2], seen[3], seen[4]) == 0 {
				t.Errorf("a state has never occurred: %v", seen)
			}
		})
	}
}

// act takes a random step, and returns its name.
func (q countedQueue) act(random *rand.Rand) string {
	key := func() []byte { return fmt.Append(nil, random.IntN(8)) }
	delayMS := func() int64 { return []int64{1, 1, hourMS}[random.IntN(3)] }
	switch random.IntN(8) {
	case 0, 1:
		for range 6 {
			q.check(q.Events.Publish(q.ctx, "t", client.NewEvent{
				MessageID: fmt.Sprint(random.IntN(6)), OrderingKey: key(), Replace: true,
				Delay: time.Duration(delayMS()) * time.Millisecond,
			}))
		}
		return "publish"
	case 2:
		states := []almanacv1.JobState{almanacv1.JobState_JOB_STATE_READY, almanacv1.JobState_JOB_STATE_RUNNING}
		q.change(almanacv1.JobAction_JOB_ACTION_CANCEL, &almanacv1.JobSelector{States: states, OrderingKey: key()})
		return "cancel"
	case 3:
		states := []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD, almanacv1.JobState_JOB_STATE_BACKOFF}
		q.change(almanacv1.JobAction_JOB_ACTION_RETRY, &almanacv1.JobSelector{States: states, OrderingKey: key()})
		return "retry"
	}
	for _, d := range q.deliveries {
		update := nackOf(d.GetId(), "failed", delayMS())
		switch random.IntN(6) {
		case 0:
			update = ackOf(d.GetId())
		case 1:
			update.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE
			update.Error = ""
		}
		q.settle(update)
	}
	r, err := q.events.Receive(q.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Max: 5, WaitMs: new(int64(0))})
	q.check(r, err)
	q.deliveries = r.GetEvents()
	return "work"
}

func TestSubscriberCanPauseAndLimitItsGroup(t *testing.T) {
	t.Parallel()
	q := startCounted(t, &almanacv1.GroupPolicy{})
	q.check(q.Access.CreateUser(q.ctx,
		&almanacv1.CreateUserRequest{User: &almanacv1.User{Name: "worker", Grants: []string{"subscribe:t"}}}))
	root := showing(t, q.node, tokenFor(q.ctx, t, q.Client, "first", "root"))
	worker := showing(t, q.node, tokenFor(q.ctx, t, q.Client, "second", "worker"))
	q.check(root.Access.Set(q.ctx, true))
	for _, limit := range []uint32{3, 0} {
		policy := &almanacv1.GroupPolicy{
			Paused: new(limit > 0), MaxInFlight: &limit, KeyInFlight: &limit, RateEvents: new(float64(limit)),
		}
		q.check(worker.Groups.Alter(q.ctx, &almanacv1.GroupsAlterRequest{Topic: "t", Group: "g", Policy: policy}))
		d, err := worker.Groups.Describe(q.ctx, "t", "g")
		q.check(d, err)
		got := d.GetGroup().GetPolicy()
		if got.GetPaused() != (limit > 0) || got.GetMaxInFlight() != limit || got.GetKeyInFlight() != limit ||
			got.GetRateEvents() != float64(limit) {
			t.Errorf("after a change to %v, the policy is %v", policy, got)
		}
	}
	_, err := q.jobs.Stats(q.ctx, &almanacv1.JobsStatsRequest{Topic: "t", Group: "g"})
	if grpcstatus.Code(err) != codes.Unauthenticated {
		t.Errorf("a call without credentials has failed with %v", err)
	}
}
