package almanactest_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// docs/developing/flow-control.md shows the bodies of the following functions. A test in
// internal/test/lint checks that the page and this file match.

var reindex = client.NewTask[string, any](mail, "reindex", client.TaskOptions{})

func enqueueNewest(ctx context.Context, c *client.Client, id string) error {
	o := client.EnqueueOptions{ID: "reindex/" + id, Replace: true}
	_, err := reindex.Using(o).Enqueue(ctx, c, id)
	return err
}

func debounce(ctx context.Context, c *client.Client, id string) error {
	o := client.EnqueueOptions{ID: "reindex/" + id, Delay: time.Minute, Replace: true}
	_, err := reindex.Using(o).Enqueue(ctx, c, id)
	return err
}

func enqueueUnique(ctx context.Context, c *client.Client, id string) error {
	o := client.EnqueueOptions{ID: "reindex/" + id, Unique: client.UniqueWhileUnfinished}
	_, err := reindex.Using(o).Enqueue(ctx, c, id)
	return err
}

func runImport(flow *client.Flow, ids []string) (any, error) {
	results, err := reindex.RunChildren(flow, "parts", ids)
	for _, r := range results {
		err = errors.Join(err, r.Err)
	}
	if err != nil {
		return nil, err
	}
	return client.RunStep(flow, "report", sendReport)
}

func sendReport(context.Context) (string, error) { return "reported", nil }

// flow is a node with some topics, each with a group "run".
type flow struct {
	*client.Client
	t      *testing.T
	ctx    context.Context
	server *almanactest.Server
}

func startFlow(t *testing.T, policy *almanacv1.GroupPolicy, topics ...string) *flow {
	t.Parallel()
	s := almanactest.Start(t)
	f := &flow{s.Client(), t, poll.Context(t, time.Minute), s}
	for _, topic := range topics {
		f.check(f.Events.CreateTopic(f.ctx, topic, client.TopicOptions{Partitions: 1}))
		f.check(f.Groups.Create(f.ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: "run", Policy: policy}))
	}
	return f
}

func (f *flow) check(_ any, err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *flow) join(topic string) *client.Subscription {
	sub, err := f.Events.Subscribe(f.ctx, client.SubscribeOptions{Topic: topic, Group: "run"})
	f.check(sub, err)
	f.t.Cleanup(func() { _ = sub.Close(f.ctx) })
	return sub
}

func (f *flow) next(sub *client.Subscription) *client.Event {
	f.t.Helper()
	e, err := sub.Next(f.ctx)
	f.check(e, err)
	return e
}

// wantNothingMore checks that a subscription has no event before one that is published now.
func (f *flow) wantNothingMore(sub *client.Subscription, topic string) {
	f.t.Helper()
	f.check(f.Events.Publish(f.ctx, topic, client.NewEvent{Payload: []byte("end")}))
	if e := f.next(sub); string(e.Payload) != "end" {
		f.t.Errorf("%s has the surplus event %q", topic, e.Payload)
	}
}

// runReindex runs all jobs of reindex, and logs their arguments.
func (w *workflows) runReindex() {
	defer w.serve(reindex.Handler(func(_ context.Context, id string) (any, error) {
		w.log(id)
		return nil, nil
	}))()
	for e, err := range w.c.Events.List(w.ctx, "mail", client.EventFilter{All: true}, 0) {
		equal(w.t, err, nil)
		must(client.Result[any](w.ctx, w.c, "mail", client.QueueGroup, byID(e.MessageID)))(w.t)
	}
}

func TestRecipeNewestWins(t *testing.T) {
	w := startWorkflows(t)
	for range 2 {
		for range 3 {
			equal(t, enqueueNewest(w.ctx, w.c, "a"), nil)
		}
		w.runReindex()
		w.wantEffects("a")
	}
}

func TestRecipeDebounce(t *testing.T) {
	w := startWorkflows(t)
	for range 2 {
		for range 3 {
			equal(t, debounce(w.ctx, w.c, "a"), nil)
			w.Advance(25 * time.Second)
		}
		w.Advance(time.Minute)
		w.runReindex()
		w.wantEffects("a")
	}
}

func TestRecipeUniqueUntilDone(t *testing.T) {
	w := startWorkflows(t)
	for range 2 {
		equal(t, enqueueUnique(w.ctx, w.c, "a"), nil)
		equal(t, enqueueUnique(w.ctx, w.c, "a"), nil)
		w.runReindex()
		w.wantEffects("a")
	}
}

func TestRecipeJobAfterOthers(t *testing.T) {
	w := startWorkflows(t)
	batch := client.NewWorkflow[[]string, any](mail, "import", client.TaskOptions{})
	w.serve(batch.Handler(runImport), reindex.Handler(func(context.Context, string) (any, error) {
		w.log("part")
		return nil, nil
	}))
	h := must(batch.Enqueue(w.ctx, w.c, []string{"a", "b", "c"}))(t)
	equal(t, must(h.Result(w.ctx))(t), "reported")
	w.wantEffects("part part part")
}

// A busy member must leave the rest of the limit to an idle one, even if it has been fast until
// then, or began to prefetch before the group had a limit.
func TestBusyMemberLeavesTheLimitToOthers(t *testing.T) {
	f := startFlow(t, &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(3_600_000))}, "jobs")
	busy := f.join("jobs")
	f.wantNothingMore(busy, "jobs")
	f.check(f.Groups.Alter(f.ctx, &almanacv1.GroupsAlterRequest{
		Topic: "jobs", Group: "run", Policy: &almanacv1.GroupPolicy{MaxInFlight: new(uint32(4))},
	}))
	f.check(f.Events.Publish(f.ctx, "jobs", slices.Repeat([]client.NewEvent{{}}, 20)...))
	for range 17 {
		f.check(nil, busy.Ack(f.next(busy)))
	}
	idle := f.join("jobs")
	held := []*client.Event{f.next(idle), f.next(idle), f.next(idle)}
	f.check(f.Events.Publish(f.ctx, "jobs", client.NewEvent{}))
	go func() { _, _ = idle.Next(f.ctx) }() // it ends with the subscription
	poll.Until(t, time.Minute, "the group to name its limit", func(ctx context.Context) string {
		d, _ := f.Groups.Describe(ctx, "jobs", "run")
		for _, p := range d.GetPartitions() {
			if p.GetState() == almanacv1.GroupState_GROUP_STATE_IN_FLIGHT_LIMITED && p.GetInFlight() == 4 {
				return ""
			}
		}
		return d.String()
	})
	if slices.ContainsFunc(held, func(e *client.Event) bool { return e.Failures > 0 }) {
		t.Error("waiting has counted as a failure")
	}
}

func TestNewLimitEmptiesAFullBuffer(t *testing.T) {
	f := startFlow(t, &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(3_600_000))}, "jobs")
	f.check(f.Events.Publish(f.ctx, "jobs", slices.Repeat([]client.NewEvent{{}}, 20)...))
	f.next(f.join("jobs"))
	f.check(f.Groups.Alter(f.ctx, &almanacv1.GroupsAlterRequest{
		Topic: "jobs", Group: "run", Policy: &almanacv1.GroupPolicy{MaxInFlight: new(uint32(4))},
	}))
	f.next(f.join("jobs"))
}
