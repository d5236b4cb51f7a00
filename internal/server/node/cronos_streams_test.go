package node

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/test/faultfs"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// join is like subscribe, but waits until the node has accepted the stream.
func (c *cronosClient) join(r *cronosdb.SubscribeRequest) func() (*cronosdb.Delivery, error) {
	c.Helper()
	stream, err := c.Subscribe(c.ctx)
	c.check(err)
	c.check(stream.Send(r))
	if header, _ := stream.Header(); header == nil {
		_, err := stream.Recv()
		c.Fatal(err)
	}
	return stream.Recv
}

// joinUntil is like join, and also returns a function that disconnects the stream.
func (c *cronosClient) joinUntil(r *cronosdb.SubscribeRequest) (func() (*cronosdb.Delivery, error), func()) {
	own := *c
	ctx, disconnect := context.WithCancel(c.ctx)
	own.ctx = ctx
	return own.join(r), disconnect
}

// receiveIDs returns the sorted message IDs of the next n deliveries.
func (c *cronosClient) receiveIDs(next func() (*cronosdb.Delivery, error), n int) string {
	c.Helper()
	var ids []string
	for range n {
		d, err := next()
		c.check(err)
		ids = append(ids, d.Event.GetMessageId())
	}
	slices.Sort(ids)
	return strings.Join(ids, " ")
}

func (c *cronosClient) createTopic(partitions uint32) {
	c.Helper()
	_, err := almanacv1.NewEventsClient(c.own.Conn()).
		CreateTopic(c.ctx, &almanacv1.CreateTopicRequest{Name: "t", Partitions: partitions})
	c.check(err)
}

func TestCronosListedPartitionsCoverAWiderTopic(t *testing.T) {
	c := startCronos(t, "3")
	c.createTopic(8)
	published := map[int32][]string{}
	for _, id := range strings.Split("abcdefghijklmnop", "") {
		r := c.publish(cronosEvent("t", id), false)
		published[r.PartitionId] = append(published[r.PartitionId], id)
	}
	if len(published) != 3 {
		t.Fatalf("the publishes have named the partitions %v", published)
	}
	seen := map[int32]bool{}
	for p, want := range published {
		next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", PartitionId: p, StartOffset: 1})
		for range want {
			d, err := next()
			c.check(err)
			seen[d.Event.PartitionId] = true
			if d.Event.PartitionId%3 != p || !slices.Contains(want, d.Event.MessageId) || d.Attempt != 1 {
				t.Errorf("stream %d got %v", p, d)
			}
		}
		replayed := strings.Split(c.replayIDs(&cronosdb.ReplayRequest{PartitionId: p}), "")
		if slices.Sort(replayed); !slices.Equal(replayed, want) {
			t.Errorf("the replay of %d has %v, want %v", p, replayed, want)
		}
	}
	if len(seen) != 8 {
		t.Errorf("the events have named the partitions %v", seen)
	}
}

func TestCronosSurplusStreamIdlesUntilItsTopicIsDeleted(t *testing.T) {
	c := startCronos(t, "3")
	if got := c.replayIDs(&cronosdb.ReplayRequest{}); got != "" {
		t.Errorf("the replay of a missing topic has %q", got)
	}
	c.createTopic(1)
	c.publishAll("a")
	next := c.join(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", PartitionId: 2})
	if got := c.replayIDs(&cronosdb.ReplayRequest{PartitionId: 2}); got != "" {
		t.Errorf("the replay has %q", got)
	}
	c.check(c.own.Events.DeleteTopic(c.ctx, "t"))
	_, err := next()
	wantCode(t, "the idle stream", err, codes.NotFound)
}

func TestCronosListsEveryNodeAndTheRealLeader(t *testing.T) {
	t.Parallel()
	invalid := testOptions(t.TempDir())
	if invalid.CronosNodeID = "node\n1"; invalid.Validate() == nil {
		t.Error("a name with a line break is valid")
	}
	named := 0
	nodes, _ := chained(t, func(o *Options) {
		named++
		o.CronosNodeID = fmt.Sprint("node", named)
	})
	c := newCronosClient(t, nodes[0])
	c.publishAll("a")
	topic, err := memberOf(nodes[0]).events.Topic(c.ctx, "t")
	c.check(err)
	want := map[string]string{}
	for _, n := range nodes {
		want[n.opts.CronosNodeID] = n.Address()
	}
	for _, n := range nodes {
		through := newCronosClient(t, n)
		poll.True(t, "the nodes and the leader", func() bool {
			list, err := through.ListPartitions(c.ctx, &cronosdb.ListPartitionsRequest{})
			c.check(err)
			leader, err := memberOf(n).events.LeaderOf(c.ctx, base.PartitionID{Topic: topic.ID})
			c.check(err)
			i := slices.IndexFunc(nodes, func(n *Node) bool { return memberOf(n).store.Node() == leader })
			return list.DiscoveryVersion == 1 && maps.Equal(list.NodeAddresses, want) &&
				list.Partitions[0].LeaderId == nodes[i].opts.CronosNodeID
		})
	}
}

func TestCronosRateLimitIsReportedAsOverload(t *testing.T) {
	c := startCronos(t, "")
	_, err := c.own.Events.CreateTopic(c.ctx, "t", client.TopicOptions{Partitions: 1, RateEvents: 1})
	c.check(err)
	sent := 0
	fresh := func() *cronosdb.Event {
		sent++
		return cronosEvent("t", fmt.Sprint(sent))
	}
	poll.True(t, "a rejected event", func() bool {
		return c.publish(fresh(), false).ErrorCode == int32(codes.ResourceExhausted)
	})
	poll.True(t, "a rejected batch", func() bool {
		_, err = c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: []*cronosdb.Event{fresh()}})
		return err != nil
	})
	wantCode(t, "the batch", err, codes.ResourceExhausted)
}

func (c *cronosClient) publishBatch(events ...*cronosdb.Event) {
	c.Helper()
	r, err := c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: events})
	if c.check(err); !r.Success {
		c.Fatal(r)
	}
}

func TestCronosPacksFirstAttemptsAndRedeliversSingly(t *testing.T) {
	c := startCronos(t, "")
	c.set("cronos-send-batches", "on")
	c.publishBatch(cronosEvent("t", "a"), cronosEvent("t", "b"), cronosEvent("t", "c"))
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"})
	answerBatch := func(success bool) {
		d, err := next()
		if c.check(err); d.Event != nil || len(d.Batch) != 3 {
			t.Fatal(d)
		}
		if r := c.ack(&cronosdb.AckRequest{DeliveryId: d.DeliveryId, Success: success})[0]; !r.Success {
			t.Fatal(r)
		}
	}
	answerBatch(true)
	if got := c.committedOffsets()[0]; got != 3 {
		t.Errorf("the ack has settled %d events", got)
	}
	c.publishBatch(cronosEvent("t", "d"), cronosEvent("t", "e"), cronosEvent("t", "f"))
	answerBatch(false)
	if got := c.receiveIDs(next, 3); got != "d e f" {
		t.Errorf("got %s", got)
	}
}

func TestCronosSendsTheEventsOfACrashedClientSingly(t *testing.T) {
	c := startCronos(t, "")
	c.set("cronos-send-batches", "on")
	c.publishBatch(cronosEvent("t", "a"), cronosEvent("t", "b"), cronosEvent("t", "c"))
	r := &cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"}
	next, crash := c.joinUntil(r)
	if d, err := next(); err != nil || len(d.Batch) != 3 {
		t.Fatal(d, err)
	}
	crash()
	if got := c.receiveIDs(c.subscribe(r), 3); got != "a b c" {
		t.Errorf("got %s", got)
	}
}

func TestCronosPacksNothingForAGroupWithOneAttempt(t *testing.T) {
	c := startCronos(t, "")
	c.set("cronos-send-batches", "on")
	c.publishBatch(cronosEvent("t", "a"), cronosEvent("t", "b"))
	c.group(&almanacv1.GroupPolicy{MaxAttempts: new(uint32(1))})
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", MaxBufferSize: 2})
	for _, id := range []string{"a", "b"} {
		c.ack(&cronosdb.AckRequest{DeliveryId: c.wantDelivery(next, id).DeliveryId, Success: true})
	}
	c.publishBatch(cronosEvent("t", "c"), cronosEvent("t", "d"))
	c.wantDelivery(next, "c")
}

// The node's disk stalls, so no ack is committed until the test ends.
func TestCronosAckFreesItsPlaceBeforeItsCommit(t *testing.T) {
	t.Parallel()
	var disk sync.RWMutex
	o := testOptions(t.TempDir())
	o.Storage = func(_ string, o *pebbleengine.Options) {
		o.FS = faultfs.Wrap(vfs.Default, func(op errorfs.Op) error {
			if slices.Contains(syncs, op.Kind) {
				disk.RLock()
				defer disk.RUnlock()
			}
			return nil
		})
	}
	c := newCronosClient(t, start(t, o))
	awaitLevel(t, c.node)
	c.publishAll("a", "b", "c", "d")
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", MaxBufferSize: 2})
	a := c.wantDelivery(next, "a")
	c.wantDelivery(next, "b")
	acks, err := c.Ack(c.ctx)
	c.check(err)
	disk.Lock()
	defer disk.Unlock()
	for range 2 { // A repeated ack frees no second place.
		c.check(acks.Send(&cronosdb.AckRequest{DeliveryId: a.DeliveryId, Success: true}))
	}
	c.wantDelivery(next, "c")
	g, err := almanacv1.NewGroupsClient(c.own.Conn()).Describe(c.ctx, &almanacv1.GroupsDescribeRequest{Topic: "t", Group: "g"})
	if c.check(err); g.Partitions[0].InFlight != 3 {
		t.Errorf("%d events are in flight", g.Partitions[0].InFlight)
	}
}
