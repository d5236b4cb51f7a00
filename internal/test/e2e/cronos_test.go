//go:build e2e

package e2e

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// The requests are those of CronosDB's README.
func TestCronosExamplesWorkWithGrpcurl(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	grpcurl, c := peerProgram(t, "grpcurl"), start(t, 1)
	args := func(method, request string) []string {
		return []string{"-plaintext", "-d", request, c.Endpoints(), "cronos_db.EventService." + method}
	}
	event := func(id, topic string) string {
		return fmt.Sprintf(`{"messageId":%q,"scheduleTs":%d,"payload":"SGVsbG8=","topic":%q}`, id, time.Now().UnixMilli(), topic)
	}
	for _, args := range [][]string{
		args("Publish", `{"event":`+event("test-1", "test-topic")+`}`),
		args("PublishBatch", `{"events":[`+event("batch-1", "test")+`]}`),
	} {
		if a := run(t, time.Minute, "", grpcurl, args...); a.code != 0 || !strings.Contains(a.out, `"success": true`) {
			t.Fatalf("%+v", a)
		}
	}
	subscriber := exec.CommandContext(poll.Context(t, 20*time.Second), grpcurl,
		args("Subscribe", `{"consumerGroup":"group-1","topic":"test-topic","partitionId":0}`)...)
	subscriber.Stderr = t.Output()
	out, err := subscriber.StdoutPipe()
	if err = errors.Join(err, subscriber.Start()); err != nil {
		t.Fatal(err)
	}
	defer func() {
		_ = subscriber.Process.Kill()
		_ = subscriber.Wait()
	}()
	for lines := bufio.NewScanner(out); !strings.Contains(lines.Text(), `"messageId": "test-1"`); {
		if !lines.Scan() {
			t.Fatal("the subscriber ended without the event")
		}
	}
}

// passCronosEvent publishes and receives an event through one connection, and acks it through another.
func passCronosEvent(ctx context.Context, receiver, acker grpc.ClientConnInterface) (*cronosdb.AckResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	events := cronosdb.NewEventServiceClient(receiver)
	e := &cronosdb.Event{MessageId: "a", ScheduleTs: 1, Payload: []byte("p"), Topic: "cronos"}
	if _, err := events.Publish(ctx, &cronosdb.PublishRequest{Event: e, AllowDuplicate: true}); err != nil {
		return nil, err
	}
	deliveries, subscribeErr := events.Subscribe(ctx)
	acks, err := cronosdb.NewEventServiceClient(acker).Ack(ctx)
	if err := errors.Join(subscribeErr, err); err != nil {
		return nil, err
	}
	_ = deliveries.Send(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: e.Topic}) // Recv reports the error
	d, err := deliveries.Recv()
	if err != nil {
		return nil, err
	}
	_ = acks.Send(&cronosdb.AckRequest{DeliveryId: d.DeliveryId, Success: true})
	response, err := acks.Recv()
	if err == nil && !response.Success {
		err = errors.New(response.Error)
	}
	return response, err
}

// One node serves the subscriber, another the acks, and the third leads the topic until it is killed.
func TestCronosSubscriberSurvivesTheLeaderWithinItsWindow(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	const events, window = 10_000, 50
	c, ctx := start(t, 3), poll.Context(t, 2*time.Minute)
	at := func(n *localcluster.Node) cronosdb.EventServiceClient {
		return cronosdb.NewEventServiceClient(c.NewClient(client.Options{Endpoints: []string{n.Address}}).Conn())
	}
	publisher := at(c.Nodes[0])
	for i := 0; i < events; i += 500 {
		batch := &cronosdb.PublishBatchRequest{}
		for j := i; j < i+500; j++ {
			batch.Events = append(batch.Events,
				&cronosdb.Event{MessageId: fmt.Sprint(j), ScheduleTs: 1, Payload: []byte("p"), Topic: "t"})
		}
		if r := retried(t, "a batch", func(ctx context.Context) (*cronosdb.PublishBatchResponse, error) {
			return publisher.PublishBatch(ctx, batch)
		}); !r.Success {
			t.Fatal(r)
		}
	}
	ranges, err := almanacv1.NewClusterClient(c.Client.Conn()).Ranges(ctx, &almanacv1.RangesRequest{Topic: "t"})
	if err != nil {
		t.Fatal(err)
	}
	leader := c.Leader(base.RangeID(ranges.Ranges[0].RangeId))
	var others []cronosdb.EventServiceClient
	for _, n := range c.Nodes {
		if n != leader {
			others = append(others, at(n))
		}
	}
	deliveries, subscribeErr := others[0].Subscribe(ctx)
	acks, err := others[1].Ack(ctx)
	if err = errors.Join(subscribeErr, err); err == nil {
		err = deliveries.Send(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", MaxBufferSize: window})
	}
	if err != nil {
		t.Fatal(err)
	}
	var reader sync.WaitGroup
	reader.Go(func() { // an ack that fails only leads to another delivery
		for _, err := acks.Recv(); err == nil; _, err = acks.Recv() {
		}
	})
	// The client acks only when it holds a full window, and first checks what the leader has sent.
	acked, held := map[string]bool{}, map[string]string{}
	for killed := false; len(acked) < events; {
		d, err := deliveries.Recv()
		if err != nil {
			t.Fatalf("after %d events: %v", len(acked), err)
		}
		if id := d.Event.MessageId; acked[id] {
			_ = acks.Send(&cronosdb.AckRequest{DeliveryId: d.DeliveryId, Success: true})
		} else if held[id] = d.DeliveryId; len(held) < min(window, events-len(acked)) {
			continue
		}
		g, err := almanacv1.NewGroupsClient(c.Client.Conn()).Describe(ctx, &almanacv1.GroupsDescribeRequest{Topic: "t", Group: "g"})
		if err == nil && g.Partitions[0].InFlight > window {
			t.Fatalf("%d events are in flight", g.Partitions[0].InFlight)
		}
		if !killed && len(acked) >= events/2 {
			c.Kill(leader, "it leads the topic")
			killed = true
		}
		for id, delivery := range held {
			_ = acks.Send(&cronosdb.AckRequest{DeliveryId: delivery, Success: true})
			acked[id] = true
		}
		clear(held)
	}
	_ = acks.CloseSend()
	reader.Wait()
}
