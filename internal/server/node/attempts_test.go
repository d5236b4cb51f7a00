package node

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func (p *polled) describe(id string) *almanacv1.JobRecord {
	p.t.Helper()
	r, err := p.records().Describe(p.ctx, &almanacv1.RecordsDescribeRequest{
		Topic: "t", Group: "g", Event: &almanacv1.EventRef{MessageId: id}, AnyOrderingKey: true,
	})
	p.check(r, err)
	return r.Record
}

// receiveAs polls one event under a worker's name.
func (p *polled) receiveAs(worker string) *almanacv1.Delivery {
	p.t.Helper()
	for {
		r, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Member: worker})
		p.check(r, err)
		if len(r.Events) > 0 {
			return r.Events[0]
		}
	}
}

// wantAttempts waits for a job's attempts, each given as its outcome, worker and error.
func (p *polled) wantAttempts(id string, want ...string) {
	p.t.Helper()
	poll.Until(p.t, 30*time.Second, "the attempts of "+id, func(context.Context) error {
		var got []string
		previousMS := int64(1)
		for _, a := range p.describe(id).Attempts {
			running := a.Outcome == almanacv1.AttemptOutcome_ATTEMPT_OUTCOME_RUNNING
			if a.StartedMs < previousMS || (a.EndedMs < a.StartedMs) != running {
				return fmt.Errorf("the attempt %v has wrong times", a)
			}
			previousMS = a.StartedMs
			outcome := strings.TrimPrefix(a.Outcome.String(), "ATTEMPT_OUTCOME_")
			got = append(got, strings.TrimSpace(outcome+" "+a.Worker+" "+a.Error))
		}
		if fmt.Sprintf("%q", got) != fmt.Sprintf("%q", want) {
			return fmt.Errorf("they are %q, want %q", got, want)
		}
		return nil
	})
}

func (p *polled) wantReason(id, want string) {
	p.t.Helper()
	poll.Until(p.t, 30*time.Second, "the reason of "+id, func(context.Context) error {
		if got := p.describe(id); got.WaitsFor.String() != "WAIT_REASON_"+want {
			return fmt.Errorf("the job is %v, want %s", got, want)
		}
		return nil
	})
}

func (p *polled) publishJob(id, key string) {
	p.t.Helper()
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: id, OrderingKey: []byte(key)}))
}

func TestDescribeListsAttemptsOfPolls(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{BackoffMs: new(int64(1))})
	p.publishJob("a", "")
	p.settle(nackOf(p.receiveAs("ada").Id, "boom", 1))
	p.update(p.receiveAs("bob"), "EXTEND", 1)
	history := []string{"FAILED ada boom", "MISSED_DEADLINE bob no ack came before the deadline"}
	p.wantAttempts("a", history...)

	// The history outlasts a split, a death, a retry and a new step.
	d := p.receiveAs("cy")
	p.check(p.cluster.Split(p.ctx, &almanacv1.SplitRequest{Topic: "t", Partition: 1 + d.Partition/2*2}))
	p.wantAttempts("a", append(history, "RUNNING cy")...)
	p.update(d, "GIVE_UP", 0)
	history = append(history, "FAILED cy")
	p.wantAttempts("a", history...)
	p.retryDead()
	d = p.receiveAs("dee")
	p.write(&almanacv1.RecordWrite{DeliveryId: d.Id, Action: stepAction, Name: "s"})
	p.update(d, "SNOOZE", 1)
	p.wantAttempts("a", append(history, "SNOOZED dee")...)
	d = p.receiveAs("eve")
	p.wantAttempts("a", append(history, "RUNNING eve")...)
	p.write(&almanacv1.RecordWrite{DeliveryId: d.Id, Action: finishAction})
	p.wantAttempts("a", append(history, "SUCCEEDED eve")...)
}

func (p *polled) retryDead() {
	p.t.Helper()
	stream, err := almanacv1.NewDeadLettersClient(p.Conn()).Redrive(p.ctx,
		&almanacv1.DeadLettersRedriveRequest{Select: &almanacv1.DeadLetterSelection{Topic: "t", Group: "g"}})
	for err == nil {
		_, err = stream.Recv()
	}
	if err != io.EOF {
		p.t.Fatal(err)
	}
}

func TestDescribeListsTheAttemptOfEachKindOfEnd(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	start := func(id string, fail bool) *almanacv1.Delivery {
		p.publishJob(id, "")
		if fail {
			p.settle(nackOf(p.receiveAs("ada").Id, "boom", 1))
		}
		return p.receiveAs("bob")
	}
	p.settle(ackOf(start("plain", false).Id))
	p.wantAttempts("plain")

	p.settle(ackOf(start("acked", true).Id))
	p.wantAttempts("acked", "FAILED ada boom", "SUCCEEDED bob")

	d := start("committed", true)
	ack := &almanacv1.TxnAck{Topic: "t", Group: "g", DeliveryIds: []string{d.Id}}
	p.check(almanacv1.NewTransactionsClient(p.Conn()).Commit(p.ctx,
		&almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Ack{Ack: ack}}}}))
	p.wantAttempts("committed", "FAILED ada boom", "SUCCEEDED bob")

	d = start("cancelled", false)
	p.check(p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: "cancelled"}))
	p.settle(nackOf(d.Id, "aborted", 0))
	p.wantAttempts("cancelled", "CANCELLED bob")

	p.write(&almanacv1.RecordWrite{DeliveryId: start("finished", false).Id, Action: finishAction})
	p.wantAttempts("finished", "SUCCEEDED bob")
}

// The stream reports no progress before its nack, so the leader must know its name beforehand.
func TestDescribeListsAttemptsOfStreams(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.publishJob("a", "")
	ctx, crash := context.WithCancel(p.ctx)
	defer crash()
	stream, err := p.events.Subscribe(ctx)
	p.check(stream, err)
	open := &almanacv1.SubscribeOpen{Topic: "t", Group: "g", Credits: 2, TellsTaken: true, Member: "ada"}
	p.check(nil, stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}))
	next := func() *almanacv1.Delivery {
		for {
			m, err := stream.Recv()
			p.check(m, err)
			if events := m.GetDeliveries().GetEvents(); len(events) > 0 {
				return events[0]
			}
		}
	}
	d := next()
	nacks := &almanacv1.SubscribeNacks{Nacks: []*almanacv1.Nack{{
		Partition: d.Partition, Generation: d.Generation, Positions: []*almanacv1.Position{d.Position},
		Attempts: []uint32{d.Attempt}, DelayMs: 1, Error: "boom",
	}}}
	p.check(nil, stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Nacks{Nacks: nacks}}))
	next()
	crash()
	p.wantAttempts("a", "FAILED ada boom", "LOST ada the member went away without an ack")
}

func TestDescribeSaysWhyAJobWaits(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0,
		&almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED, MaxAttempts: new(uint32(2))})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "later", Delay: time.Hour}))
	p.wantReason("later", "DUE_TIME")
	p.publishJob("first", "k")
	p.publishJob("second", "k")
	p.wantReason("second", "NO_WORKER")

	d := p.receiveAs("ada")
	p.wantReason("first", "UNSPECIFIED")
	p.wantReason("second", "KEY")
	p.settle(nackOf(d.Id, "boom", 1))
	p.wantReason("first", "BUSY_WORKERS")
	p.update(p.receiveAs("ada"), "NACK", 0)
	p.wantReason("second", "DEAD_KEY")

	p.retryDead()
	p.settle(nackOf(p.receiveAs("ada").Id, "boom", 600_000))
	p.wantReason("first", "BACKOFF")
	p.wantReason("second", "KEY")
	p.check(almanacv1.NewGroupsClient(p.Conn()).Alter(p.ctx,
		&almanacv1.GroupsAlterRequest{Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{Paused: new(true)}}))
	p.wantReason("second", "PAUSE")
}

func TestDescribeNamesTheLimitThatHoldsBackAJob(t *testing.T) {
	t.Parallel()
	for reason, policy := range map[string]*almanacv1.GroupPolicy{
		"CONCURRENCY_LIMIT": {MaxInFlight: new(uint32(1))},
		"RATE_LIMIT":        {RateEvents: new(0.001)},
	} {
		p := startPolled(t, 1, 0, policy)
		for i := range 4 { // Some are in the other range.
			p.publishJob(fmt.Sprint("job", i), "")
		}
		ctx, cancel := context.WithCancel(p.ctx)
		polled := make(chan struct{})
		go func() {
			defer close(polled)
			for ctx.Err() == nil {
				_, _ = p.events.Receive(ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Max: 10})
			}
		}()
		for i := range 4 {
			p.wantReason(fmt.Sprint("job", i), reason)
		}
		cancel()
		<-polled
	}
}
