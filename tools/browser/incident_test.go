package browser

import (
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// enter replaces the text of an input.
func (w *window) enter(selector, text string) {
	w.t.Helper()
	w.until(fmt.Sprintf(`{ const i = document.querySelector(%q); i.value = %q; i.dispatchEvent(new Event("input")) }`,
		selector, text))
}

func TestIncident(t *testing.T) {
	browser, c := installed(t), cluster(t)
	w, api, ctx := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	w.check(api.Events.CreateTopic(ctx, "mail", client.TopicOptions{Partitions: 4}))
	member, err := api.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "mail", Group: "send"})
	w.check(member, err)
	events := make([]client.NewEvent, 1200)
	for i := range events {
		events[i].MessageID = fmt.Sprint("mail-", i)
		events[i].OrderingKey = fmt.Append(nil, "customer ", i%100)
	}
	w.check(api.Events.Publish(ctx, "mail", events...))
	for i := range events {
		e, err := member.Next(ctx)
		w.check(e, err)
		text := "mailbox does not exist"
		if i >= 200 {
			text = fmt.Sprintf("smtp: %s timed out after %d ms", e.MessageID, i)
		}
		w.check(nil, member.Nack(client.NackOptions{GiveUp: true, Error: text}, e))
	}
	w.check(nil, member.Close(ctx))

	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.goTo("/ui/group?topic=mail&name=send")
	w.shows("#errors tbody tr:nth-child(2)", "smtp: # timed out after # ms")
	w.shows("#errors tbody tr:nth-child(2)", "1,000")

	// An incomplete filter offers no change, and the URL keeps a search.
	w.enter("#search", "from:2026-02-31")
	w.shows("#no-jobs", "a time in UTC")
	w.enter("#search", "key:")
	w.shows("#no-jobs", "needs a value")
	w.until(`!document.querySelector("#bulk").checkVisibility()`)
	w.enter("#search", `key:"customer 17" failed-after:2020-01-01`)
	w.rows(12)
	w.do("a reload", chromedp.Reload())
	w.rows(12)

	// Going back from a job keeps the error that "Purge all" acts on, and the page. The reload
	// defeats the browser's cache of whole pages.
	w.enter("#search", "")
	w.choose(`#errors input[value="mailbox does not exist"]`)
	w.shows("#list", "mailbox does not exist")
	const isOnLaterPage = `document.querySelector("#job-pages button").checkVisibility()`
	w.press("#job-pages button:last-child")
	w.until(isOnLaterPage)
	w.press("#list a")
	w.shows("#status", "Dead")
	w.goBack()
	w.shows("#choice", "Last error: mailbox does not exist")
	w.do("a reload", chromedp.Reload())
	w.shows("#choice", "Last error: mailbox does not exist")
	w.until(isOnLaterPage)

	// A search narrows the chosen error.
	w.enter("#search", "id:mail-")
	w.shows("#choice", "Search: id:mail-. Last error: mailbox does not exist")
	w.choose(`#errors input[data-all]`)

	// A slow change shows its progress, guards the page, and can be stopped and repeated.
	const mayLeave = `dispatchEvent(new Event("beforeunload", { cancelable: true }))`
	retry := func(rate string) {
		w.press(`[data-change="retry"]`)
		w.shows("dialog p", "Search: timed out")
		w.enter("dialog input", rate)
		w.press("dialog .main")
	}
	w.enter("#search", "timed out")
	w.shows("#choice", "timed out")
	retry("1")
	w.shows("#bulk-status", "of 1,000 jobs")
	w.until("!" + mayLeave)
	w.pictures("incident")
	w.press("#bulk-stop")
	w.shows("#bulk-status", "Stopped.")
	w.until(mayLeave)
	retry("100000")
	w.shows("#no-jobs", "matches the filters")

	w.enter("#search", "")
	w.press(`[data-tab="ready"]`)
	w.shows("#choice", "State: ready.")
	w.press(`[data-change="cancel"]`)
	w.shows("dialog p", "for all groups")
	w.check(api.Events.Publish(ctx, "mail", client.NewEvent{MessageID: "unconfirmed"}))
	w.press("dialog .main")
	w.shows("#bulk-status", "Cancelled 1,000 jobs.")
	w.press(`[data-tab="all"]`)
	w.shows("#errors tbody tr:first-child", "201")

	// A link selects a tab, and a nack without a text still shows as a failure.
	member, err = api.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "mail", Group: "send"})
	w.check(member, err)
	e, err := member.Next(ctx)
	w.check(e, err)
	w.check(nil, member.Nack(client.NackOptions{Delay: time.Hour}, e))
	w.check(nil, member.Close(ctx))
	w.goTo("/ui/group?topic=mail&name=send&jobs=backoff")
	w.shows(`#tabs [aria-pressed="true"]`, "Backoff")
	w.shows("#list tbody", "unconfirmed")
	w.press("#list a")
	w.shows("#status", "Backoff")
	w.shows("#error", "no error reported")
	w.checkNoBrowserErrors()
}
