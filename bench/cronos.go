package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strconv"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	cronosPublishers = 16
	cronosBatch      = 100
	idleSubscribers  = 400
)

func (p *plan) cronos() {
	ph := phase{name: "cronos"}
	theirs, ours := ph.add(idleSubscribersMeasure(false)), ph.add(idleSubscribersMeasure(true))
	p.row("cronos", fmt.Sprintf("heap and stacks of %d idle subscribers, CronosDB's API vs. almanac.v1", idleSubscribers),
		memory, ours.as("memory"), theirs.as("memory"), ratioAtMost(1))
	m := ph.add(cronosPublishMeasure(true))
	p.row("cronos", fmt.Sprintf("publish in batches of %d with IDs, CronosDB's API vs. almanac.v1", cronosBatch),
		perSecond, m.as("rate"), m.as("own"), ratioAtLeast(0.9))
	m = ph.add(cronosPublishMeasure(false))
	p.row("cronos", "the same without deduplication", perSecond, m.as("rate"), m.as("own"), noTarget)
	p.phases = append(p.phases, ph)
}

// cronosPublishMeasure publishes to topics of eight partitions. Publishing slows down as the store
// grows, so the figure "own" is the mean rate of almanac.v1 before and after.
func cronosPublishMeasure(deduplicate bool) measure {
	name := fmt.Sprint("cronos-deduplicate-", deduplicate)
	return measure{system: almanac, name: name, run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		var runs [3]figures
		for i := range runs {
			events, done, err := c.topic(ctx, fmt.Sprint(name, "-", i), client.TopicOptions{})
			if err != nil {
				return nil, err
			}
			events.IDs = deduplicate
			request := events.Publish(workload.AtOnce)
			if i == 1 {
				request = cronosPublish(events)
			}
			runs[i], err = b.drive(ctx, c, workload.Load{
				Clients: cronosPublishers, Batch: cronosBatch, Rate: b.fixedRate(12_000), Seed: 1, Request: request,
			})
			if done(); err != nil {
				return nil, err
			}
		}
		runs[1]["own"] = (runs[0]["rate"] + runs[2]["rate"]) / 2
		return runs[1], nil
	}}
}

func cronosPublish(events *workload.Events) func(int) workload.Request {
	var next atomic.Int64
	return func(i int) workload.Request {
		api := cronosdb.NewEventServiceClient(events.Publishers[i%len(events.Publishers)].Conn())
		return func(ctx context.Context, _ *rand.Rand, n int) (int, error) {
			r := &cronosdb.PublishBatchRequest{Events: make([]*cronosdb.Event, n), AllowDuplicate: !events.IDs}
			for k := range r.Events {
				number := next.Add(1)
				r.Events[k] = &cronosdb.Event{
					MessageId:  fmt.Sprintf("%016x", uint64(number)*0x9e3779b97f4a7c15),
					ScheduleTs: 1, Payload: events.Payloads.Value(number), Topic: events.Topic,
				}
			}
			response, err := api.PublishBatch(ctx, r)
			if err == nil && !response.Success {
				err = errors.New(response.Error)
			}
			return int(response.GetPublishedCount()), err
		}
	}
}

// idleSubscribersMeasure measures the memory of a node that has no subscribers yet.
func idleSubscribersMeasure(cronos bool) measure {
	node, name := 0, "idle-own"
	if cronos {
		node, name = 1, "idle-cronos"
	}
	return measure{system: almanac, name: name, run: func(ctx context.Context, _ *bench, c *cluster) (figures, error) {
		_, done, err := c.topic(ctx, name, client.TopicOptions{Partitions: 1})
		if err != nil {
			return nil, err
		}
		defer done()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		before, err := heapAndStacks(ctx, c.http[node])
		var a *client.Client
		for i := 0; i < idleSubscribers && err == nil; i++ {
			if i%100 == 0 { // a connection has a limit of streams
				if a, err = client.Open(ctx, client.Options{Endpoints: c.endpoints[node : node+1]}); err != nil {
					return nil, err
				}
				defer func(a *client.Client) { _ = a.Close() }(a)
			}
			err = subscribeIdly(ctx, a.Conn(), cronos, name)
		}
		if err != nil {
			return nil, err
		}
		time.Sleep(2 * time.Second) // until all sessions are open
		after, err := heapAndStacks(ctx, c.http[node])
		return figures{"memory": after - before}, err
	}}
}

func subscribeIdly(ctx context.Context, conn grpc.ClientConnInterface, cronos bool, topic string) error {
	if cronos {
		stream, err := cronosdb.NewEventServiceClient(conn).Subscribe(ctx)
		if err != nil {
			return err
		}
		return stream.Send(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: topic})
	}
	stream, err := almanacv1.NewEventsClient(conn).Subscribe(ctx)
	if err != nil {
		return err
	}
	open := &almanacv1.SubscribeOpen{Topic: topic, Group: "g", Credits: 1000}
	return stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}})
}

var memoryStatistics = regexp.MustCompile(`# (?:HeapAlloc|Stack) = (\d+)`)

// heapAndStacks returns the bytes that a node uses after a garbage collection.
func heapAndStacks(ctx context.Context, address string) (bytes float64, err error) {
	var profile string
	for i := 0; i < 2 && err == nil; i++ { // the second collection empties the pools of buffers
		profile, err = get(ctx, "http://"+address+"/debug/pprof/heap?gc=1&debug=1")
	}
	for _, m := range memoryStatistics.FindAllStringSubmatch(profile, -1) {
		n, _ := strconv.ParseFloat(m[1], 64)
		bytes += n
	}
	return bytes, err
}
