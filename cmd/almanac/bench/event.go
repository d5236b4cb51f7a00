package bench

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// eventBench is one run of an event benchmark. It creates its own topic.
type eventBench struct {
	workload.Events
	a *cli.App
	f *benchFlags
}

// newEventBench opens clients and creates the topic.
func newEventBench(ctx context.Context, a *cli.App, f *benchFlags) (_ *eventBench, err error) {
	b := &eventBench{a: a, f: f}
	b.Topic = "bench-" + strconv.FormatInt(time.Now().UnixNano(), 36)
	b.Groups, b.Members, b.NackPercent, b.Held = f.groups, f.members, f.nacked, f.held
	b.IDs, b.TimeOrderedIDs, b.Ordered = f.ids, f.timeOrderedIDs, f.ordered
	if f.keyed {
		b.Keys = f.keys
	}
	b.Payloads = workload.NewFiller(f.seed, max(f.size, 8)) // the first 8 bytes are the event's number
	defer func() {
		if err != nil {
			b.close()
		}
	}()
	if b.Subscriber, err = a.Open(ctx); err != nil {
		return nil, err
	}
	if _, err = b.Subscriber.Events.CreateTopic(ctx, b.Topic, client.TopicOptions{}); err != nil {
		return nil, err
	}
	endpoints := a.Options(a.Endpoints).Endpoints
	if f.target == "leader" {
		leader, err := workload.TopicLeader(ctx, b.Subscriber, b.Topic)
		if err != nil {
			return nil, err
		}
		endpoints = []string{leader}
	}
	for _, e := range endpoints {
		c, err := f.dial(ctx, a, e)
		if err != nil {
			return nil, err
		}
		b.Publishers = append(b.Publishers, c)
	}
	return b, nil
}

func (b *eventBench) close() {
	if b.Subscriber != nil {
		_ = b.Subscriber.Close()
	}
	for _, c := range b.Publishers {
		_ = c.Close()
	}
}

// remove deletes the topic. A failure is printed but does not fail the benchmark.
func (b *eventBench) remove(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), b.a.Timeout)
	defer cancel()
	if err := b.Subscriber.Events.DeleteTopic(ctx, b.Topic); err != nil {
		fmt.Fprintf(b.a.Err, "topic %s could not be deleted: %v\n", b.Topic, err)
	}
}

func benchEvent(ctx context.Context, a *cli.App, f *benchFlags) (*cli.Record, error) {
	b, err := newEventBench(ctx, a, f)
	if err != nil {
		return nil, err
	}
	defer b.close()
	defer b.remove(ctx)
	l := f.load(f.count, b.Publish(workload.AtOnce))
	var t workload.Tally
	switch f.op {
	case "put":
		t, err = l.Run(ctx, a.Err)
	case "get":
		l.Rate = 0 // publishing only prepares this benchmark
		if !f.countSet {
			l.Count, l.Duration = 100_000, 0
		}
		if t, err = l.Run(ctx, a.Err); err == nil {
			t, err = b.Consume(ctx, t.Ops, f.duration)
		}
	case "mixed":
		t, err = b.PublishAndConsume(ctx, l, a.Err)
	}
	if err != nil {
		return nil, err
	}
	return f.record("event", t), nil
}

// benchConsume runs `bench txn --shape consume`, which processes events in transactions.
func benchConsume(ctx context.Context, a *cli.App, f *benchFlags) (*cli.Record, error) {
	b, err := newEventBench(ctx, a, f)
	if err != nil {
		return nil, err
	}
	defer b.close()
	defer b.remove(ctx)
	l := f.load(f.count, nil)
	if !f.countSet {
		l.Count = 50_000
	}
	t, err := b.Handle(ctx, a.Keyspace, l, a.Err)
	if err != nil {
		return nil, err
	}
	f.conflicts.Store(b.Conflicts.Load())
	return f.record("txn", t), nil
}

func benchTimer(ctx context.Context, a *cli.App, f *benchFlags) (*cli.Record, error) {
	b, err := newEventBench(ctx, a, f)
	if err != nil {
		return nil, err
	}
	defer b.close()
	if f.pending > 0 {
		return b.publishPending(ctx)
	}
	defer b.remove(ctx)
	count := int64(10_000)
	if f.countSet {
		count = f.count
	}
	l := f.load(count, nil)
	l.Duration = 0
	fired, err := b.Fire(ctx, l, f.over, a.Err)
	if err != nil {
		return nil, err
	}
	if fired.Early+fired.Missing > 0 {
		f.failure = fmt.Errorf("%d events arrived early, and %d did not arrive", fired.Early, fired.Missing)
	}
	return f.record("timer", fired.Tally).Num("early", fired.Early).Num("missing", fired.Missing), nil
}

// publishPending publishes events that are due far in the future. It reports the publish rate, and
// the nodes' memory use before and after publishing.
func (b *eventBench) publishPending(ctx context.Context) (*cli.Record, error) {
	before, err := b.memory(ctx)
	if err != nil {
		return nil, err
	}
	l := b.f.load(b.f.pending, b.Publish(workload.ScatteredTimes(time.Now().Add(b.f.dueIn), b.f.over)))
	l.Duration = 0
	t, err := l.Run(ctx, b.a.Err)
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(b.a.Err, "topic %s still holds the pending events; delete it when you no longer need them\n", b.Topic)
	after, err := b.memory(ctx)
	if err != nil { // the result of a long run is still worth printing
		b.f.failure = fmt.Errorf("cannot read the memory use of every node: %w", err)
	}
	r := b.f.record("timer", t).Str("topic", b.Topic).Num("pending", t.Ops)
	r.List("rss_before_bytes", before)
	return r.List("rss_bytes", after), nil
}

// memory returns the resident memory of each live node in bytes, ordered by node ID.
func (b *eventBench) memory(ctx context.Context) ([]uint64, error) {
	states, err := nodeStates(ctx, b.a, b.Subscriber)
	sizes := make([]uint64, len(states))
	for i, s := range states {
		sizes[i] = s.GetRssBytes()
	}
	return sizes, err
}
