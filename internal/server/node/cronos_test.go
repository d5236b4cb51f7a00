package node

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// cronosClient calls CronosDB's API.
type cronosClient struct {
	*testing.T
	cronosdb.EventServiceClient
	cronosdb.PartitionServiceClient
	cronosdb.ConsumerGroupServiceClient
	ctx  context.Context
	node *Node
	own  *client.Client
}

func newCronosClient(t *testing.T, n *Node) *cronosClient {
	own := connect(t, n)
	return &cronosClient{
		t, cronosdb.NewEventServiceClient(own.Conn()), cronosdb.NewPartitionServiceClient(own.Conn()),
		cronosdb.NewConsumerGroupServiceClient(own.Conn()), poll.Context(t, 20*time.Second), n, own,
	}
}

func startCronos(t *testing.T, partitions string) *cronosClient {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	awaitLevel(t, n)
	c := newCronosClient(t, n)
	if partitions != "" {
		c.set("cronos-partitions", partitions)
	}
	return c
}

func (c *cronosClient) set(name, value string) {
	c.Helper()
	_, err := almanacv1.NewClusterClient(c.own.Conn()).Set(c.ctx, &almanacv1.SetRequest{Name: name, Value: value})
	c.check(err)
}

func (c *cronosClient) check(err error) {
	if c.Helper(); err != nil {
		c.Fatal(err)
	}
}

func cronosEvent(topic, id string) *cronosdb.Event {
	return &cronosdb.Event{MessageId: id, ScheduleTs: 1, Payload: []byte("p"), Topic: topic}
}

func (c *cronosClient) publish(e *cronosdb.Event, allowDuplicate bool) *cronosdb.PublishResponse {
	c.Helper()
	r, err := c.Publish(c.ctx, &cronosdb.PublishRequest{Event: e, AllowDuplicate: allowDuplicate})
	c.check(err)
	return r
}

// publishAll publishes events that are due at once to the topic t, and returns their offsets.
func (c *cronosClient) publishAll(ids ...string) (offsets []int64) {
	for _, id := range ids {
		offsets = append(offsets, c.publish(cronosEvent("t", id), false).Offset)
	}
	return offsets
}

// subscribe closes its side of the stream, as grpcurl does. The result receives one delivery.
func (c *cronosClient) subscribe(r *cronosdb.SubscribeRequest) func() (*cronosdb.Delivery, error) {
	stream, err := c.Subscribe(c.ctx)
	c.check(err)
	if r != nil {
		_ = stream.Send(r) // Recv reports the error
	}
	c.check(stream.CloseSend())
	return stream.Recv
}

func (c *cronosClient) wantDelivery(next func() (*cronosdb.Delivery, error), id string) *cronosdb.Delivery {
	c.Helper()
	d, err := next()
	if err != nil || d.Event.MessageId != id || len(d.Batch) > 0 {
		c.Fatalf("got %v, %v; want the event %s", d, err, id)
	}
	return d
}

func (c *cronosClient) ack(requests ...*cronosdb.AckRequest) (responses []*cronosdb.AckResponse) {
	c.Helper()
	stream, err := c.Ack(c.ctx)
	c.check(err)
	for _, r := range requests {
		c.check(stream.Send(r))
	}
	c.check(stream.CloseSend())
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) && len(responses) == len(requests) {
			return responses
		}
		c.check(err)
		responses = append(responses, r)
	}
}

func (c *cronosClient) replay(r *cronosdb.ReplayRequest) (ids string, err error) {
	stream, err := c.Replay(c.ctx, r)
	for err == nil {
		var e *cronosdb.ReplayEvent
		if e, err = stream.Recv(); err == nil && e.ReplayOffset == e.Event.Offset {
			ids += e.Event.MessageId
		}
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return ids, err
}

func TestCronosPublishStoresOrdinaryEvents(t *testing.T) {
	c := startCronos(t, "")
	e := cronosEvent("t", "a")
	e.Meta = map[string]string{"partition_key": "k", "h": "v"}
	first, again := c.publish(e, false), c.publish(e, false)
	if !first.Success || first.ScheduleTs < 1e12 || again.Success || again.Error != "duplicate message_id" {
		t.Errorf("got %v and %v", first, again)
	}
	if r := c.publish(e, true); !r.Success || r.Offset != first.Offset+1 {
		t.Errorf("with allow_duplicate: %v", r)
	}
	c.publish(cronosEvent("other", "b"), false)
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", MaxBufferSize: 10})
	for i := range int64(2) {
		d := c.wantDelivery(next, "a")
		if got := d.Event; fmt.Sprint(got.Meta) != fmt.Sprint(e.Meta) || got.Offset != first.Offset+i || got.Topic != "t" ||
			got.CreatedTs == 0 || d.Attempt != 1 || d.AckTimeoutMs != 30_000 {
			t.Errorf("got %v", d)
		}
	}
	own, err := almanacv1.NewEventsClient(c.own.Conn()).Receive(c.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "own"})
	if c.check(err); string(own.Events[0].OrderingKey) != "k" || len(own.Events[0].Headers) != 2 {
		t.Errorf("Almanac's API got %v", own)
	}
	_, err = almanacv1.NewEventsClient(c.own.Conn()).DeleteTopic(c.ctx, &almanacv1.DeleteTopicRequest{Name: "t"})
	if c.check(err); !c.publish(e, false).Success {
		t.Error("the deleted topic was not created again")
	}
	poll.True(t, "the counters", func() bool {
		return shown(t, []*Node{c.node}, `almanac_events_published_total{result="accepted"}`) == 4 &&
			shown(t, []*Node{c.node}, "almanac_events_delivered_total") >= 2
	})
}

func TestCronosPublishRejectsInvalidEvents(t *testing.T) {
	c := startCronos(t, "")
	valid := cronosEvent(strings.Repeat("t", 255), strings.Repeat("ü", 128))
	valid.Payload = make([]byte, 4<<20)
	batch := []*cronosdb.Event{valid, cronosEvent("a", "x"), cronosEvent("a", "x"), cronosEvent("a", "y")}
	for want, change := range map[string]func(*cronosdb.Event){
		"message_id must":   func(e *cronosdb.Event) { e.MessageId = "" },
		"1 to 128":          func(e *cronosdb.Event) { e.MessageId = strings.Repeat("x", 129) },
		"must not be empty": func(e *cronosdb.Event) { e.Topic = "" },
		"too long":          func(e *cronosdb.Event) { e.Topic = strings.Repeat("t", 256) },
		"but has 0":         func(e *cronosdb.Event) { e.Payload = nil },
		"payload must":      func(e *cronosdb.Event) { e.Payload = make([]byte, 4<<20+1) },
		"but is 0":          func(e *cronosdb.Event) { e.ScheduleTs = 0 },
		"milliseconds":      func(e *cronosdb.Event) { e.ScheduleTs = 1 << 60 },
	} {
		e := cronosEvent("never", "x")
		change(e)
		if r := c.publish(e, false); r.Success || !strings.Contains(r.Error, want) ||
			r.ErrorCode != int32(codes.InvalidArgument) {
			t.Errorf("got %v, want %q", r, want)
		}
		if len(e.Payload) < 10 {
			batch = append(batch, e)
		}
	}
	if r := c.publish(nil, false); r.Error != "event is required" {
		t.Error(r)
	}
	r, err := c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: batch})
	if c.check(err); r.Success || r.PublishedCount != 3 || r.DuplicateCount != 1 || r.ErrorCount != 7 ||
		r.LastOffset != r.FirstOffset+1 || !strings.HasPrefix(r.Error, "event 4: ") {
		t.Error(r)
	}
	r, err = c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: batch[1:3]})
	if c.check(err); !r.Success || r.DuplicateCount != 2 {
		t.Error(r)
	}
	_, err = almanacv1.NewEventsClient(c.own.Conn()).DeleteTopic(c.ctx, &almanacv1.DeleteTopicRequest{Name: "never"})
	wantCode(t, "the topic of the invalid events", err, codes.NotFound)
}

func TestCronosPartitionsFollowTheClientsHash(t *testing.T) {
	c := startCronos(t, "8")
	hash := func(s string) int32 {
		h := fnv.New64a()
		h.Write([]byte(s))
		return int32(h.Sum64() % 8)
	}
	list, err := c.ListPartitions(c.ctx, &cronosdb.ListPartitionsRequest{})
	if c.check(err); len(list.Partitions) != 8 || list.Partitions[7].LeaderId != "node1" || len(list.NodeAddresses) > 0 {
		t.Error(list)
	}
	keyed := cronosEvent("t", "keyed")
	keyed.Meta = map[string]string{"partition_key": "b"}
	for i, id := range []string{"a", "b", "c", "d"} {
		if r := c.publish(cronosEvent("t", id), i >= 2); r.PartitionId != hash(id) {
			t.Errorf("%s: %v", id, r)
		}
	}
	c.publish(keyed, false)
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "one", Topic: "t", PartitionId: hash("b")})
	c.wantDelivery(next, "b")
	c.wantDelivery(next, "keyed")
	next, got := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "all", Topic: "t", PartitionId: -1}), []string{}
	for range 5 {
		d, err := next()
		c.check(err)
		got = append(got, d.Event.MessageId)
	}
	if slices.Sort(got); strings.Join(got, " ") != "a b c d keyed" {
		t.Error(got)
	}
}

func TestCronosSubscribeRejectsBadInput(t *testing.T) {
	c := startCronos(t, "")
	for want, r := range map[string]*cronosdb.SubscribeRequest{
		"first message":     nil,
		"max_buffer_size":   {ConsumerGroup: "g", Topic: "t", MaxBufferSize: -1},
		"start_offset":      {ConsumerGroup: "g", Topic: "t", StartOffset: -2},
		"group name":        {Topic: "t"},
		"cronos-partitions": {ConsumerGroup: "g", Topic: "t", PartitionId: 1},
	} {
		if _, err := c.subscribe(r)(); grpcstatus.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

func TestCronosStartOffsetSkipsOnlyDueEvents(t *testing.T) {
	c := startCronos(t, "")
	c.publish(cronosEvent("t", "first"), false)
	soon := cronosEvent("t", "soon")
	soon.ScheduleTs = time.Now().Add(3 * time.Second).UnixMilli()
	c.publish(soon, false)
	offsets := c.publishAll("a", "b", "c")
	r := &cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", StartOffset: offsets[2]}
	next := c.subscribe(r)
	c.wantDelivery(next, "c")
	if time.Now().UnixMilli() < soon.ScheduleTs { // or else this machine was too slow to see the event pending
		c.publishAt("last", time.UnixMilli(soon.ScheduleTs)) // so that a skipped event does not leave the test waiting
		c.wantDelivery(next, "soon")
	}
}

// withoutRepeats omits the deliveries that a new leader repeats, because a cluster may move a
// leadership at any time. An attempt that is repeated within one term is an error.
func withoutRepeats(
	elections func() uint64, next func() (*cronosdb.Delivery, error),
) func() (*cronosdb.Delivery, error) {
	deliveries := make(map[string]uint64)
	return func() (*cronosdb.Delivery, error) {
		for {
			d, err := next()
			if err != nil {
				return nil, err
			}
			attempt := fmt.Sprintf("attempt %d of %s", d.Attempt, d.Event.MessageId)
			deliveries[attempt]++
			if n := deliveries[attempt]; n == 1 {
				return d, nil
			} else if terms := elections() + 1; n > terms {
				return nil, fmt.Errorf("%s was delivered %d times in %d terms", attempt, n, terms)
			}
		}
	}
}

func TestCronosWindowCountsAcksOfAnyNode(t *testing.T) {
	t.Parallel()
	nodes, own := chained(t)
	c, other := newCronosClient(t, nodes[0]), newCronosClient(t, nodes[1])
	c.publishAll("a", "b", "c", "d")
	elections := countElections(nodes, func(d *base.RangeDescriptor) bool { return d.Topic != 0 })
	next := withoutRepeats(elections,
		c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", MaxBufferSize: 2}))
	a, b := c.wantDelivery(next, "a"), c.wantDelivery(next, "b")
	wantInFlight := func() {
		t.Helper()
		var inFlight int64
		poll.True(t, "a full window", func() bool { // a new leader fills it again
			g, err := almanacv1.NewGroupsClient(own.Conn()).Describe(c.ctx,
				&almanacv1.GroupsDescribeRequest{Topic: "t", Group: "g"})
			c.check(err)
			inFlight = int64(g.Partitions[0].InFlight)
			return inFlight >= 2
		})
		if inFlight > 2 {
			t.Fatalf("%d events are in flight", inFlight)
		}
	}
	wantInFlight()
	id, _, _ := strings.Cut(b.DeliveryId, "/")
	c.publish(cronosEvent("other", "x"), false)
	got := other.ack(&cronosdb.AckRequest{DeliveryId: "nonsense", Success: true},
		&cronosdb.AckRequest{DeliveryId: id + "/other/g", Success: true},
		&cronosdb.AckRequest{DeliveryId: a.DeliveryId, Success: true, NextOffset: 99})
	if got[0].Success || got[1].Success || !got[2].Success || got[2].CommittedOffset != -1 {
		t.Fatal(got)
	}
	third := c.wantDelivery(next, "c")
	wantInFlight()
	other.ack(&cronosdb.AckRequest{DeliveryId: third.DeliveryId, Success: true})
	c.wantDelivery(next, "d")
	if got := other.ack(&cronosdb.AckRequest{DeliveryId: b.DeliveryId, Error: "later"}); !got[0].Success {
		t.Fatal(got)
	}
	if d := c.wantDelivery(next, "b"); d.Attempt != 2 {
		t.Error(d)
	}
	stop(nodes[0])
	// The node hands over its leaderships first, and a new leader delivers the unacked events again.
	var err error
	for err == nil {
		_, err = next()
	}
	wantCode(t, "a stream of a stopped node", err, codes.Unavailable)
}

func TestCronosAdministrationReportsCounterparts(t *testing.T) {
	c := startCronos(t, "")
	offsets := c.publishAll("a", "b")
	pending := cronosEvent("u", "pending")
	pending.ScheduleTs = time.Now().Add(time.Hour).UnixMilli()
	c.publish(pending, false)
	d := c.wantDelivery(c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"}), "a")
	c.ack(&cronosdb.AckRequest{DeliveryId: d.DeliveryId, Success: true})
	want := func(part string) func(proto.Message, error) {
		return func(m proto.Message, err error) {
			if t.Helper(); !strings.Contains(strings.Join(strings.Fields(fmt.Sprint(m, err)), " "), part) {
				t.Errorf("got %v, %v; want %s", m, err, part)
			}
		}
	}
	want("segment_count:1 disk_usage_bytes:")(c.GetPartition(c.ctx, &cronosdb.GetPartitionRequest{}))
	want("NotFound")(c.GetPartition(c.ctx, &cronosdb.GetPartitionRequest{PartitionId: 1}))
	want("NotFound")(c.GetPartition(c.ctx, &cronosdb.GetPartitionRequest{PartitionId: -1}))
	want("index_entries:3 ")(c.GetWALStatus(c.ctx, &cronosdb.GetWALStatusRequest{}))
	want("active_timers:1 ready_events:1 tick_ms:1")(c.GetSchedulerStatus(c.ctx, &cronosdb.GetSchedulerStatusRequest{}))
	want("success:true")(c.Compact(c.ctx, &cronosdb.CompactRequest{}))
	want("almanac topic alter")(c.RunRetention(c.ctx, &cronosdb.RetentionRequest{}))
	want("almanac cluster split")(c.SplitPartition(c.ctx, &cronosdb.SplitPartitionRequest{}))
	want(fmt.Sprintf(`topic:"t" partitions:0 committed_offsets:{key:0 value:%d}`, offsets[0]+1))(
		c.GetConsumerGroup(c.ctx, &cronosdb.GetConsumerGroupRequest{GroupId: "g"}))
	want("NotFound")(c.GetConsumerGroup(c.ctx, &cronosdb.GetConsumerGroupRequest{GroupId: "none"}))
	want(`group_id:"g"`)(c.ListConsumerGroups(c.ctx, &cronosdb.ListConsumerGroupsRequest{}))
	want("already")(c.CreateConsumerGroup(c.ctx, &cronosdb.CreateConsumerGroupRequest{GroupId: "g", Topic: "t"}))
	want("success:true")(c.RebalanceConsumerGroup(c.ctx, &cronosdb.RebalanceConsumerGroupRequest{GroupId: "g"}))
	for method, part := range map[string]string{
		"/cronos_db_admin.AdminService/GetSchema": "no schemas", "/cronos_db.TransactionService/BeginTransaction": "does not serve",
		"/other.Service/Call": "unknown method",
	} {
		err := c.own.Conn().Invoke(c.ctx, method, &cronosdb.Event{}, &cronosdb.Event{})
		wantCode(t, method, err, codes.Unimplemented)
		want(part)(nil, err)
	}
	const healthy = `{"healthy":true,"reason":"","status":"healthy"}` + "\n"
	const ready = `{"healthy":true,"reason":"","status":"ready"}` + "\n"
	for path, body := range map[string]string{"/health": "OK", "/health/deep": healthy, "/health/ready": ready} {
		w := httptest.NewRecorder()
		if c.node.admin.Handler().ServeHTTP(w, httptest.NewRequest("GET", path, nil)); w.Body.String() != body {
			t.Errorf("%s: %s", path, w.Body)
		}
	}
}

func TestCronosMethodsCheckPermissions(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{
		"ann": {"publish:mail", "publish:new", "subscribe:mail"}, "bob": {"read:default/a"},
	})
	as := func(user string) *cronosClient {
		c := newCronosClient(t, s.Node)
		c.ctx = s.as(user)
		return c
	}
	ann := as("ann")
	ann.publish(cronosEvent("mail", "a"), false)
	d := ann.wantDelivery(ann.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "mail"}), "a")
	if r := as("bob").ack(&cronosdb.AckRequest{DeliveryId: d.DeliveryId, Success: true})[0]; r.Success ||
		!strings.Contains(r.Error, "subscribe:mail") {
		t.Errorf("an ack without the permission: %v", r)
	}
	_, err := ann.Publish(ann.ctx, &cronosdb.PublishRequest{Event: cronosEvent("new", "a")})
	wantCode(t, "creating a topic without manage", err, codes.PermissionDenied)
	as("root").publish(cronosEvent("new", "a"), false)

	services := cronosdb.File_cronosdb_cronos_db_proto.Services()
	for i := range services.Len() {
		for j := range services.Get(i).Methods().Len() {
			m := services.Get(i).Methods().Get(j)
			for ctx, want := range map[context.Context]codes.Code{s.ctx: codes.Unauthenticated, s.as("bob"): codes.PermissionDenied} {
				if m.Name() != "Ack" || want == codes.Unauthenticated {
					wantCode(t, string(m.Name()), callCronos(ctx, s.conn, m), want)
				}
			}
		}
	}
	if log := s.auditLog(t); !strings.Contains(log, `EventService/Publish`) || !strings.Contains(log, `"name":"new"`) {
		t.Errorf("the audit log lacks the creation of the topic:\n%s", log)
	}
}

// callCronos calls a method with a request for the topic mail and the group g.
func callCronos(ctx context.Context, conn *grpc.ClientConn, m protoreflect.MethodDescriptor) error {
	r := dynamicpb.NewMessage(m.Input())
	for name, value := range map[protoreflect.Name]string{"topic": "mail", "group_id": "g", "consumer_group": "g"} {
		if f := m.Input().Fields().ByName(name); f != nil {
			r.Set(f, protoreflect.ValueOfString(value))
		}
	}
	if f := m.Input().Fields().ByName("event"); f != nil {
		r.Set(f, protoreflect.ValueOfMessage(cronosEvent("mail", "b").ProtoReflect()))
	}
	if f := m.Input().Fields().ByName("reference"); f != nil {
		r.Set(f, protoreflect.ValueOfMessage((&cronosdb.EventReference{Topic: "mail"}).ProtoReflect()))
	}
	if f := m.Input().Fields().ByName("events"); f != nil {
		r.Mutable(f).List().Append(protoreflect.ValueOfMessage(cronosEvent("mail", "b").ProtoReflect()))
	}
	return conn.Invoke(ctx, fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name()), r, dynamicpb.NewMessage(m.Output()))
}

// group creates the group g of the topic t with a policy.
func (c *cronosClient) group(policy *almanacv1.GroupPolicy) almanacv1.GroupsClient {
	groups := almanacv1.NewGroupsClient(c.own.Conn())
	_, err := groups.Create(c.ctx, &almanacv1.GroupsCreateRequest{Topic: "t", Group: "g", Policy: policy})
	c.check(err)
	return groups
}

// Each connection crashes on the first event. The others were only in its buffer.
func TestCronosDisconnectCountsOnlyTheFirstUnackedEvent(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a", "b", "c")
	groups, whole := c.group(&almanacv1.GroupPolicy{MaxDeliveries: new(uint32(2))}), c.ctx
	for deaths := range uint64(2) {
		var disconnect context.CancelFunc
		c.ctx, disconnect = context.WithCancel(whole)
		next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"})
		for _, id := range []string{"a", "b", "c"} {
			c.wantDelivery(next, id)
		}
		disconnect()
		poll.True(t, "the end of the session", func() bool {
			g, err := groups.Describe(whole, &almanacv1.GroupsDescribeRequest{Topic: "t", Group: "g"})
			if err != nil {
				return false
			}
			p := g.Partitions[0]
			return p.InFlight == 0 && p.Dead == deaths && uint64(p.Retrying) == 1-deaths
		})
	}
	c.ctx = whole
	c.publishAll("d")
	c.wantDelivery(c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"}), "b")
}

func TestCronosStartOffsetDoesNotSkipEventsAfterAReset(t *testing.T) {
	c := startCronos(t, "")
	offsets := c.publishAll("a", "b")
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", StartOffset: offsets[1]})
	c.wantDelivery(next, "b")
	_, err := almanacv1.NewGroupsClient(c.own.Conn()).Reset(c.ctx, &almanacv1.GroupsResetRequest{
		Topic: "t", Group: "g", To: &almanacv1.GroupStart{Rule: almanacv1.StartRule_START_RULE_EARLIEST},
	})
	c.check(err)
	c.wantDelivery(next, "a")
}

func TestCronosRefusesAPaddedDeliveryID(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a")
	d := c.wantDelivery(c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"}), "a")
	padded := strings.Repeat("\n", 1000) + d.DeliveryId
	if r := c.ack(&cronosdb.AckRequest{DeliveryId: padded, Success: true}); r[0].Success {
		t.Error(r[0])
	}
}

// The events of one range wait in the client's buffer for longer than the ack deadline, while the
// client acks those of the other range.
func TestCronosAcksInOneRangeRestartTheDeadlinesOfAnother(t *testing.T) {
	c := startCronos(t, "")
	_, err := c.own.Events.CreateTopic(c.ctx, "t", client.TopicOptions{Partitions: 2})
	c.check(err)
	_, err = almanacv1.NewClusterClient(c.own.Conn()).Split(c.ctx, &almanacv1.SplitRequest{Topic: "t", Partition: 1})
	c.check(err)
	groups := c.group(&almanacv1.GroupPolicy{AckDeadlineMs: new(int64(1000))})
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", PartitionId: -1})
	const events = 12
	receive := func(partition uint32) (list []*cronosdb.Delivery) {
		_, err := almanacv1.NewEventsClient(c.own.Conn()).Publish(c.ctx, &almanacv1.PublishRequest{
			Topic: "t", Partition: &partition,
			Events: slices.Repeat([]*almanacv1.NewEvent{{Payload: []byte("p")}}, events),
		})
		for c.check(err); len(list) < events; {
			d, err := next()
			c.check(err)
			list = append(list, d)
		}
		return list
	}
	// The order matters: a client that acks later deliveries has skipped the earlier ones, and
	// their deadlines rightly expire.
	first := receive(0)
	receive(1)
	for _, d := range first {
		<-time.After(6 * time.Second / time.Duration(len(first)))
		c.ack(&cronosdb.AckRequest{DeliveryId: d.DeliveryId, Success: true})
	}
	g, err := groups.Describe(c.ctx, &almanacv1.GroupsDescribeRequest{Topic: "t", Group: "g"})
	if c.check(err); g.Partitions[1].Retrying > 0 || g.Partitions[1].InFlight != events {
		t.Error(g.Partitions[1])
	}
}

func TestCronosNewEventsDoNotRestartTheAckDeadline(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("first")
	c.group(&almanacv1.GroupPolicy{AckDeadlineMs: new(int64(2000))})
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"})
	for i := range 100 {
		c.publishAll(fmt.Sprint(i))
		d, err := next()
		if c.check(err); d.Attempt > 1 {
			return
		}
		<-time.After(200 * time.Millisecond)
	}
	t.Error("no event was delivered again, although the client acked none")
}

// Each event takes more than half of the node's memory for in-flight writes.
func TestCronosBatchDoesNotCompeteWithItselfForMemory(t *testing.T) {
	c := startCronos(t, "")
	var batch []*cronosdb.Event
	for _, topic := range []string{"a", "b", "c", "d"} {
		e := cronosEvent(topic, "x")
		e.Payload = make([]byte, 1280<<10)
		batch = append(batch, e)
	}
	r, err := c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: batch})
	if c.check(err); !r.Success || r.PublishedCount != 4 {
		t.Error(r)
	}
}

func TestStreamRejectsMessageThatIsTooLargeToDecode(t *testing.T) {
	c := startCronos(t, "")
	stream, err := almanacv1.NewKVClient(c.own.Conn()).Stream(c.ctx)
	c.check(err)
	calls := slices.Repeat([]*almanacv1.StreamCall{{}}, 1_000_000)
	_ = stream.Send(&almanacv1.StreamRequest{Calls: calls}) // Recv reports the error
	for err == nil {
		_, err = stream.Recv()
	}
	if !strings.Contains(err.Error(), "1000000 nested messages") {
		t.Error(err)
	}
}

// The client's flow control window fills up, so the node cannot see that it is still working.
func TestCronosKeepsSlowReadersConnected(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	n := start(t, o)
	c := newCronosClient(t, n)
	var batch []*cronosdb.Event
	for i := range 400 {
		batch = append(batch, cronosEvent("t", fmt.Sprint(i)))
		batch[i].Payload = make([]byte, 1<<10)
	}
	_, err := c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: batch})
	c.check(err)
	// On a busy machine, the batch itself could exceed the short timeout.
	stop(n)
	o.ClientTimeout = time.Second
	n = start(t, o)
	c = newCronosClient(t, n)
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10))
	c.check(err)
	defer conn.Close()
	c.EventServiceClient = cronosdb.NewEventServiceClient(conn)
	replay, err := c.Replay(c.ctx, &cronosdb.ReplayRequest{Topic: "t"})
	c.check(err)
	next := c.subscribe(&cronosdb.SubscribeRequest{Topic: "t", ConsumerGroup: "g"})
	for range 2 { // wait until the node has disconnected clients that stalled later
		stalled, err := connect(t, n).Conn().NewStream(c.ctx, &grpc.StreamDesc{}, almanacv1.KV_Get_FullMethodName)
		c.check(err)
		wantCode(t, "a call without a request", stalled.RecvMsg(&almanacv1.GetResponse{}), codes.Unavailable)
	}
	for _, e := range batch {
		c.wantDelivery(next, e.MessageId)
		_, err := replay.Recv()
		c.check(err)
	}
}
