package browser

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/demoshop"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// serveShop runs the demo's worker until the test ends or calls `stop`.
func serveShop(t *testing.T, api *client.Client) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := demoshop.Serve(ctx, api); ctx.Err() == nil {
			t.Errorf("the worker has stopped: %v", err)
		}
	}()
	stop = func() {
		cancel()
		<-stopped
	}
	t.Cleanup(stop)
	return stop
}

func orderPath(id string) string { return "/ui/job?queue=orders&id=" + id }

func TestWorkflows(t *testing.T) {
	browser, c := installed(t), cluster(t)
	w, api, ctx := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	stop := serveShop(t, api)
	w.check(nil, demoshop.PlaceOrders(ctx, api, func(_, _ string) {}))
	w.check(api.Events.CreateTopic(ctx, "no queue", client.TopicOptions{Partitions: 1}))
	w.check(api.Events.Publish(ctx, "orders", client.NewEvent{
		MessageID: "broken", Payload: []byte("{"), Headers: []client.Header{{Name: "task", Value: []byte("pack")}},
	}))
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.goTo(orderPath(demoshop.Waiting))
	w.refreshUntil("#waits", "the signal keep or return. The timeout is in")
	w.refreshUntil("#status", "Waiting")
	w.until(`document.querySelector("#error").hidden`)
	w.pictures("workflow-waiting")

	// Beside a dead job, the waiting workflow does not count as failed.
	w.goTo("/ui/")
	w.refreshUntil("#failing tbody", "orders\t0\t1")
	w.shows("#nodes", "No backup has been recorded")
	w.pictures("now-queue")
	w.press(`nav a[href="/ui/queues"]`)
	w.shows("#count", "1 queue")
	w.refreshUntil("#queues", "0\t0\t0\t1\t0\t1")
	w.pictures("queues")

	// The released URL of the group opens the queue's page.
	w.goTo(groupPath("orders", client.QueueGroup))
	w.shows("h1", "orders")
	w.shows("nav [aria-current]", "Queues")
	w.shows(`[data-tab="snoozed"] .value`, "1")
	w.press(`[data-tab="succeeded"]`)
	w.rows(8)
	w.pictures("queue-succeeded")
	w.enter("#search", "task:order")
	w.rows(2)
	w.shows("#deleted-events:not([hidden])", "filters by task, key or header omit it")
	w.pictures("queue-filtered")

	w.enter("#search", demoshop.Refunded)
	w.press("#search")
	w.shows("#output", "refunded, because no carrier")
	w.shows("#input", `"city": "Atlantis"`)
	w.shows(`.step[data-state="failed"]`, "failed after 3 attempts")
	w.until(`{ const [charge, , refund] = [...document.querySelectorAll(".step[data-state=done] .bar")]
		.map(bar => bar.getBoundingClientRect()); charge.width > 0 && charge.right < refund.left }`)
	w.press(`.step[data-state="failed"] button`)
	w.shows(".steps pre", "no carrier serves Atlantis")
	w.pictures("workflow-refunded")

	w.press("a.child")
	w.shows("#output", "parcel with a lamp")
	w.until(`document.querySelectorAll(".steps .point").length === 2`)
	w.pictures("task-child")
	w.press(`#summary a[href^="/ui/job"]`)
	w.shows("h1", demoshop.Refunded)

	// Without a worker, a cancelled workflow cannot clean up.
	stop()
	w.goTo("/ui/queue?name=orders&jobs=snoozed")
	w.shows("#choice", "State: waiting")
	w.pictures("queue-waiting")
	w.press(`[data-change="cancel"]`)
	w.shows("dialog select", "clean up first")
	w.picture("question-cancel")
	w.press("dialog .main")
	w.shows("#bulk-status", "1 workflow is cleaning up")
	w.press(`[data-tab="ready"]`)
	w.shows("#list .badge", "Cancelling")
	w.press("#list a")
	w.shows("#status", "Cancelling")
	w.pictures("workflow-cancelling")
	w.press(`[data-action="force"]`)
	w.press("dialog .main")
	w.shows("#status", "Cancelled")
	w.shows(`#summary a[href*="jobs=all"]`, "order")

	// A purged job must not look as if it had succeeded.
	w.goTo(orderPath("broken"))
	w.press(`[data-action="purge"]`)
	w.press("dialog .main")
	w.refreshUntil("#waits", "dead and then purged")
	w.shows("#status", "Outcome Unknown")
	w.pictures("task-purged")

	w.fanOut(api)
	w.lostRace(api)
	w.histories(api)
	w.lateCancels(api)
	w.expiredJobs(api)
	w.pausedQueue()
	w.checkNoBrowserErrors()
}

// showHistory starts a workflow with these entries, and opens its page.
func (w *window) showHistory(api *client.Client, id string, entries ...string) (deliveryID string) {
	w.check(api.Events.Publish(poll.Context(w.t, time.Minute), "orders", client.NewEvent{
		MessageID: id, OrderingKey: []byte{0xff},
		Headers: []client.Header{{Name: "task", Value: []byte("almanac.workflow/<i>")}},
	}))
	var writes []*almanacv1.RecordWrite
	for n, entry := range entries {
		writes = append(writes, &almanacv1.RecordWrite{
			Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: fmt.Sprint("#", n), Value: []byte(entry),
		})
	}
	deliveryID = w.attempt(api, "orders", client.QueueGroup, writes)
	w.goTo(orderPath(id))
	return deliveryID
}

func (w *window) giveUp(api *client.Client, queue, deliveryID, reason string) {
	ctx := poll.Context(w.t, time.Minute)
	w.check(almanacv1.NewEventsClient(api.Conn()).UpdateDeliveries(ctx, &almanacv1.UpdateDeliveriesRequest{
		Topic: queue, Group: client.QueueGroup, Updates: []*almanacv1.DeliveryUpdate{
			{Id: deliveryID, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, Error: reason},
		},
	}))
}

// suspend lets a workflow with one entry wait without a timeout.
func (w *window) suspend(api *client.Client, deliveryID string) {
	ctx := poll.Context(w.t, time.Minute)
	w.check(almanacv1.NewRecordsClient(api.Conn()).Write(ctx, &almanacv1.RecordsWriteRequest{
		Topic: "orders", Group: client.QueueGroup, Writes: []*almanacv1.RecordWrite{{
			DeliveryId: deliveryID, Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND,
			Suspension: &almanacv1.WorkflowSuspension{Steps: 1},
		}},
	}))
}

// fanOut tests a parent whose first five children have succeeded. The sixth is dead.
func (w *window) fanOut(api *client.Client) {
	const queue = "parts"
	ctx := poll.Context(w.t, time.Minute)
	w.check(api.Events.CreateTopic(ctx, queue, client.TopicOptions{Partitions: 1}))
	w.check(api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: queue, Group: client.QueueGroup}))
	for i := range 7 {
		w.check(api.Events.Publish(ctx, queue, client.NewEvent{MessageID: fmt.Sprint("f-", i)}))
		if i < 5 {
			w.attempt(api, queue, client.QueueGroup,
				[]*almanacv1.RecordWrite{{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: []byte("1")}})
		} else if i == 5 {
			w.giveUp(api, queue, w.attempt(api, queue, client.QueueGroup, nil), "torn")
		}
	}
	w.suspend(api, w.showHistory(api, "fan", `{"version":1,"began":[{"call":"children c","at":1000}],
		"published":{"call":"children c","queue":"parts","idPrefix":"f","hashes":["a","b","c","d","e","f","g"]}}`))
	w.refreshUntil("#status", "Waiting")
	w.refreshUntil("#waits", "Waits for 1 of 7 children in c; 1 is dead.")
	w.shows(`.step[data-state="dead"]`, "with 1 dead child")
	w.until(`[...document.querySelectorAll("a.child")].map(a => a.text.at(-1)).join("") === "56012"`)
	w.until(`document.querySelector(".shortened") === null`)
	w.pictures("workflow-children")

	w.check(api.Groups.Alter(ctx, &almanacv1.GroupsAlterRequest{
		Topic: queue, Group: client.QueueGroup, Policy: &almanacv1.GroupPolicy{Paused: new(true)},
	}))
	w.press(`a.child[title="f-6"]`)
	w.shows("#waits", "The queue is paused")
}

// lostRace tests a workflow that has abandoned its wait for x, and now waits for y.
func (w *window) lostRace(api *client.Client) {
	w.suspend(api, w.showHistory(api, "race", `{"version":1,"began":[
		{"call":"receive x 0","at":1000,"names":["x"]},{"call":"receive y 0","at":2000,"names":["y"]}]}`))
	w.press(`[data-action="signal"]`)
	w.shows("dialog", "waits for y or x")
	w.until(`document.querySelector("dialog [name=Name]").value === ""`)
	w.enter("dialog [name=Name]", "y ")
	w.press("dialog .main")
	w.shows("dialog .fail", `Nothing was sent, because the job does not wait for "y "`)
	w.pictures("signal-mistyped")
	w.goTo("/ui/queue?name=orders&jobs=snoozed&search=id:race")
	w.shows("#list", "no timeout")
}

// histories tests the pages of histories that the demo does not write.
func (w *window) histories(api *client.Client) {
	for id, entry := range map[string]string{"newer": `{"version":2}`, "invalid": `{"version":1,"began":[7]}`} {
		w.showHistory(api, id, entry)
		w.shows("#steps-note", "raw entries")
		w.shows(".steps", entry)
	}

	// The history has the outcomes of children that no longer exist.
	w.showHistory(api, "parent",
		`{"version":1,"published":{"call":"children c","queue":"q","idPrefix":"p","hashes":["a","b"]}}`,
		`{"version":1,"collected":{"call":"children c","results":[{"index":1,"status":"dead","error":"torn"}]}}`)
	w.shows(`.step:has([title="p-1"])`, "dead torn")

	// Short steps stay visible beside a sleep of a week.
	delivery := w.showHistory(api, "week",
		`{"version":1,"began":[{"call":"step <i>","at":1000}]}`,
		`{"version":1,"outcomes":[{"call":"step <i>","value":9007199254740993,"start":1000,"end":1300}]}`,
		`{"version":1,"began":[{"call":"sleep trial","at":1300,"until":604801300}]}`,
		`{"version":1,"outcomes":[{"call":"sleep trial","end":604801300}]}`,
		`{"version":1,"began":[{"call":"step bill","at":604801400}],"outcomes":[{"call":"step bill",
			"start":604801400,"end":604801900,"error":{"type":"Error","message":"<i>declined"}}]}`)
	w.shows(".steps", "9007199254740993")
	w.shows(`.step[data-state="running"]:has(.bar)`, "running after bill")
	w.pictures("workflow-running")
	w.giveUp(api, "orders", delivery, "StepError: <i>declined; the workflow has continued after it")
	w.refreshUntil("#error h2", "Error in step bill")
	w.until(`document.querySelector(".step[data-state=running]") === null`)
	w.until(`[...document.querySelectorAll(".steps .bar")].every(bar => bar.getBoundingClientRect().width > 50)`)
	w.shows("#error", "without another retry")
	w.until(`document.querySelector("main i") === null`)
	w.pictures("workflow-dead")
	w.press(`[data-action="redrive"]`)
	w.shows("dialog", "does not repeat that step")
	w.press("dialog .main")
	w.shows("#status", "Ready")
}
