package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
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
	cronosPublishers = 90
	cronosDelay      = 5 * time.Second
	cronosBatch      = 100
	idleSubscribers  = 400
)

func (p *plan) cronos() {
	ph := phase{name: "cronos"}
	theirs, ours := ph.add(idleSubscribersMeasure(false)), ph.add(idleSubscribersMeasure(true))
	p.row("cronos", fmt.Sprintf("heap and stacks of %d idle subscribers, CronosDB's API vs. almanac.v1", idleSubscribers),
		memory, ours.as("memory"), theirs.as("memory"), ratioAtMost(1))
	m := ph.add(measure{system: almanac, name: "cronos-publish", run: measureCronosPublish})
	p.row("cronos", fmt.Sprintf("publish batches of %d with IDs and headers, CronosDB's API vs. almanac.v1", cronosBatch),
		perSecond, m.as("rate"), m.as("own"), ratioAtLeast(0.9))
	p.phases = append(p.phases, ph)
}

// measureCronosPublish runs the workload of CronosDB's benchmark. Publishing slows down as the
// store grows, so the figure "own" is the mean rate of almanac.v1 before and after.
func measureCronosPublish(ctx context.Context, b *bench, c *cluster) (figures, error) {
	var runs [3]figures
	for i, publish := range []batchPublisher{publishNatively, publishAsCronos, publishNatively} {
		events, done, err := c.topic(ctx, fmt.Sprint("cronos-publish-", i), client.TopicOptions{Partitions: 8})
		if err != nil {
			return nil, err
		}
		runs[i], err = b.drive(ctx, c, workload.Load{
			Clients: cronosPublishers, Batch: cronosBatch, Rate: b.fixedRate(12_000), Seed: 1,
			Request: cronosRequests(events, publish),
		})
		done()
		if err != nil {
			return nil, err
		}
	}
	runs[1]["own"] = (runs[0]["rate"] + runs[2]["rate"]) / 2
	return runs[1], nil
}

// cronosRequests gives each event an ID, three headers and its own partition key. As in CronosDB's
// benchmark, a publisher repeats one payload, and numbers its events.
func cronosRequests(events *workload.Events, publish batchPublisher) func(int) workload.Request {
	var sequences [cronosPublishers]atomic.Int64
	return func(i int) workload.Request {
		through := events.Publishers[i%len(events.Publishers)]
		publisher := strconv.Itoa(i)
		return func(ctx context.Context, _ *rand.Rand, n int) (int, error) {
			due := time.Now().Add(cronosDelay)
			batch := make([]client.NewEvent, n)
			for k := range batch {
				sequence := strconv.FormatInt(sequences[i].Add(1), 10)
				key := "order-" + publisher + "-" + sequence
				batch[k] = client.NewEvent{
					MessageID:   key + "-" + strconv.FormatInt(due.UnixNano(), 10),
					OrderingKey: []byte(key),
					Payload:     events.Payloads.Value(int64(i)),
					Due:         due,
					Headers: []client.Header{
						{Name: "partition_key", Value: []byte(key)},
						{Name: "producer", Value: []byte(publisher)},
						{Name: "sequence", Value: []byte(sequence)},
					},
				}
			}
			return publish(ctx, through, events.Topic, batch)
		}
	}
}

// batchPublisher publishes a batch through one of the APIs, and returns how many events it stored.
type batchPublisher func(ctx context.Context, c *client.Client, topic string, batch []client.NewEvent) (int, error)

func publishNatively(ctx context.Context, c *client.Client, topic string, batch []client.NewEvent) (int, error) {
	results, err := c.Events.Publish(ctx, topic, batch...)
	stored := slices.DeleteFunc(results, func(p client.Published) bool { return p.Err != nil })
	return len(stored), err
}

func publishAsCronos(ctx context.Context, c *client.Client, topic string, batch []client.NewEvent) (int, error) {
	r := &cronosdb.PublishBatchRequest{Events: make([]*cronosdb.Event, len(batch))}
	for i, e := range batch {
		meta := make(map[string]string)
		for _, h := range e.Headers {
			meta[h.Name] = string(h.Value)
		}
		r.Events[i] = &cronosdb.Event{
			MessageId: e.MessageID, ScheduleTs: e.Due.UnixMilli(), Payload: e.Payload, Topic: topic, Meta: meta,
		}
	}
	response, err := cronosdb.NewEventServiceClient(c.Conn()).PublishBatch(ctx, r)
	if err == nil && !response.Success {
		err = errors.New(response.Error)
	}
	return int(response.GetPublishedCount()), err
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
