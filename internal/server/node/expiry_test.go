package node

import (
	"fmt"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const (
	hourMS     = 3600 * 1000
	jobExpired = almanacv1.JobState_JOB_STATE_EXPIRED
)

func withHeader(id, name string, value any) client.NewEvent {
	return client.NewEvent{MessageID: id, Headers: []client.Header{{Name: name, Value: fmt.Append(nil, value)}}}
}

// receiveOnly polls until it gets a delivery, which must be the only one, and have the ID.
func (p *polled) receiveOnly(id string) *almanacv1.Delivery {
	p.t.Helper()
	r, err := p.events.Receive(p.ctx,
		&almanacv1.ReceiveRequest{Topic: "t", Group: "g", Max: 10, WaitMs: new(int64(60_000))})
	p.check(r, err)
	if len(r.Events) != 1 || r.Events[0].MessageId != id {
		p.t.Fatalf("the poll got %v, want only %q", r.Events, id)
	}
	return r.Events[0]
}

func (p *polled) wantExpired(id string, key []byte) {
	p.t.Helper()
	ref := &almanacv1.EventRef{MessageId: id, OrderingKey: key}
	r, err := p.records().Await(p.ctx,
		&almanacv1.RecordsAwaitRequest{Topic: "t", Group: "g", Events: []*almanacv1.EventRef{ref}})
	p.check(r, err)
	if len(r.Records) != 1 || r.Records[0].Status != almanacv1.JobStatus_JOB_STATUS_CANCELLED || !r.Records[0].Expired {
		p.t.Fatalf("the job %q has ended as %v, want expired", id, r.Records)
	}
}

// In an ordered group, each of the jobs must end before the next one of its key gets its turn.
func TestExpiredJobsEndWithoutRunning(t *testing.T) {
	t.Parallel()
	for _, mode := range []almanacv1.GroupMode{
		almanacv1.GroupMode_GROUP_MODE_SHARED, almanacv1.GroupMode_GROUP_MODE_ORDERED,
	} {
		p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{Mode: mode})
		key := []byte("key")
		var late []client.NewEvent
		var ids []string
		for i := range 20 {
			e := withHeader(fmt.Sprint(i), timeline.HeaderExpires, 1)
			e.OrderingKey = key
			late = append(late, e)
			ids = append(ids, e.MessageID)
		}
		p.check(p.Events.Publish(p.ctx, "t", late...))
		timely := withHeader("timely", timeline.HeaderExpires, hourMS)
		timely.OrderingKey = key
		timely.Delay = 50 * time.Millisecond
		published, err := p.Events.Publish(p.ctx, "t", timely)
		p.check(published, err)
		p.awaitDue(published[0])

		d := p.receiveOnly("timely")
		if d.ExpiresInMs <= 0 || d.ExpiresInMs > hourMS {
			t.Errorf("%v: the delivery expires in %d ms", mode, d.ExpiresInMs)
		}
		for _, id := range ids {
			p.wantExpired(id, key)
		}
		p.write(&almanacv1.RecordWrite{DeliveryId: d.Id, Action: finishAction})
		p.wantSucceeded(inStates(jobExpired), ids)
		p.wantSucceeded(inStates(jobSucceeded), []string{"timely"})

		// An expired job has not done its work, so its ID must not drop a new one.
		p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "0", OrderingKey: key}))
		p.receiveOnly("0")
	}
}

// awaitDue waits until the cluster's clock has reached an event's due time.
func (p *polled) awaitDue(e client.Published) {
	p.t.Helper()
	at := &almanacv1.Position{DueMs: e.Position.DueMS, Sequence: e.Position.Sequence}
	request := &almanacv1.RecordsDescribeRequest{
		Topic: "t", Group: "g", Event: &almanacv1.EventRef{Partition: e.Partition, Handle: at},
	}
	poll.True(p.t, "the event is due", func() bool {
		r, err := p.records().Describe(p.ctx, request)
		p.check(r, err)
		return r.Record.Status != almanacv1.JobStatus_JOB_STATUS_PENDING
	})
}

func TestJobEndsInsteadOfALateRetryUnlessItHasAStep(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	start := func(id string) *almanacv1.Delivery {
		p.check(p.Events.Publish(p.ctx, "t", withHeader(id, timeline.HeaderExpires, hourMS)))
		return p.receiveOnly(id)
	}
	p.settle(nackOf(start("plain").Id, "failed", 1))
	p.settle(nackOf(p.receiveOnly("plain").Id, "failed", 2*hourMS))
	r, err := p.records().Describe(p.ctx,
		&almanacv1.RecordsDescribeRequest{Topic: "t", Group: "g", Event: &almanacv1.EventRef{MessageId: "plain"}})
	p.check(r, err)
	const wantError = "expired before its next attempt: failed"
	if r.Record.Status != almanacv1.JobStatus_JOB_STATUS_DEAD || r.Record.Error != wantError {
		t.Errorf("the job that has failed is %v", r.Record)
	}

	p.update(start("snoozed"), "SNOOZE", 2*hourMS)
	p.wantExpired("snoozed", nil)

	half := start("half done")
	p.write(&almanacv1.RecordWrite{DeliveryId: half.Id, Action: stepAction, Name: "charge"})
	if got := p.settle(nackOf(half.Id, "failed", 2*hourMS)); got != almanacv1.AckOutcome_ACK_OUTCOME_RETRYING {
		t.Fatalf("the nack of a job with a step has the outcome %v", got)
	}
	p.retryNow("half done")
	if d := p.receiveOnly("half done"); d.ExpiresInMs != 0 {
		t.Errorf("a job with a step expires in %d ms", d.ExpiresInMs)
	}

	p.update(start("dead"), "GIVE_UP", 0)
	p.retryNow("dead")
	redriven := p.receiveOnly("dead")
	got := p.settle(nackOf(redriven.Id, "failed", 2*hourMS))
	if redriven.ExpiresInMs != 0 || got != almanacv1.AckOutcome_ACK_OUTCOME_RETRYING {
		t.Errorf("a redriven job expires in %d ms, and its nack has the outcome %v", redriven.ExpiresInMs, got)
	}
}

func TestWorkflowWithAStartingSignalDoesNotExpire(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	for id, start := range map[string][]byte{"signalled": nil, "started": history.NewStart([]byte("[]"))} {
		e := withHeader(id, timeline.HeaderExpires, hourMS)
		e.Headers = append(e.Headers, client.Header{Name: "task", Value: []byte("almanac.workflow/w")})
		p.check(p.Events.Publish(p.ctx, "t", e))
		d := p.receiveOnly(id)
		p.check(p.records().Signal(p.ctx, &almanacv1.RecordsSignalRequest{
			Topic: "t", Event: &almanacv1.EventRef{MessageId: id}, Name: "go", Start: start,
		}))
		outcome := p.settle(nackOf(d.Id, "failed", 2*hourMS))
		if retries := outcome == almanacv1.AckOutcome_ACK_OUTCOME_RETRYING; retries != (start != nil) {
			t.Errorf("the nack of the %s workflow has the outcome %v", id, outcome)
		}
	}
}

func (p *polled) retryNow(id string) {
	p.t.Helper()
	p.check(almanacv1.NewJobsClient(p.Conn()).Retry(p.ctx,
		&almanacv1.JobsRetryRequest{Topic: "t", Group: "g", Event: &almanacv1.EventRef{MessageId: id}}))
}

func TestJobHasItsOwnNumberOfAttempts(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{MaxAttempts: new(uint32(2)), MaxDeliveries: new(uint32(3))})
	for _, attempts := range []int{1, 5} {
		id := fmt.Sprint(attempts)
		p.check(p.Events.Publish(p.ctx, "t", withHeader(id, timeline.HeaderAttempts, attempts)))
		for n := 1; n <= attempts; n++ {
			outcome := p.settle(nackOf(p.receiveOnly(id).Id, "failed", 1))
			if dead := outcome == almanacv1.AckOutcome_ACK_OUTCOME_DEAD; dead != (n == attempts) {
				t.Fatalf("failure %d of %d has the outcome %v", n, attempts, outcome)
			}
		}
	}
}

func TestInvalidJobHeadersAreRefused(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	for _, name := range []string{timeline.HeaderAttempts, timeline.HeaderExpires} {
		repeated := withHeader("", name, 1)
		repeated.Headers = append(repeated.Headers, repeated.Headers...)
		events := []client.NewEvent{repeated}
		for _, value := range []string{"", "0", "-1", "5m", "1.5", " 1", "9000000000000000000"} {
			events = append(events, withHeader("", name, value))
		}
		for _, e := range events {
			var headers []*almanacv1.Header
			for _, h := range e.Headers {
				headers = append(headers, &almanacv1.Header{Name: h.Name, Value: h.Value})
			}
			_, publishErr := p.Events.Publish(p.ctx, "t", e)
			_, txnErr := p.Update(p.ctx, func(tx *client.Tx) error {
				return tx.Publish("t", e)
			})
			_, scheduleErr := almanacv1.NewSchedulesClient(p.Conn()).Put(p.ctx, &almanacv1.SchedulesPutRequest{
				Topic: "t", Name: "s", Definition: &almanacv1.ScheduleDefinition{Cron: "@daily", Headers: headers},
			})
			for _, err := range []error{publishErr, txnErr, scheduleErr} {
				if err == nil || !strings.Contains(err.Error(), name) {
					t.Errorf("%q: %v", e.Headers, err)
				}
			}
		}
	}
}
