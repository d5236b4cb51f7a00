package node

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const (
	extended = almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED
	retrying = almanacv1.AckOutcome_ACK_OUTCOME_RETRYING
)

func (p *polled) update(d *almanacv1.Delivery, action string, ms int64) *almanacv1.Settled {
	p.t.Helper()
	r, err := p.events.UpdateDeliveries(p.ctx, &almanacv1.UpdateDeliveriesRequest{
		Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{{
			Id: d.GetId(), DurationMs: ms,
			Action: almanacv1.DeliveryAction(almanacv1.DeliveryAction_value["DELIVERY_ACTION_"+action]),
		}},
	})
	p.check(r, err)
	return r.GetResults()[0]
}

func (p *polled) want(d *almanacv1.Delivery, action string, ms int64, outcome almanacv1.AckOutcome) {
	p.t.Helper()
	if got := p.update(d, action, ms); got.GetOutcome() != outcome {
		p.t.Fatalf("%s of attempt %d: got %v, want %v", action, d.GetAttempt(), got, outcome)
	}
}

func (p *polled) receive(waitMS int64) *almanacv1.Delivery {
	p.t.Helper()
	r, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", WaitMs: &waitMS})
	if p.check(r, err); len(r.GetEvents()) == 0 {
		return nil
	}
	return r.GetEvents()[0]
}

// Snoozes and releases use up attempt numbers, but count against neither limit.
func TestPolledDeliveriesTakeEveryAction(t *testing.T) {
	p := startPolled(t, 1, 0, &almanacv1.GroupPolicy{
		MaxAttempts: new(uint32(2)), MaxDeliveries: new(uint32(2)), BackoffMs: new(int64(1)),
	})
	d := p.deliveries[0]
	for i, action := range []string{"SNOOZE", "RELEASE", "SNOOZE", "EXTEND"} {
		if action == "EXTEND" {
			p.want(d, action, 1, extended) // the deadline then passes at once
		} else {
			p.want(d, action, 0, retrying)
		}
		next := p.receive(60_000)
		if next.GetAttempt() != uint32(i+2) || (next.GetFailures() == 1) != (action == "EXTEND") {
			t.Fatalf("after %s: %v", action, next)
		}
		p.want(d, "EXTEND", 60_000, almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED)
		d = next
	}
	for action, ms := range map[string]int64{"": 0, "ACK": 5, "EXTEND": 0, "SNOOZE": -1, "RELEASE": 5} {
		if got := p.update(d, action, ms); got.GetError().GetDetail().GetReason() != "invalid_argument" {
			t.Errorf("%q with %d ms: %v", action, ms, got)
		}
	}
	p.want(d, "EXTEND", 60_000, extended)
	p.want(d, "GIVE_UP", 0, almanacv1.AckOutcome_ACK_OUTCOME_DEAD)
	p.want(d, "EXTEND", 60_000, almanacv1.AckOutcome_ACK_OUTCOME_ALREADY)
}

// The split makes the leader forget everything that it has not recorded.
func TestCancelledEventBlocksItsKeyWhileItRuns(t *testing.T) {
	for _, action := range []string{"ACK", "NACK"} {
		p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})
		key := []byte("k")
		p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "first", OrderingKey: key},
			client.NewEvent{MessageID: "second", OrderingKey: key}))
		stale := p.receive(60_000)
		p.want(stale, "RELEASE", 0, retrying)
		first := p.receive(60_000)
		p.check(p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: "first", OrderingKey: key}))
		p.want(first, "EXTEND", 60_000, almanacv1.AckOutcome_ACK_OUTCOME_ALREADY)
		p.check(p.cluster.Split(p.ctx, &almanacv1.SplitRequest{Topic: "t", Partition: first.GetPartition() | 1}))
		p.want(stale, action, 0, almanacv1.AckOutcome_ACK_OUTCOME_ALREADY)
		if d := p.receive(500); d != nil {
			t.Fatalf("%v overlaps the cancelled event", d)
		}
		p.update(first, action, 0)
		if d := p.receive(20_000); d.GetMessageId() != "second" {
			t.Fatalf("after %s: %v", action, d)
		}
	}
}

func TestRedrivenAndCancelledEventKeepsItsKeyUnderANewLeader(t *testing.T) {
	o := testOptions(t.TempDir())
	n := start(t, o)
	p := &polled{Client: connect(t, n), t: t, ctx: t.Context()}
	p.events = almanacv1.NewEventsClient(rawConnection(t, n.Address()))
	key := []byte("k")
	ref := client.EventRef{MessageID: "first", OrderingKey: key}
	p.check(p.Events.CreateTopic(p.ctx, "t", client.TopicOptions{}))
	p.check(p.Groups.Create(p.ctx, &almanacv1.GroupsCreateRequest{Topic: "t", Group: "g",
		Policy: &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED}}))
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "first", OrderingKey: key}))
	stale := p.receive(60_000)
	p.want(stale, "GIVE_UP", 0, almanacv1.AckOutcome_ACK_OUTCOME_DEAD)
	p.check(nil, p.Jobs.Retry(p.ctx, "t", "g", ref))
	d := p.receive(60_000)
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{OrderingKey: key}))
	p.check(p.Events.Cancel(p.ctx, "t", ref))
	p.update(stale, "ACK", 0)
	if next := p.receive(500); next != nil {
		t.Fatalf("an ack from before the redrive has freed the key for %v", next)
	}
	stop(n)
	p.events = almanacv1.NewEventsClient(rawConnection(t, start(t, o).Address()))
	p.want(d, "EXTEND", 60_000, almanacv1.AckOutcome_ACK_OUTCOME_ALREADY)
}

// A redrive and a replay restart the attempt numbers.
func TestEarlierDeliveriesCannotActOnARedrivenEvent(t *testing.T) {
	p := startPolled(t, 1, 0, &almanacv1.GroupPolicy{})
	old := p.deliveries[0]
	for range 2 {
		p.want(old, "GIVE_UP", 0, almanacv1.AckOutcome_ACK_OUTCOME_DEAD)
		p.check(nil, p.Jobs.Retry(p.ctx, "t", "g", client.EventRef{MessageID: "0"}))
		current := p.receive(60_000)
		for action, ms := range map[string]int64{"EXTEND": 60_000, "NACK": 0, "RELEASE": 0, "ACK": 0} {
			p.want(old, action, ms, almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED)
		}
		p.want(current, "EXTEND", 60_000, extended)
		old = current
	}
	p.want(old, "ACK", 0, almanacv1.AckOutcome_ACK_OUTCOME_DONE)
}

// The release of attempt 0 would store a retry entry that no leader can read.
func TestDeliveryIDWithoutAttemptIsRejected(t *testing.T) {
	p := startPolled(t, 1, 0, &almanacv1.GroupPolicy{})
	id, err := apimsg.ParseDeliveryID(p.deliveries[0].GetId())
	p.check(id, err)
	id.Attempt = 0
	if got := p.update(&almanacv1.Delivery{Id: id.String()}, "RELEASE", 0); got.GetError() == nil {
		t.Error(got)
	}
}

// The event can return before the previous snooze is confirmed.
func TestWorkSendsEverySnooze(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
	done := make(chan uint32, 1)
	p.work(client.WorkOptions{Concurrency: 4}, func(_ context.Context, e *client.Event) error {
		if e.Attempt < 300 {
			return client.Snooze(0)
		}
		done <- e.Failures
		return nil
	})
	select {
	case failures := <-done:
		if failures > 0 {
			t.Errorf("%d snoozes counted as failures", failures)
		}
	case <-p.ctx.Done():
		t.Error("a snooze was lost")
	}
}

func TestLateNackDoesNotEndALaterDelivery(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
	s, err := p.Events.Subscribe(p.ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	p.check(s, err)
	p.check(s.Next(p.ctx))
	p.check(nil, s.Close(p.ctx))
	current := p.receive(60_000)
	id, err := apimsg.ParseDeliveryID(current.GetId())
	p.check(id, err)
	id.Attempt--
	p.want(&almanacv1.Delivery{Id: id.String()}, "GIVE_UP", 0, almanacv1.AckOutcome_ACK_OUTCOME_ALREADY)
	p.want(current, "ACK", 0, almanacv1.AckOutcome_ACK_OUTCOME_DONE)
}

func TestRefusedAckOfACancelledEventFreesItsKey(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})
	key := []byte("k")
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "first", OrderingKey: key},
		client.NewEvent{MessageID: "second", OrderingKey: key}))
	s, err := p.Events.Subscribe(p.ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	p.check(s, err)
	defer func() { _ = s.Close(p.ctx) }()
	ctx, stop := context.WithCancel(p.ctx)
	defer stop()
	p.check(nil, p.Events.Consume(ctx, s, 1, func(_ *client.Tx, events []*client.Event) error {
		if events[0].MessageID == "second" {
			stop()
		}
		_, err := p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: "first", OrderingKey: key})
		return err
	}))
	if p.ctx.Err() != nil {
		t.Error("the key has stayed blocked")
	}
}

// A node that stops alone has no successor to hand its deliveries to.
func TestPolledEventSurvivesRestartOfOnlyNode(t *testing.T) {
	o := testOptions(t.TempDir())
	n := start(t, o)
	p := &polled{Client: connect(t, n), t: t, ctx: t.Context()}
	p.events = almanacv1.NewEventsClient(rawConnection(t, n.Address()))
	p.check(p.Events.CreateTopic(p.ctx, "t", client.TopicOptions{}))
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
	d := p.receive(60_000)
	stop(n)
	p.events = almanacv1.NewEventsClient(rawConnection(t, start(t, o).Address()))
	if again := p.receive(500); again != nil {
		t.Fatalf("%v was delivered again", again)
	}
	p.want(d, "ACK", 0, almanacv1.AckOutcome_ACK_OUTCOME_DONE)
}

func (p *polled) work(o client.WorkOptions, handler func(context.Context, *client.Event) error) (stop func()) {
	ctx, cancel := context.WithCancel(p.ctx)
	var done sync.WaitGroup
	o.Topic, o.Group = "t", "g"
	done.Go(func() {
		if err := p.Events.Work(ctx, o, handler); err != nil {
			p.t.Error(err)
		}
	})
	stop = func() { cancel(); done.Wait() }
	p.t.Cleanup(stop)
	return stop
}

func TestWorkSettlesByTheHandlersResult(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{BackoffMs: new(int64(1))})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
	runs := make(chan string, 10)
	stop := p.work(client.WorkOptions{}, func(_ context.Context, e *client.Event) error {
		runs <- fmt.Sprint(e.Attempt, e.Failures)
		switch e.Attempt {
		case 1:
			return fmt.Errorf("wrapped: %w", client.Snooze(time.Millisecond))
		case 2:
			panic("broken")
		case 3:
			return errors.New("failed \xff")
		}
		return client.GiveUp(errors.New("hopeless"))
	})
	for _, want := range []string{"1 0", "2 0", "3 1", "4 2"} {
		if got := <-runs; got != want {
			t.Fatalf("the attempt and the failures are %s, want %s", got, want)
		}
	}
	stop()
	var errs []string
	for j, err := range p.Jobs.List(p.ctx, &almanacv1.JobsListRequest{
		Topic: "t", Group: "g", State: almanacv1.JobState_JOB_STATE_DEAD,
	}) {
		p.check(j, err)
		errs = append(errs, j.GetError())
	}
	if fmt.Sprint(errs) != "[hopeless]" {
		t.Errorf("the dead letters have the errors %q", errs)
	}
}

func TestWorkCancelsTheHandlerOfACancelledEvent(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Groups.Alter(p.ctx, &almanacv1.GroupsAlterRequest{
		Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(3000))},
	}))
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "job"}))
	ended := make(chan error, 10)
	p.work(client.WorkOptions{}, func(ctx context.Context, _ *client.Event) error {
		_, err := p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: "job"})
		<-ctx.Done()
		ended <- errors.Join(err, context.Cause(ctx))
		return ctx.Err()
	})
	if err := <-ended; err.Error() != client.ErrEventLost.Error() {
		t.Error(err)
	}
}

// A worker takes no more events than it can run. While it stops, it leaves new events to other
// members, and a job that it interrupts does not count as failed.
func TestWorkStopsGracefully(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}, client.NewEvent{}, client.NewEvent{}))
	started := make(chan bool, 10)
	stop := p.work(client.WorkOptions{Concurrency: 2, StopTimeout: time.Millisecond},
		func(ctx context.Context, _ *client.Event) error {
			started <- true
			<-ctx.Done()
			return ctx.Err()
		})
	<-started
	<-started
	if d := p.receive(60_000); d == nil || len(started) > 0 {
		t.Fatalf("the third event is %v, and the worker has started %d more", d, len(started))
	}
	stop()
	for range 2 {
		if d := p.receive(60_000); d == nil || d.GetFailures() > 0 {
			t.Errorf("an interrupted job returns as %v", d)
		}
	}
}

// The node ends a stream when its login token expires. The worker logs in again, and keeps its job.
func TestWorkerKeepsItsJobWhenItsLoginExpires(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Access.CreateUser(p.ctx, &almanacv1.CreateUserRequest{
		User: &almanacv1.User{Name: "ann", Grants: []string{"subscribe:t"}}, Password: "long enough",
	}))
	root := showing(t, p.node, tokenFor(p.ctx, t, p.Client, "first", "root"))
	p.check(root.Access.Set(p.ctx, true))
	var streams atomic.Int32
	shortLogins := grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, request, reply any, c *grpc.ClientConn, call grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		if login, ok := request.(*almanacv1.LoginRequest); ok {
			login.LastsMs = 2000
		}
		return call(ctx, method, request, reply, c, o...)
	})
	countStreams := grpc.WithChainStreamInterceptor(func(
		ctx context.Context, d *grpc.StreamDesc, c *grpc.ClientConn, method string, open grpc.Streamer,
		o ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if method == almanacv1.Events_Subscribe_FullMethodName {
			streams.Add(1)
		}
		return open(ctx, d, c, method, o...)
	})
	ann, err := client.Open(p.ctx, client.Options{
		Endpoints: []string{p.node.Address()}, User: "ann", Password: "long enough",
		DialOptions: []grpc.DialOption{shortLogins, countStreams},
	})
	p.check(ann, err)
	t.Cleanup(func() { _ = ann.Close() })
	p.check(root.Events.Publish(p.ctx, "t", client.NewEvent{}))
	var runs atomic.Int32
	for i, c := range []*client.Client{ann, root} {
		worker := polled{Client: c, t: t, ctx: p.ctx}
		worker.work(client.WorkOptions{StopTimeout: time.Millisecond}, func(ctx context.Context, _ *client.Event) error {
			runs.Add(1)
			<-ctx.Done()
			return ctx.Err()
		})
		poll.True(t, "the job", func() bool { return i > 0 || runs.Load() > 0 })
	}
	before := streams.Load()
	poll.Until(t, time.Minute, "two logins to expire", func(context.Context) int32 {
		return max(before+2-streams.Load(), 0)
	})
	if n := runs.Load(); n != 1 {
		t.Errorf("the job has started %d times", n)
	}
}

func TestReleaseIgnoresTheRetryLimit(t *testing.T) {
	p := startPolled(t, 12, 0, &almanacv1.GroupPolicy{})
	p.check(p.Groups.Alter(p.ctx, &almanacv1.GroupsAlterRequest{
		Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{RetryLimit: new(uint32(1))},
	}))
	for _, d := range p.deliveries {
		p.want(d, "RELEASE", 0, retrying)
	}
}

func TestMemberKeepsItsJobWhenTheNodeCutsItsConnection(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.ClientTimeout = 2 * time.Second
	n := start(t, o)
	p := &polled{Client: connect(t, n), t: t, ctx: poll.Context(t, time.Minute)}
	p.events = almanacv1.NewEventsClient(rawConnection(t, n.Address()))
	p.check(p.Events.CreateTopic(p.ctx, "t", client.TopicOptions{Partitions: 1}))
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))

	conn := rawConnection(t, n.Address())
	stream, _ := p.streamOne(almanacv1.NewEventsClient(conn), &almanacv1.SubscribeOpen{MemberId: 1})

	// This call never sends its request. The pings keep the lease until the node cuts the connection.
	p.check(conn.NewStream(p.ctx, &grpc.StreamDesc{}, almanacv1.Events_Receive_FullMethodName))
	ping := &almanacv1.SubscribeRequest_Ping{Ping: &almanacv1.SubscribePing{Token: math.MaxUint64}}
	poll.True(t, "the cut", func() bool { return stream.Send(&almanacv1.SubscribeRequest{Request: ping}) != nil })
	if d := p.receive(2000); d != nil {
		t.Errorf("another member has received %v", d)
	}
}

// The next delivery of an untaken event has the same attempt number.
func TestLateReleaseDoesNotEndAnUnrecordedDelivery(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
	stream, prefetched := p.streamOne(p.events, &almanacv1.SubscribeOpen{MemberId: 1, TellsTaken: true})
	p.check(nil, stream.CloseSend())
	_, next := p.streamOne(p.events, &almanacv1.SubscribeOpen{MemberId: 2, TellsTaken: true})
	p.want(prefetched, "RELEASE", 0, almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED)
	p.want(next, "EXTEND", 60_000, extended)
}

func TestReconnectingMemberDoesNotCreateItsGroup(t *testing.T) {
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	stream, err := p.events.Subscribe(p.ctx)
	p.check(stream, err)
	open := &almanacv1.SubscribeOpen{Topic: "t", Group: "deleted", MemberId: 1, Reconnects: 1}
	p.check(nil, stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}))
	if response, err := stream.Recv(); grpcstatus.Code(err) != codes.NotFound {
		t.Errorf("got %v, %v", response, err)
	}
}

// streamOne opens a stream with one credit, and waits for its delivery.
func (p *polled) streamOne(
	events almanacv1.EventsClient, open *almanacv1.SubscribeOpen,
) (almanacv1.Events_SubscribeClient, *almanacv1.Delivery) {
	stream, err := events.Subscribe(p.ctx)
	p.check(stream, err)
	open.Topic, open.Group = "t", "g"
	open.Start = almanacv1.StartRule_START_RULE_EARLIEST
	open.Credits = 1
	p.check(nil, stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}))
	for {
		response, err := stream.Recv()
		p.check(response, err)
		if list := response.GetDeliveries().GetEvents(); len(list) > 0 {
			return stream, list[0]
		}
	}
}
