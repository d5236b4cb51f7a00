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

// rows waits until the list of jobs has n rows.
func (w *window) rows(n int) {
	w.t.Helper()
	w.until(fmt.Sprintf(`document.querySelectorAll("#list tr.pick").length === %d`, n))
}

// confirm presses the button of an action in the first row of the list, and confirms its dialog.
func (w *window) confirm(action, title string) {
	w.t.Helper()
	w.press(fmt.Sprintf(`#list tbody tr:first-child [data-action=%q]`, action))
	w.shows("dialog h2", title)
	w.press("dialog .main")
	w.until(dialogClosed)
}

func TestJobs(t *testing.T) {
	browser, c := installed(t), cluster(t)
	w, api, ctx := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	w.check(api.Events.CreateTopic(ctx, hostileName, client.TopicOptions{Partitions: 1}))
	w.check(api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: hostileName, Group: hostileGroup, Policy: &almanacv1.GroupPolicy{
			AckDeadlineMs: new(int64(600_000)), BackoffMs: new(int64(3_600_000)), BackoffMaxMs: new(int64(3_600_000)),
		},
	}))
	member, err := api.Events.Subscribe(ctx,
		client.SubscribeOptions{Topic: hostileName, Group: hostileGroup, Member: "<b>worker"})
	w.check(member, err)
	next := func(id string) *client.Event {
		t.Helper()
		e, err := member.Next(ctx)
		if w.check(e, err); e.MessageID != id {
			t.Fatalf("received %s, want %s", e.MessageID, id)
		}
		return e
	}
	for i := range 25 { // two dead jobs, and 23 retrying ones
		id := fmt.Sprint("<b>job-", i)
		w.check(api.Events.Publish(ctx, hostileName, client.NewEvent{MessageID: id, Payload: []byte(`{"to":"<b>"}`)}))
		w.check(nil, member.Nack(client.NackOptions{GiveUp: i < 2, Error: hostileText}, next(id)))
	}
	w.check(nil, member.Flush(ctx))

	// Three clicks lead from the front page to a dead job's error, and retry the job.
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.goTo("/")
	w.shows("#new-dead", "jobs have died")
	w.shows("#failing tbody", "23")
	w.picture("now-failing")
	w.press("#failing a")
	w.rows(2)
	w.shows("#list", shownText)
	w.picture("jobs-dead")
	w.confirm("redrive", "Retry <b>job-1?")
	next("<b>job-1")
	w.rows(1)
	w.confirm("purge", "Purge <b>job-0?")
	w.shows("#no-jobs", "No job is dead")

	// The retrying jobs fill two pages.
	w.press(`[data-tab="backoff"]`)
	w.shows("#list tbody tr:first-child", "<b>job-2")
	w.rows(20)
	w.shows("#list", shownText)
	w.until(`document.querySelectorAll('main img, main script, main b:not(#problems b)').length === 0`)
	w.picture("jobs-retrying")
	w.until(`{ const b = document.querySelector("#job-pages button:last-child"); b.click(); b.click(); true }`)
	w.rows(3)
	w.press("#job-pages button:first-child")
	w.rows(20)
	w.press("#job-pages button:last-child")
	w.rows(3)
	w.confirm("retry", "Retry <b>job-22?")
	next("<b>job-22")
	w.rows(2)
	w.confirm("cancel", "Cancel <b>job-23?")
	w.rows(1)

	// The two retried jobs are running. The URL keeps the tab.
	w.press(`[data-tab="running"]`)
	w.rows(2)
	w.do("a reload", chromedp.Reload())
	w.rows(2)
	w.shows("#list", "<b>worker")
	w.picture("jobs-running")
	w.confirm("cancel", "Cancel <b>job-1?")
	w.rows(1)

	w.do("the window", chromedp.EmulateViewport(390, 900))
	w.goTo("/?theme=dark")
	w.shows("#failing", hostileGroup)
	w.until(`document.querySelector("#new-dead").textContent === ""`)
	w.until(`document.documentElement.scrollWidth <= innerWidth`)
	w.picture("now-failing-390")
	w.press("#failing td.n a")
	w.rows(20)
	w.pictures("jobs-backoff")
	w.press("#list a")
	w.shows("#error pre", shownText)
	w.shows("#input pre", `"to": "<b>"`)
	w.until(`document.querySelectorAll('main img, main script, main b').length === 0`)
	w.pictures("job-backoff")
	w.checkNoBrowserErrors()
	w.check(nil, member.Close(ctx))
}
