package almanactest_test

import (
	"context"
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

func debounce(ctx context.Context, c *client.Client, id string) error {
	_, err := c.Events.Publish(ctx, "jobs", client.NewEvent{
		MessageID: "reindex/" + id, Payload: []byte(id), Delay: time.Minute, Replace: true,
	})
	return err
}

func publishUnique(ctx context.Context, c *client.Client, id string) error {
	marker := []byte("unique/" + id)
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		if queued, err := tx.Get(ctx, marker); queued != nil || err != nil {
			return err
		}
		tx.Put(marker, nil)
		return tx.Publish("jobs", client.NewEvent{Payload: []byte(id)})
	})
	return err
}

func finishUnique(ctx context.Context, c *client.Client, sub *client.Subscription, e *client.Event) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		if err := tx.Delete(ctx, client.Key([]byte("unique/"+string(e.Payload)))); err != nil {
			return err
		}
		return tx.Ack(sub, e)
	})
	return err
}

func startBatch(ctx context.Context, c *client.Client, batch string, parts []string) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		for _, part := range parts {
			tx.Put([]byte("open/"+batch+"/"+part), nil)
			tx.Publish("jobs", client.NewEvent{OrderingKey: []byte(batch), Payload: []byte(part)})
		}
		return nil
	})
	return err
}

func finishPart(ctx context.Context, c *client.Client, sub *client.Subscription, e *client.Event) error {
	open := "open/" + string(e.OrderingKey) + "/"
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		if err := tx.Delete(ctx, client.Key([]byte(open+string(e.Payload)))); err != nil {
			return err
		}
		tx.Ack(sub, e)
		for _, err := range tx.Scan(ctx, client.Prefix([]byte(open)), client.ScanOptions{}) {
			return err // another part is still open
		}
		return tx.Publish("finished", client.NewEvent{Payload: e.OrderingKey})
	})
	return err
}

// flow is a node with the topics of the recipes, each with a group "run".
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

func TestRecipeDebounce(t *testing.T) {
	f := startFlow(t, nil, "jobs")
	for range 3 {
		f.check(nil, debounce(f.ctx, f.Client, "a"))
		f.server.Advance(20 * time.Second)
	}
	sub := f.join("jobs")
	f.wantNothingMore(sub, "jobs")
	f.server.Advance(time.Minute)
	f.next(sub)
	f.wantNothingMore(sub, "jobs")
	f.check(nil, debounce(f.ctx, f.Client, "a"))
	f.server.Advance(time.Minute)
	f.next(sub)
}

func TestRecipeUniqueUntilDone(t *testing.T) {
	f := startFlow(t, nil, "jobs")
	sub := f.join("jobs")
	for range 2 {
		f.check(nil, publishUnique(f.ctx, f.Client, "a"))
		e := f.next(sub)
		f.check(nil, publishUnique(f.ctx, f.Client, "a"))
		f.wantNothingMore(sub, "jobs")
		f.check(nil, finishUnique(f.ctx, f.Client, sub, e))
	}
}

func TestRecipeJobAfterOthers(t *testing.T) {
	f := startFlow(t, nil, "jobs", "finished")
	parts, finished := f.join("jobs"), f.join("finished")
	f.check(nil, startBatch(f.ctx, f.Client, "b", []string{"1", "2", "3"}))
	for range 3 {
		f.wantNothingMore(finished, "finished")
		f.check(nil, finishPart(f.ctx, f.Client, parts, f.next(parts)))
	}
	if e := f.next(finished); string(e.Payload) != "b" {
		t.Errorf("got %q", e.Payload)
	}
	f.wantNothingMore(finished, "finished")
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
