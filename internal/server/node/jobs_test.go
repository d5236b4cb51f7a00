package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// polled is a node with a topic "t" of four partitions, whose group "g" has polled some events.
type polled struct {
	*client.Client
	node       *Node
	t          *testing.T
	ctx        context.Context
	events     almanacv1.EventsClient
	cluster    almanacv1.ClusterClient
	deliveries []*almanacv1.Delivery
}

func startPolled(t *testing.T, count, payloadBytes int, policy *almanacv1.GroupPolicy) *polled {
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	p := &polled{
		Client: connect(t, n), node: n, t: t, ctx: poll.Context(t, 2*time.Minute),
		events: almanacv1.NewEventsClient(rawConnection(t, n.Address())),
	}
	p.check(p.Events.CreateTopic(p.ctx, "t", client.TopicOptions{Partitions: 4}))
	policy.AckDeadlineMs = new(int64(600_000))
	p.check(p.Groups.Create(p.ctx, &almanacv1.GroupsCreateRequest{Topic: "t", Group: "g", Policy: policy}))
	p.cluster = almanacv1.NewClusterClient(rawConnection(t, n.Address()))
	p.check(p.cluster.Split(p.ctx, &almanacv1.SplitRequest{Topic: "t", Partition: 2}))
	var events []client.NewEvent
	for i := range count {
		events = append(events, client.NewEvent{MessageID: fmt.Sprint(i), Payload: make([]byte, payloadBytes)})
	}
	if count > 0 {
		p.check(p.Events.Publish(p.ctx, "t", events...))
	}
	for len(p.deliveries) < count {
		r, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Max: uint32(count)})
		p.check(r, err)
		p.deliveries = append(p.deliveries, r.GetEvents()...)
	}
	return p
}

func (p *polled) check(_ any, err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

func ackOf(id string) *almanacv1.DeliveryUpdate {
	return &almanacv1.DeliveryUpdate{Id: id, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK}
}

func nackOf(id, text string, delayMS int64) *almanacv1.DeliveryUpdate {
	return &almanacv1.DeliveryUpdate{
		Id: id, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, Error: text, DurationMs: delayMS,
	}
}

func (p *polled) settle(s *almanacv1.DeliveryUpdate) almanacv1.AckOutcome {
	p.t.Helper()
	r, err := p.events.UpdateDeliveries(p.ctx,
		&almanacv1.UpdateDeliveriesRequest{Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{s}})
	p.check(r, err)
	return r.GetResults()[0].GetOutcome()
}

// wantJobs waits until the pages of a list have exactly the given events.
func (p *polled) wantJobs(r *almanacv1.JobsListRequest, want []*almanacv1.Delivery) {
	p.t.Helper()
	r.Topic, r.Group = "t", "g"
	var ids []string
	for _, d := range want {
		ids = append(ids, d.GetMessageId())
	}
	slices.Sort(ids)
	poll.Until(p.t, 30*time.Second, r.String(), func(ctx context.Context) error {
		var got []string
		for j, err := range p.Jobs.List(ctx, r) {
			p.check(j, err)
			got = append(got, j.GetEvent().GetMessageId())
		}
		if slices.Sort(got); !slices.Equal(got, ids) {
			return fmt.Errorf("the list is %v, want %v", got, ids)
		}
		return nil
	})
}

func TestJobsListPagesThroughRanges(t *testing.T) {
	t.Parallel()
	for state, attempts := range map[almanacv1.JobState]uint32{
		almanacv1.JobState_JOB_STATE_RETRYING: 2, almanacv1.JobState_JOB_STATE_DEAD: 1,
	} {
		p := startPolled(t, 40, 10, &almanacv1.GroupPolicy{MaxAttempts: &attempts})
		for i, d := range p.deliveries[:25] {
			p.settle(nackOf(d.GetId(), fmt.Sprint(i/10), 600_000))
		}
		for _, limit := range []uint32{0, 1, 7} {
			p.wantJobs(&almanacv1.JobsListRequest{State: almanacv1.JobState_JOB_STATE_RUNNING, Limit: limit},
				p.deliveries[25:])
			p.wantJobs(&almanacv1.JobsListRequest{State: state, Limit: limit}, p.deliveries[:25])
			p.wantJobs(&almanacv1.JobsListRequest{State: state, Limit: limit, Error: new("1")}, p.deliveries[10:20])
		}
		r := &almanacv1.JobsListRequest{Topic: "t", Group: "g", State: state, Limit: 25}
		if page, err := p.Jobs.Page(p.ctx, r); err != nil || len(page.GetToken()) > 0 {
			t.Errorf("the last page has the token %x: %v", page.GetToken(), err)
		}
		r.Limit = 1
		page, err := p.Jobs.Page(p.ctx, r)
		p.check(page, err)
		for _, bad := range []*almanacv1.JobsListRequest{
			{}, {State: 4}, {State: state, Token: []byte("x")},
			{State: almanacv1.JobState_JOB_STATE_RUNNING, Token: page.GetToken()},
		} {
			bad.Topic, bad.Group = "t", "g"
			if _, err := p.Jobs.Page(p.ctx, bad); client.ReasonOf(err) != client.ReasonInvalid {
				t.Errorf("%v: %v", bad, err)
			}
		}
	}
}

func TestJobsListLimitsTheSizeOfAPage(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 6, 400<<10, &almanacv1.GroupPolicy{})
	r := &almanacv1.JobsListRequest{State: almanacv1.JobState_JOB_STATE_RUNNING}
	p.wantJobs(r, p.deliveries)
	for payloadBytes, want := range map[uint32]int{0: 2, 10: 6} {
		r.PayloadBytes = payloadBytes
		if page, err := p.Jobs.Page(p.ctx, r); err != nil || len(page.GetJobs()) != want {
			t.Errorf("with payload_bytes %d, the page has %d jobs: %v", payloadBytes, len(page.GetJobs()), err)
		}
	}
}

func TestLateAckReportsDeadLetter(t *testing.T) {
	t.Parallel()
	for _, mode := range []almanacv1.GroupMode{
		almanacv1.GroupMode_GROUP_MODE_SHARED, almanacv1.GroupMode_GROUP_MODE_ORDERED,
	} {
		p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{MaxAttempts: new(uint32(1)), Mode: mode})
		d := p.deliveries[0]
		p.settle(nackOf(d.GetId(), "no", 0))
		if got := p.settle(ackOf(d.GetId())); got != almanacv1.AckOutcome_ACK_OUTCOME_DEAD {
			t.Errorf("%v: the ack returned %v", mode, got)
		}
	}
}

func TestRetryFindsDeadJobBesideRunningOneWithItsID(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{MaxAttempts: new(uint32(1))})
	// Without a window, an ID can be used again while its dead job stays.
	p.check(p.events.AlterTopic(p.ctx, &almanacv1.AlterTopicRequest{Name: "t", DedupWindowMs: new(int64(0))}))
	ref := client.EventRef{MessageID: "0"}
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "0"}))
	p.settle(nackOf(p.next("0").GetId(), "no", 0))
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "0"}))
	for running := 0; running == 0; {
		r, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Max: 1})
		p.check(r, err)
		running = len(r.GetEvents())
	}
	p.check(nil, p.Jobs.Retry(p.ctx, "t", "g", ref))
	p.wantJobs(&almanacv1.JobsListRequest{State: almanacv1.JobState_JOB_STATE_DEAD}, nil)
}

func TestTransactionReportsAckOfDeadLetter(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
	s, err := p.Events.Subscribe(p.ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	p.check(s, err)
	e, err := s.Next(p.ctx)
	p.check(e, err)
	p.check(nil, errors.Join(s.Nack(client.NackOptions{GiveUp: true}, e), s.Flush(p.ctx)))
	_, err = p.Update(p.ctx, func(tx *client.Tx) error { return tx.Ack(s, e) })
	if f, ok := errors.AsType[*client.Error](err); !ok || f.Refused == nil || f.Refused.Answer != "dead" {
		t.Errorf("the transaction returned %v", err)
	}
	p.check(nil, s.Close(p.ctx))
}

func TestRetryLimitCanBeSetAndRemoved(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	for _, c := range []struct {
		set  *uint32
		want uint32
	}{{nil, 0}, {new(uint32(10_000)), 10_000}, {nil, 10_000}, {new(uint32(0)), 0}, {new(uint32(7)), 7}} {
		r, err := p.Groups.Alter(p.ctx, &almanacv1.GroupsAlterRequest{
			Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{RetryLimit: c.set, Paused: new(false)},
		})
		if p.check(r, err); r.GetPolicy().GetRetryLimit() != c.want {
			t.Errorf("the policy is %v, want a retry limit of %d", r.GetPolicy(), c.want)
		}
	}
}

// After a crash, two members can have deliveries with the same attempt number. The one that has
// lost the event must not end the other's delivery.
func TestFailureOfAnotherMemberIsExpired(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{})
	d := p.deliveries[0]
	update := func(id string, action almanacv1.DeliveryAction, want almanacv1.AckOutcome) {
		t.Helper()
		u := &almanacv1.DeliveryUpdate{Id: id, Action: action}
		if action == almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND {
			u.DurationMs = 600_000
		}
		r, err := p.events.UpdateDeliveries(p.ctx, &almanacv1.UpdateDeliveriesRequest{
			Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{u},
		})
		if p.check(r, err); r.Results[0].Outcome != want {
			t.Fatalf("%v returned %v, want %v", action, r.Results[0], want)
		}
	}
	const expired = almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED
	update(d.Id, almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND, almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED)

	other, err := apimsg.ParseDeliveryID(d.Id)
	p.check(other, err)
	other.Member.ID++
	update(other.String(), almanacv1.DeliveryAction_DELIVERY_ACTION_RELEASE, expired)
	update(other.String(), almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, expired)

	stream, err := p.events.Subscribe(p.ctx)
	p.check(stream, err)
	p.check(nil, stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{
		Open: &almanacv1.SubscribeOpen{Topic: "t", Group: "g", MemberId: other.Member.ID},
	}}))
	p.check(nil, stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Nacks{
		Nacks: &almanacv1.SubscribeNacks{Nacks: []*almanacv1.Nack{{
			AckId: 1, Partition: uint32(other.Partition.Partition), Generation: other.Generation,
			Positions: []*almanacv1.Position{{DueMs: other.Position.DueMS, Sequence: other.Position.Seq}},
			Attempts:  []uint32{other.Attempt},
		}}},
	}}))
	var results []*almanacv1.AckResult
	for len(results) == 0 {
		m, err := stream.Recv()
		p.check(m, err)
		results = m.GetAckResults().GetResults()
	}
	if got := results[0].Outcomes; len(got) != 1 || got[0] != expired {
		t.Fatalf("the nack on a stream returned %v", results[0])
	}

	update(d.Id, almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, almanacv1.AckOutcome_ACK_OUTCOME_DEAD)
}

// The node remembers the group of a polled event, but must notice that it is gone.
func TestAckAfterDeletionIsNotFound(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{})
	ack := &almanacv1.UpdateDeliveriesRequest{
		Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{ackOf(p.deliveries[0].Id)},
	}
	p.check(nil, p.Groups.Delete(p.ctx, "t", "g"))
	if r, err := p.events.UpdateDeliveries(p.ctx, ack); grpcstatus.Code(err) != codes.NotFound {
		t.Errorf("without the group: %v, %v", r, err)
	}
	p.check(nil, p.Events.DeleteTopic(p.ctx, "t"))
	if r, err := p.events.UpdateDeliveries(p.ctx, ack); grpcstatus.Code(err) != codes.NotFound {
		t.Errorf("without the topic: %v, %v", r, err)
	}
}

// A member whose reconnect failed would lose its running jobs.
func TestMemberReconnectsAfterThePolicyWasAltered(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	for reconnects, want := range []bool{false, true} {
		stream, err := p.events.Subscribe(p.ctx)
		p.check(stream, err)
		p.check(nil, stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{
			Open: &almanacv1.SubscribeOpen{
				Topic: "t", Group: "g", MemberId: 1, Reconnects: uint32(reconnects),
				Policy: &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(60_000))},
			},
		}}))
		if m, err := stream.Recv(); (m.GetOpened() != nil) != want {
			t.Errorf("after %d reconnects with another policy: %v, %v", reconnects, m, err)
		}
	}
}

func TestMetricsCountALargeStreamedDelivery(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{Payload: make([]byte, 1<<20)}))
	member, err := p.Events.Subscribe(p.ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	p.check(member, err)
	p.check(member.Next(p.ctx))
	p.check(nil, member.Close(p.ctx))
	poll.True(t, "the delivery is counted", func() bool {
		return shown(t, []*Node{p.node}, "almanac_events_delivered_total") > 0
	})
}
