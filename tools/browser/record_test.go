package browser

import (
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// attempt receives a job, and applies the writes to its record in order.
func (w *window) attempt(api *client.Client, topic, group string, writes []*almanacv1.RecordWrite) (deliveryID string) {
	w.t.Helper()
	ctx := poll.Context(w.t, time.Minute)
	received, err := almanacv1.NewEventsClient(api.Conn()).Receive(ctx,
		&almanacv1.ReceiveRequest{Topic: topic, Group: group})
	if len(received.GetEvents()) != 1 {
		w.t.Fatalf("received %v, %v", received, err)
	}
	for _, write := range writes {
		write.DeliveryId = received.Events[0].Id
		w.check(almanacv1.NewRecordsClient(api.Conn()).Write(ctx,
			&almanacv1.RecordsWriteRequest{Topic: topic, Group: group, Writes: []*almanacv1.RecordWrite{write}}))
	}
	return received.Events[0].Id
}

func TestJobRecord(t *testing.T) {
	const topic, group = "signups", "onboard"
	browser, c := installed(t), cluster(t)
	w, api, ctx := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	w.check(api.Events.CreateTopic(ctx, topic, client.TopicOptions{Partitions: 8}))
	w.check(api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: group}))
	w.check(api.Events.Publish(ctx, topic, client.NewEvent{
		MessageID: "u-17", OrderingKey: []byte("ada"), Headers: []client.Header{
			{Name: "task", Value: []byte("<b>welcome")}, {Name: "almanac-parent", Value: []byte("a%2Fb//3/1000-7")},
		},
	}))
	const step, prefix = almanacv1.RecordAction_RECORD_ACTION_STEP, `"0123456789abcdef0123456789abcdef"`
	w.attempt(api, topic, group, []*almanacv1.RecordWrite{
		{Action: step, Name: "<b>create", Value: []byte(hostileText)},
		{Action: step, Name: "g", Value: []byte(`{"topic":"q","count":1,"keys":{"0":"aw=="},"prefix":` + prefix + `}`)},
		{Action: step, Name: "t", Value: []byte(`{"originalTopic":"q","keys":["aw=="],"idPrefix":` + prefix + `}`)},
		{Action: step, Name: "p", Value: []byte(`{"original_topic":"q","keys":["k"],"prefix":` + prefix + `}`)},
		{Action: almanacv1.RecordAction_RECORD_ACTION_SLEEP, Name: "settle in", DurationMs: new(int64(1))},
		{Action: almanacv1.RecordAction_RECORD_ACTION_PROGRESS, Value: []byte(`"<b>half"`)},
		{Action: almanacv1.RecordAction_RECORD_ACTION_WAIT, Name: "confirmed", DurationMs: new(int64(600_000_000))},
		{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, Awaited: []string{"confirmed"}},
	})

	// A waiting job is no backlog, and the page opens on its tab.
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.goTo(topicPath(topic))
	w.shows("#groups td:nth-child(3)", "0")
	w.shows("#groups td:nth-child(4)", "–")
	w.goTo(groupPath(topic, group))
	w.shows("#oldest", "No backlog")
	w.until(`document.querySelector("#problems").hidden`)
	w.shows("#tabs [aria-pressed=true]", "Waiting")

	w.shows("#list td.task", "<b>welcome")
	w.shows("#list td.waits", "signal confirmed")
	w.enter("#search", "task:other")
	w.shows("#no-jobs", "matches the filters")
	w.enter("#search", "task:<b>welcome")
	w.rows(1)

	w.press("#list a")
	w.shows("#waits", "the signal confirmed. The timeout is in 6.9 days")
	w.shows("#summary", "<b>half")
	w.shows(".steps", shownText)
	w.until(`document.querySelector("main b:not(#waits p > b), main script") === null`)
	w.shows(`#summary a[href="/ui/job?queue=a%2Fb&at=3%2F1000-7"]`, "3/1000-7")
	w.until(`document.querySelectorAll('a.child[href$="cdef-0&key=k"]').length === 3`)
	w.pictures("record-waiting")

	// The dialog suggests the awaited signal, and accepts only JSON.
	w.press(`[data-action="signal"]`)
	w.enter(`dialog [name^="Value"]`, "pro")
	w.press("dialog .main")
	w.shows("dialog .fail", "must be JSON")
	w.picture("record-signal")
	w.enter(`dialog [name^="Value"]`, `{"plan":"pro"}`)
	w.press("dialog .main")
	w.until(dialogClosed)
	w.shows(".steps", "received")
	w.shows(`.step[data-state="read"]`, "confirmed")
	w.press(`[data-action="signal"]`)
	w.enter(`dialog [name="Name"]`, "confirmed")
	w.press("dialog .main")
	w.shows("dialog .fail", "does not wait for")
	w.choose("dialog .consent input")
	w.press("dialog .main")
	w.shows("dialog .fail", "already has a signal")
	w.goTo(groupPath(topic, group))
	w.refreshUntil("#oldest", "1 job could run now")

	// The search finds a job that has ended, without its ordering key.
	w.attempt(api, topic, group,
		[]*almanacv1.RecordWrite{{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: []byte(`{"id":42}`)}})
	w.enter("#search", "u-17")
	w.shows("#by-id", "Succeeded")
	w.pictures("search-id")
	w.press("#by-id a")
	w.shows("#output", `"id": 42`)
	w.shows(".steps li:last-child", `{"plan":"pro"}`)
	w.until(`document.querySelector("#changes button") === null`)

	// Retention would take minutes to delete the event, so the page's request is redirected.
	const loseEvent = `{ const send = fetch;
		fetch = (url, o) => send(url, url.endsWith("/Get") ? { ...o, body: o.body.replace("signups", "gone") } : o);
		true }`
	w.until(loseEvent)
	w.refreshUntil("#input", "Retention has deleted")
	w.shows("#output", `"id": 42`)
	w.goTo(topicPath(topic))
	w.shows("#groups", group)
	w.until(loseEvent)
	w.enter("#find", "u-17 key:ada")
	w.press("#look button")
	w.shows("#facts", "The event no longer exists")
	w.press("#facts a")
	w.shows("#output", `"id": 42`)

	// A job without an ID has a page too. After a cancel of a pending job, only its ID remains.
	for id, want := range map[string]string{"": "no such job", "later": "Cancelled"} {
		w.check(api.Events.Publish(ctx, topic, client.NewEvent{MessageID: id, Delay: time.Hour}))
		w.goTo(groupPath(topic, group) + "&jobs=pending")
		w.rows(1)
		w.press("#list a")
		w.shows("#waits", "Falls due in ")
		w.press(`[data-action="cancel"]`)
		w.press("dialog .main")
		w.shows(".head", want)
	}
	w.checkNoBrowserErrors()
}
