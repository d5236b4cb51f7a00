package node

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const cancelAction = almanacv1.RecordAction_RECORD_ACTION_CANCEL

// publishWorkflow publishes a workflow with the ordering key "k".
func (p *polled) publishWorkflow(id string, headers ...client.Header) {
	headers = append(headers, client.Header{Name: "task", Value: []byte("almanac.workflow/order")})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: id, OrderingKey: []byte("k"), Headers: headers}))
}

func workflowRef(id string) *almanacv1.EventRef {
	return &almanacv1.EventRef{MessageId: id, OrderingKey: []byte("k")}
}

// next waits for the next delivery, which must have the ID.
func (p *polled) next(id string) *almanacv1.Delivery {
	p.t.Helper()
	d := p.receive(20_000)
	if d.GetMessageId() != id {
		p.t.Fatalf("received %v, want %q", d, id)
	}
	return d
}

func (p *polled) mustWrite(d *almanacv1.Delivery, w *almanacv1.RecordWrite) {
	p.t.Helper()
	w.DeliveryId = d.Id
	if got := p.write(w)[0]; got.Outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_DONE {
		p.t.Fatalf("%v has the result %v", w, got)
	}
}

func (p *polled) startWorkflow(id string) *almanacv1.Delivery {
	p.publishWorkflow(id)
	d := p.next(id)
	p.mustWrite(d, &almanacv1.RecordWrite{Action: stepAction, Name: "#0"})
	return d
}

func (p *polled) suspend(d *almanacv1.Delivery, s *almanacv1.WorkflowSuspension) {
	p.t.Helper()
	p.mustWrite(d, &almanacv1.RecordWrite{Action: suspendAction, Suspension: s})
	if r := p.summary(d.MessageId); s.UntilMs == 0 && r.Status != almanacv1.JobStatus_JOB_STATUS_SNOOZED {
		p.t.Fatalf("the suspended job is %v", r)
	}
}

func (p *polled) summary(id string) *almanacv1.JobRecord {
	r, err := p.records().Load(p.ctx, &almanacv1.RecordsLoadRequest{
		Topic: "t", Group: "g", Events: []*almanacv1.EventRef{workflowRef(id)}, Summary: true,
	})
	p.check(r, err)
	return r.Records[0]
}

func (p *polled) askToCancel(id string) {
	r, err := p.events.Cancel(p.ctx,
		&almanacv1.EventsCancelRequest{Topic: "t", Events: []*almanacv1.EventRef{workflowRef(id)}})
	p.check(r, err)
	if r.Results[0].Answer != almanacv1.EventAnswer_EVENT_ANSWER_HANDED_OUT {
		p.t.Fatalf("the cancel has the result %v", r)
	}
}

func TestWorkflowIsWokenByEveryChange(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})
	ref := client.EventRef{MessageID: "a", OrderingKey: []byte("k")}
	d := p.startWorkflow("a")
	p.suspend(d, &almanacv1.WorkflowSuspension{Steps: 1})
	p.mustWrite(d, &almanacv1.RecordWrite{Action: stepAction, Name: "#1"})

	p.suspend(p.next("a"), &almanacv1.WorkflowSuspension{Steps: 2})
	p.check(p.Events.SendSignal(p.ctx, "t", ref, "go", 1))

	p.suspend(p.next("a"), &almanacv1.WorkflowSuspension{Steps: 2, Signals: 1})
	p.check(p.Update(p.ctx, func(tx *client.Tx) error { return tx.SendSignal("t", ref, "go", 2) }))

	p.suspend(p.next("a"), &almanacv1.WorkflowSuspension{Steps: 2, Signals: 2})
	p.check(p.Update(p.ctx, func(tx *client.Tx) error { return tx.CancelIfUnfinished("t", ref) }))

	untilMS := p.summary("a").NowMs + 50
	p.suspend(p.next("a"), &almanacv1.WorkflowSuspension{Steps: 2, Signals: 2, Cancelling: true, UntilMs: untilMS})
	p.next("a")
	if r := p.summary("a"); r.NowMs < untilMS || r.SignalCount != 2 || !r.Cancelling || len(r.Steps) > 0 {
		t.Errorf("after %d, the summary is %v", untilMS, r)
	}
}

func TestAwaitCanWaitForTheAttemptOfACancelledJob(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	request := &almanacv1.RecordsAwaitRequest{Topic: "t", Group: "g", WaitMs: new(int64(0))}
	publish := func(id string) {
		p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: id}))
		request.Events = append(request.Events, &almanacv1.EventRef{MessageId: id})
	}
	// The gateway can hold the last job for a moment, and a slow range can miss a response.
	awaitEnded := func(want int) {
		t.Helper()
		poll.Until(t, 30*time.Second, "the ends", func(ctx context.Context) string {
			r, err := p.records().Await(ctx, request)
			p.check(r, err)
			if len(r.Records) != want || r.Incomplete {
				return fmt.Sprintf("%v returns %v, want %d jobs", request, r, want)
			}
			return ""
		})
	}
	var held []*almanacv1.Delivery
	answers := []string{"ACK", "NACK", "RELEASE"}
	for _, id := range answers {
		publish(id)
		held = append(held, p.next(id))
	}
	publish("waiting")
	p.check(p.events.Cancel(p.ctx, &almanacv1.EventsCancelRequest{Topic: "t", Events: request.Events}))
	awaitEnded(4)

	request.AwaitAttempts = true
	for i, answer := range answers {
		p.update(held[i], "EXTEND", 600_000)
		awaitEnded(1 + i)
		p.update(held[i], answer, 0)
	}
	awaitEnded(4)

	request.WaitMs = nil
	if _, err := p.records().Await(p.ctx, request); err == nil || !strings.Contains(err.Error(), "wait_ms") {
		t.Errorf("a long poll returns %v", err)
	}
}

func TestWorkflowKeepsItsDeliveryAndSlotUntilItHasCleanedUp(t *testing.T) {
	t.Parallel()
	for _, policy := range []*almanacv1.GroupPolicy{
		{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED}, {MaxInFlight: new(uint32(1))},
	} {
		p := startPolled(t, 0, 0, policy)
		d := p.startWorkflow("a")
		p.publishWorkflow("b")
		end := &almanacv1.RecordWrite{DeliveryId: d.Id, Action: cancelAction}
		if got := p.write(end)[0]; got.GetError().GetDetail().GetReason() != "invalid_argument" {
			t.Errorf("a worker has cancelled its own job: %v", got)
		}
		awaited, err := p.records().AwaitAll(p.ctx, &almanacv1.RecordsAwaitRequest{
			Topic: "t", Group: "g", Events: []*almanacv1.EventRef{workflowRef("a")}, WaitMs: new(int64(60_000)),
		})
		p.check(awaited, err)
		for range 2 {
			p.askToCancel("a")
			p.want(d, "EXTEND", 600_000, extended)
		}
		if early := p.receive(100); early != nil {
			t.Fatalf("%v overlaps the cleanup", early)
		}
		p.mustWrite(d, end)
		p.next("b")
		var r *almanacv1.RecordsAwaitResponse
		for len(r.GetRecords()) == 0 {
			r, err = awaited.Recv()
			p.check(r, err)
		}
		if r.Records[0].Status != almanacv1.JobStatus_JOB_STATUS_CANCELLED {
			t.Errorf("the job has ended as %v", r)
		}
	}
}

func TestWorkflowsAreCancelledInBulkAndByForce(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	jobs := almanacv1.NewJobsClient(p.Conn())
	p.startWorkflow("running")
	p.want(p.startWorkflow("backoff"), "NACK", 600_000, retrying)
	p.want(p.startWorkflow("ready"), "SNOOZE", 0, retrying)
	p.publishWorkflow("unstarted")
	selector := &almanacv1.JobSelector{
		States: []almanacv1.JobState{
			almanacv1.JobState_JOB_STATE_READY, almanacv1.JobState_JOB_STATE_RUNNING,
			almanacv1.JobState_JOB_STATE_BACKOFF,
		},
		Headers: []*almanacv1.Header{{Name: "task", Value: []byte("order")}},
	}
	cancel := func(force bool, want string) {
		t.Helper()
		request := &almanacv1.JobsChangeRequest{
			Topic: "t", Group: "g", Selector: selector, Action: almanacv1.JobAction_JOB_ACTION_CANCEL, Force: force,
		}
		var changed, cancelling uint64
		for more := true; more; more = len(request.Token) > 0 {
			r, err := jobs.Change(p.ctx, request)
			p.check(r, err)
			changed += r.Changed
			cancelling += r.Cancelling
			request.Token = r.Token
		}
		list, err := jobs.List(p.ctx, &almanacv1.JobsListRequest{Topic: "t", Group: "g", Selector: selector})
		p.check(list, err)
		got := fmt.Sprintf("%d changed, %d cancelling:", changed, cancelling)
		for _, j := range list.Jobs {
			got += fmt.Sprint(" ", j.Cancelling)
		}
		if got != want {
			t.Fatalf("%s, want %s", got, want)
		}
	}
	cancel(false, "1 changed, 3 cancelling: true true true")
	for range 2 { // the jobs "backoff" and "ready"
		if p.receive(20_000) == nil {
			t.Fatal("the cancel has not ended the backoff")
		}
	}

	body := `{"topic": "t", "events": [{"messageId": "running", "orderingKey": "aw=="}], "force": true}`
	url := "http://" + p.node.HTTPAddress() + "/almanac.v1.Events/Cancel"
	r, err := http.NewRequestWithContext(p.ctx, http.MethodPost, url, strings.NewReader(body))
	p.check(r, err)
	r.Header.Set("Content-Type", "application/json")
	r.Close = true
	response, err := http.DefaultClient.Do(r)
	p.check(response, err)
	p.check(nil, response.Body.Close())
	cancel(true, "2 changed, 0 cancelling:")
}

func TestSeedDeterminesTheKeyAndIsNeverShown(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	for _, id := range []string{"a", "b"} {
		p.publishWorkflow(id, client.Header{Name: "almanac-seed", Value: []byte("key/hash/0")},
			client.Header{Name: "almanac-parent", Value: []byte("parent")})
		if h := p.next(id).Headers; len(h) != 2 || h[0].Name != "almanac-parent" {
			t.Errorf("the delivery has the headers %v", h)
		}
		stored, _, err := p.Events.Get(p.ctx, "t", client.EventRef{MessageID: id, OrderingKey: []byte("k")})
		if err != nil || len(stored.Headers) != 2 {
			t.Errorf("the stored event has the headers %v: %v", stored.Headers, err)
		}
		// Outside services store this key, so it must never change.
		if key := p.summary(id).Key; key != "733cbb9593bdea059b7e44e5" {
			t.Errorf("job %s has the key %s", id, key)
		}
	}
}

func TestWorkflowWritesRejectContradictoryFields(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 0, &almanacv1.GroupPolicy{})
	for _, w := range []*almanacv1.RecordWrite{
		{Action: finishAction, Suspension: &almanacv1.WorkflowSuspension{}},
		{Action: suspendAction, Suspension: &almanacv1.WorkflowSuspension{}, Awaited: []string{"a"}},
		{Action: suspendAction, Suspension: &almanacv1.WorkflowSuspension{UntilMs: -1}},
	} {
		w.DeliveryId = p.deliveries[0].Id
		if got := p.write(w)[0]; got.GetError().GetDetail().GetReason() != "invalid_argument" {
			t.Errorf("%v has the result %v", w, got)
		}
	}
}
