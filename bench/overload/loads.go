package main

import (
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

const (
	// topic is the queue of the loads that use only one. The others use `queues` of them.
	topic      = "jobs"
	queues     = 20
	pollWaitMS = int64(1000)
)

func queueName(i int) string { return fmt.Sprint("queue-", i%queues) }

func (t *trial) createQueues(ctx context.Context) error {
	for i := range queues {
		if err := t.createQueue(ctx, queueName(i), nil); err != nil {
			return err
		}
	}
	return nil
}

// createBacklog creates the queue `topic`, with empty jobs whose IDs count from 0.
func (t *trial) createBacklog(ctx context.Context, jobs int) error {
	if err := t.createQueue(ctx, topic, nil); err != nil {
		return err
	}
	events := make([]client.NewEvent, jobs)
	for i := range events {
		events[i].MessageID = fmt.Sprint(i)
	}
	for batch := range slices.Chunk(events, 1000) {
		if _, err := t.client.Events.Publish(ctx, topic, batch...); err != nil {
			return err
		}
	}
	return nil
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = cryptorand.Read(b) // never fails
	return b
}

// repeat returns an actor that runs a step until it fails.
func repeat(step actor) actor {
	return func(ctx context.Context) error {
		for {
			if err := step(ctx); err != nil {
				return err
			}
		}
	}
}

// awaitedResults runs 100 jobs a second, while callers in 20 clients each await one result.
func awaitedResults(jobs, callers int) load {
	return func(ctx context.Context, t *trial) (actors []actor, err error) {
		clients := make([]*client.Client, 20)
		for i := range clients {
			clients[i], err = t.connect(ctx)
			if err != nil {
				return nil, err
			}
		}
		handle := func(ctx context.Context, _ *client.Event) (int, error) {
			sleep(ctx, 100*time.Millisecond+rand.N(200*time.Millisecond))
			if callers == 0 {
				t.count(1)
			}
			return 1, nil
		}
		actors = append(actors, func(ctx context.Context) error {
			return client.WorkWithResults(ctx, t.client, workOptions(topic, 20), handle)
		})
		for i := range callers {
			actors = append(actors, func(ctx context.Context) error {
				job := client.EventRef{MessageID: fmt.Sprint(i)}
				_, err := client.Result[int](ctx, clients[i%len(clients)], topic, group, job)
				if err == nil {
					t.count(1)
				}
				return err
			})
		}
		t.backlog = float64(jobs)
		return actors, t.createBacklog(ctx, jobs)
	}
}

// largeJobs drains 600 jobs of 1 MB.
func largeJobs(workers int, slots uint32) load {
	const jobs = 600
	return func(ctx context.Context, t *trial) (actors []actor, err error) {
		if err := t.createQueues(ctx); err != nil {
			return nil, err
		}
		job := client.NewEvent{Payload: randomBytes(1e6)}
		for i := range jobs {
			if _, err := t.client.Events.Publish(ctx, queueName(i), job); err != nil {
				return nil, err
			}
		}
		t.backlog = jobs
		for i := range workers {
			actors = append(actors, repeat(func(ctx context.Context) error {
				acked, err := t.receiveAndAck(ctx, queueName(i), slots)
				t.count(float64(acked))
				return err
			}))
		}
		return actors, nil
	}
}

func (t *trial) receiveAndAck(ctx context.Context, topic string, slots uint32) (acked int, err error) {
	var received almanacv1.ReceiveResponse
	poll := &almanacv1.ReceiveRequest{Topic: topic, Group: group, Max: slots, WaitMs: new(pollWaitMS)}
	err = t.http.call(ctx, almanacv1.Events_Receive_FullMethodName, poll, &received)
	if err != nil || len(received.Events) == 0 {
		return 0, err
	}
	acks := &almanacv1.UpdateDeliveriesRequest{Topic: topic, Group: group}
	for _, e := range received.Events {
		acks.Updates = append(acks.Updates,
			&almanacv1.DeliveryUpdate{Id: e.Id, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK})
	}
	var updated almanacv1.UpdateDeliveriesResponse
	err = t.http.call(ctx, almanacv1.Events_UpdateDeliveries_FullMethodName, acks, &updated)
	for _, result := range updated.Results {
		if result.Error == nil {
			acked++
		}
	}
	return acked, err
}

// largeValues is the number of results, and of one job's steps, that recordReads asks for.
const largeValues = 16

// recordReads asks for 4 MB at a time, in JSON. Half of the callers read steps, and half results.
func recordReads(callers int) load {
	return func(ctx context.Context, t *trial) ([]actor, error) {
		reader := func(method string, jobs int) actor {
			refs := make([]string, jobs)
			for i := range refs {
				refs[i] = fmt.Sprintf(`{"messageId": "%d"}`, i)
			}
			body := fmt.Appendf(nil, `{"topic": %q, "group": %q, "events": [%s]}`,
				topic, group, strings.Join(refs, ","))
			return repeat(func(ctx context.Context) error {
				response, err := t.http.post(ctx, method, jsonType, body)
				t.count(float64(len(response)) / 1e6)
				return err
			})
		}
		steps := reader(almanacv1.Records_Load_FullMethodName, 1)
		results := reader(almanacv1.Records_Await_FullMethodName, largeValues)
		return slices.Repeat([]actor{steps, results}, callers/2), t.storeLargeRecords(ctx)
	}
}

func (t *trial) storeLargeRecords(ctx context.Context) error {
	if err := t.createBacklog(ctx, largeValues); err != nil {
		return err
	}
	value := randomBytes(187_500) // 250 kB in JSON
	handle := func(ctx context.Context, e *client.Event) ([]byte, error) {
		for i := 0; i < largeValues && e.MessageID == "0"; i++ {
			_, err := client.Step(ctx, fmt.Sprint(i), func(context.Context) ([]byte, error) { return value, nil })
			if err != nil {
				return nil, err
			}
		}
		return value, nil
	}
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	go func() { stop(client.WorkWithResults(ctx, t.client, workOptions(topic, 1), handle)) }()
	for i := range largeValues {
		job := client.EventRef{MessageID: fmt.Sprint(i)}
		if _, err := client.Result[[]byte](ctx, t.client, topic, group, job); err != nil {
			return errors.Join(err, context.Cause(ctx))
		}
	}
	return nil
}

// flood publishes batches of 1,000 jobs as fast as possible, while one worker drains their queue.
func flood(producers int) load {
	return func(ctx context.Context, t *trial) ([]actor, error) {
		request := &almanacv1.PublishRequest{Topic: topic}
		for range 1000 {
			headers := []*almanacv1.Header{{Name: "task", Value: []byte("t")}}
			request.Events = append(request.Events, &almanacv1.NewEvent{Payload: randomBytes(200), Headers: headers})
		}
		body, err := proto.Marshal(request)
		if err != nil {
			return nil, err
		}
		producer := repeat(func(ctx context.Context) error { return t.publishBatch(ctx, body) })
		worker := repeat(func(ctx context.Context) error {
			_, err := t.receiveAndAck(ctx, topic, 50)
			return err
		})
		return append(slices.Repeat([]actor{producer}, producers), worker), t.createQueue(ctx, topic, nil)
	}
}

// publishBatch repeats an encoded request until the node accepts all of its jobs.
func (t *trial) publishBatch(ctx context.Context, request []byte) error {
	for failures := 0; ; failures++ {
		body, err := t.http.post(ctx, almanacv1.Events_Publish_FullMethodName, protoType, request)
		if err != nil {
			return err
		}
		var response almanacv1.PublishResponse
		if err := proto.Unmarshal(body, &response); err != nil {
			return err
		}
		sent := len(response.Results)
		accepted := len(slices.DeleteFunc(response.Results, func(p *almanacv1.Published) bool { return p.Error != nil }))
		t.count(float64(accepted))
		if accepted == sent {
			return nil
		}
		t.http.backOff(ctx, failures)
	}
}

// idleWorkers keeps one poll of all queues open for each worker.
func idleWorkers(workers int) load {
	return func(ctx context.Context, t *trial) (actors []actor, err error) {
		var sources []*almanacv1.ReceiveSource
		for i := range queues {
			sources = append(sources, &almanacv1.ReceiveSource{Topic: queueName(i), Group: group, MustExist: true})
		}
		for i := range workers {
			request := &almanacv1.ReceiveAnyRequest{
				Sources: sources, Max: 10, WaitMs: new(pollWaitMS), Member: fmt.Sprint("worker-", i),
			}
			poll := repeat(func(ctx context.Context) error { return t.pollIdle(ctx, request) })
			actors = append(actors, func(ctx context.Context) error {
				sleep(ctx, rand.N(time.Second)) // Real workers do not poll in step.
				return poll(ctx)
			})
		}
		return actors, t.createQueues(ctx)
	}
}

func (t *trial) pollIdle(ctx context.Context, request *almanacv1.ReceiveAnyRequest) error {
	var response almanacv1.ReceiveAnyResponse
	if err := t.http.call(ctx, almanacv1.Events_ReceiveAny_FullMethodName, request, &response); err != nil {
		return err
	}
	if len(response.Results) > 0 { // An empty queue has a result only if it has an error.
		t.http.backOff(ctx, 0)
	} else {
		t.count(1)
	}
	return nil
}
