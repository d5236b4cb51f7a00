package browser

import (
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// TestRewrittenHistories tests restarts and rewinds. Its parts share a queue, so none may leave a
// job ready.
func TestRewrittenHistories(t *testing.T) {
	browser, c := installed(t), cluster(t)
	w, api, ctx := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	w.check(api.Events.CreateTopic(ctx, "orders", client.TopicOptions{Partitions: 1}))
	w.check(api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: "orders", Group: client.QueueGroup, Policy: &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(600_000))},
	}))
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.restart(api)
	w.rewindFailure(api)
	w.rewindReceive(api)
	w.rewindTimer(api)
	w.refusedRewinds(api)
	w.checkNoBrowserErrors()
}

func (w *window) write(api *client.Client, write *almanacv1.RecordWrite) {
	w.t.Helper()
	response, err := almanacv1.NewRecordsClient(api.Conn()).Write(poll.Context(w.t, time.Minute),
		&almanacv1.RecordsWriteRequest{
			Topic: "orders", Group: client.QueueGroup, Writes: []*almanacv1.RecordWrite{write},
		})
	if err != nil || response.Results[0].Outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_DONE {
		w.t.Fatalf("wrote %v, %v", response, err)
	}
}

// signal sends the signal "say" with each value to a job of showHistory.
func (w *window) signal(api *client.Client, id string, values ...string) {
	w.t.Helper()
	for _, value := range values {
		w.check(almanacv1.NewRecordsClient(api.Conn()).Signal(poll.Context(w.t, time.Minute),
			&almanacv1.RecordsSignalRequest{
				Topic: "orders", Event: &almanacv1.EventRef{MessageId: id, OrderingKey: []byte{0xff}},
				Name: "say", Value: []byte(value),
			}))
	}
}

// retryFrom opens a job's page, expands the row of a call, and presses "Retry from here".
func (w *window) retryFrom(id, call string) {
	w.t.Helper()
	w.goTo(orderPath(id))
	row := fmt.Sprintf(`.steps li[data-id$=%q]`, " "+call)
	w.press(row + " .title button")
	w.press(row + ` [data-action="rewind"]`)
}

const (
	beganSay    = `{"version":1,"began":[{"call":"receive say 0","at":1000,"names":["say"]}]}`
	receivedSay = `{"version":1,"outcomes":[{"call":"receive say 0","signal":0,"name":"say","end":2000}]}`
)

func (w *window) restart(api *client.Client) {
	delivery := w.showHistory(api, "chat", beganSay, receivedSay)
	w.signal(api, "chat", `"first"`, `"second"`)
	w.refreshUntil("#summary", "Unread signals\n1")
	w.shows(`.step[data-state="read"]`, "first")
	w.shows(`.step[data-state="unread"]`, "second")

	w.write(api, &almanacv1.RecordWrite{
		DeliveryId: delivery, Action: almanacv1.RecordAction_RECORD_ACTION_RESTART,
		Value:   []byte(`{"version":2,"restart":{"run":1,"args":{"args":[{"said":"<i>\u202e"}]}}}`),
		Restart: &almanacv1.WorkflowRestart{Steps: 2, Signals: []uint32{0}},
	})
	delivery = w.attempt(api, "orders", client.QueueGroup, []*almanacv1.RecordWrite{
		{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "#1", Value: []byte(
			`{"version":1,"began":[{"call":"sleep <i>pause","at":3000,"until":4000000000000},
			{"call":"receive close 0","at":3001,"names":["close"]}]}`)},
	})
	w.write(api, &almanacv1.RecordWrite{
		DeliveryId: delivery, Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND,
		Suspension: &almanacv1.WorkflowSuspension{Steps: 2, Signals: 1},
	})
	w.refreshUntil("#waits", "Waits for the signal close")
	w.shows("#summary", "Restarts\n1, the last at")
	w.shows("#steps-note", "restarted 1 time.")
	w.shows("#input h2", "Arguments of the last restart")
	w.shows("#input pre", `"said": "<i>\u202e"`)
	w.until(`document.querySelector("main i") === null`)
	w.shows(`.step[data-state="unread"]`, "second")
	w.pictures("workflow-restarted")

	w.goTo("/ui/queue?name=orders&jobs=snoozed")
	w.shows("#list td.waits", "signal close, sleep <i>pause")
	w.pictures("queue-waits")
}

// rewindFailure repairs an order whose function has caught a failure, and has sent an alert.
func (w *window) rewindFailure(api *client.Client) {
	entries := []string{
		`{"version":1,"began":[{"call":"step charge","at":1000}]}`,
		`{"version":1,"outcomes":[{"call":"step charge","value":7,"start":1000,"end":1300}]}`,
		`{"version":1,"began":[{"call":"step ship","at":1300}],"outcomes":[{"call":"step ship",
			"start":1300,"end":1900,"error":{"type":"Error","message":"no carrier"}}]}`,
		`{"version":1,"began":[{"call":"step <i>alert","at":1900}],
			"outcomes":[{"call":"step <i>alert","start":1900,"end":2000}]}`,
	}
	const reason = "Error: no carrier\n    at ship (/app/<i>orders.ts:12:9)\n    at async order (/app/orders.ts:31:5)"
	w.giveUp(api, "orders", w.showHistory(api, "order-10", entries...), reason)
	delivery := w.showHistory(api, "order-1", entries...)
	w.shows(`.step[data-state="failed"]`, "no carrier")
	w.until(`document.querySelector('[data-action="rewind"]') === null`) // The job is running.
	w.giveUp(api, "orders", delivery, reason)
	w.refreshUntil("#error", "no carrier\n    at ship (/app/<i>orders.ts:12:9)\n")
	w.pictures("workflow-failed-step")

	w.press(`[data-action="rewind"]`)
	w.shows("dialog h2", "Retry order-1 from ship?")
	w.until(`document.querySelector("dialog ul").innerText === "step <i>alert"`)
	w.until(`document.querySelector("dialog select, dialog i") === null`)
	w.shows("#status", "Dead")
	w.pictures("question-rewind")
	w.press("dialog .main")
	w.until(dialogClosed)
	w.refreshUntil("#status", "Ready")
	w.shows(`.step[data-state="rewound"]`, "from step ship; discarded step <i>alert")
	w.until(`document.querySelector('.step[data-state="failed"], li[data-id$="alert"], main i') === null`)
	w.shows(`.step[data-state="done"]`, "charge")
	w.shows(`li:has([data-state="rewound"]) + li`, "ship") // The row of the rewound step follows the note.
	w.pictures("workflow-rewound")
	w.goTo(orderPath("order-10")) // A similar ID is another job.
	w.shows("#status", "Dead")
	w.attempt(api, "orders", client.QueueGroup, nil)
}

func (w *window) rewindTimer(api *client.Client) {
	const began = `{"version":1,"began":[{"call":"sleep <i>trial","at":1000,"until":2592001000},
		{"call":"receive go,stop 0","names":["go","stop"],"at":1000,"until":91000}]}`
	w.giveUp(api, "orders", w.showHistory(api, "trial", began), "the workflow differs from its history")
	w.retryFrom("trial", "sleep <i>trial")
	w.shows("dialog", "The sleep <i>trial starts again. It lasts 30 days, and then ends on")
	w.shows("dialog", "The timeout of the wait for go or stop starts again. It lasts 90 s,")
	w.picture("question-rewind-timer")
}

func (w *window) rewindReceive(api *client.Client) {
	for id, drop := range map[string]bool{"kept": false, "dropped": true} {
		delivery := w.showHistory(api, id, beganSay, receivedSay)
		w.signal(api, id, `"poison"`, `"next"`)
		w.giveUp(api, "orders", delivery, "cannot decode the signal")
		w.retryFrom(id, "receive say 0")
		w.shows("dialog select", "Make it unread")
		w.picture("question-rewind-receive")
		unread := 2
		if drop {
			w.until(`document.querySelector("dialog select").selectedIndex = 1, true`)
			unread = 1
		}
		w.press("dialog .main")
		w.until(dialogClosed)
		w.refreshUntil("#steps", "rewound")
		w.shows("#summary", fmt.Sprint("Unread signals\n", unread))
		w.until(fmt.Sprintf(`document.querySelector("#steps").innerText.includes("poison") !== %t`, drop))
		w.attempt(api, "orders", client.QueueGroup, nil)
	}
}

func (w *window) refusedRewinds(api *client.Client) {
	w.giveUp(api, "orders", w.showHistory(api, "cancelled", beganSay,
		`{"version":1,"outcomes":[{"cancel":true,"end":2000}]}`), "the refund has failed")
	w.retryFrom("cancelled", "receive say 0")
	w.shows("dialog", "has since seen a cancel")
	w.until(`document.querySelector("dialog .main") === null`)
	w.picture("rewind-refused")
	w.press("dialog button")
	w.until(dialogClosed)

	w.suspend(api, w.showHistory(api, "parent", `{"version":1,"began":[{"call":"children c","at":1000}],
		"published":{"call":"children c","queue":"q","idPrefix":"p","hashes":["a"]}}`))
	w.retryFrom("parent", "children c")
	w.shows("dialog", "may still be running: children c")

	// The node would accept this rewind, but the user has not seen the receive that it takes back.
	w.suspend(api, w.showHistory(api, "moving", beganSay))
	w.retryFrom("moving", "receive say 0")
	w.shows("dialog", "No other step")
	w.signal(api, "moving", "1")
	w.giveUp(api, "orders", w.attempt(api, "orders", client.QueueGroup, []*almanacv1.RecordWrite{
		{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "#1", Value: []byte(receivedSay)},
	}), "failed")
	w.press("dialog .main")
	w.shows("dialog .fail", "has continued meanwhile")
}
