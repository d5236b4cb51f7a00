package browser

import (
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestJobRecord(t *testing.T) {
	const topic, group = "signups", "onboard"
	browser, c := installed(t), cluster(t)
	w, api, ctx := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	attempt := func(writes []*almanacv1.RecordWrite) {
		t.Helper()
		received, err := almanacv1.NewEventsClient(api.Conn()).Receive(ctx,
			&almanacv1.ReceiveRequest{Topic: topic, Group: group})
		if len(received.GetEvents()) != 1 {
			t.Fatalf("received %v, %v", received, err)
		}
		for _, write := range writes {
			write.DeliveryId = received.Events[0].Id
			check(almanacv1.NewRecordsClient(api.Conn()).Write(ctx,
				&almanacv1.RecordsWriteRequest{Topic: topic, Group: group, Writes: []*almanacv1.RecordWrite{write}}))
		}
	}
	check(api.Events.CreateTopic(ctx, topic, client.TopicOptions{Partitions: 1}))
	check(api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: group}))
	check(api.Events.Publish(ctx, topic,
		client.NewEvent{MessageID: "u-17", Headers: []client.Header{{Name: "task", Value: []byte("<b>welcome")}}}))
	attempt([]*almanacv1.RecordWrite{
		{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "<b>create", Value: []byte(hostileText)},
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
	w.shows("#tabs [aria-pressed=true]", "Snoozed")

	w.shows("#list td:nth-child(2)", "<b>welcome")
	w.enter("#search", "task:other")
	w.shows("#no-jobs", "No job matches.")
	w.enter("#search", "task:<b>welcome")
	w.rows(1)

	w.press("#list tbody button")
	w.shows(".record dd", "the signal confirmed, for up to 6 days")
	w.shows(".record dd", "<b>half")
	w.shows(".steps", shownText)
	w.until(`document.querySelector("#list b, #list script") === null`)
	w.pictures("record-waiting")

	// The dialog suggests the awaited signal, and accepts only JSON.
	w.press("#signal")
	w.enter(`dialog [name^="Value"]`, "pro")
	w.press("dialog .main")
	w.shows("dialog .fail", "must be JSON")
	w.picture("record-signal")
	w.enter(`dialog [name^="Value"]`, `{"plan":"pro"}`)
	w.press("dialog .main")
	w.until(dialogClosed)
	// The page polls less often after a slow response, so the test triggers the refresh itself.
	w.until(`document.dispatchEvent(new Event("visibilitychange")) &&
		document.querySelector("#oldest").textContent.includes("1 job could run now")`)

	find := func() {
		w.shows("#groups", group)
		w.press("#look button")
	}
	w.goTo(topicPath(topic))
	w.enter("#find", "u-17")
	find()
	w.shows(".steps", "signalled")
	w.press("#signal")
	w.enter(`dialog [name="Name"]`, "confirmed")
	w.press("dialog .main")
	w.shows("dialog .fail", "already has a signal")
	w.press(`dialog [type="button"]`)
	w.until(dialogClosed)

	attempt([]*almanacv1.RecordWrite{{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: []byte(`{"id":42}`)}})
	find()
	w.shows(".record pre", `"id": 42`)
	w.shows(".steps li:last-child", `{"plan":"pro"}`)
	w.until(`document.querySelector("#signal").hidden`)
	w.pictures("record-succeeded")

	// Retention would take minutes to delete the event, so the page's request is redirected.
	w.until(`{ const send = fetch;
		fetch = (url, o) => send(url, url.endsWith("/Get") ? { ...o, body: o.body.replace("u-17", "gone") } : o);
		true }`)
	find()
	w.shows("#facts", "The event no longer exists")
	w.shows(".record pre", `"id": 42`)
	w.checkNoBrowserErrors()
}
