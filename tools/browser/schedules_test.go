package browser

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestDashboardShowsSchedulesAndPushTarget(t *testing.T) {
	browser := installed(t)
	c := cluster(t)
	api := c.NewClient(client.Options{})
	if _, err := api.Events.CreateTopic(poll.Context(t, time.Minute), "reports",
		client.TopicOptions{IfNotExists: true, Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	w := open(t, browser, c.Nodes[0])
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.schedules(api, "reports")
	w.pushTarget(api, "reports")
	w.allSchedules(api)
	w.searchBox(api)
	w.restrictedSearch(c)
	w.checkNoBrowserErrors()
}

// pictures saves screenshots in a narrow and in a wide window, and checks that the page fits both.
func (w *window) pictures(name string) {
	w.t.Helper()
	for _, width := range []int64{390, 1280} {
		w.do("the window", chromedp.EmulateViewport(width, 900))
		w.until(`document.documentElement.scrollWidth <= innerWidth`)
		for _, theme := range []string{"dark", "light"} {
			w.until(fmt.Sprintf(`(document.documentElement.className = %q, true)`, theme))
			w.picture(fmt.Sprintf("%s-%s-%d", name, theme, width))
		}
	}
}

// schedules tests the list of schedules of a topic that has none yet.
func (w *window) schedules(api *client.Client, topic string) {
	w.t.Helper()
	ctx := poll.Context(w.t, 3*time.Minute)
	// The page polls less often after a slow response, so the test triggers the refresh itself.
	const refresh = `(document.dispatchEvent(new Event("visibilitychange")), true)`

	// The first response fills in the note. The section must still be hidden afterwards.
	w.goTo(topicPath(topic))
	w.until(`document.querySelector("#schedules [role=status]").textContent.startsWith("recurring")`)
	w.until(`document.querySelector("#schedules").hidden`)

	definitions := map[string]client.ScheduleDefinition{
		hostileName: {Cron: "0 9 * * mon-fri", TimeZone: "Europe/Berlin"},
		"cleanup":   {Every: 90 * time.Minute},
	}
	for i := range 20 {
		definitions[fmt.Sprintf("tenant-%02d", i)] = client.ScheduleDefinition{Cron: fmt.Sprintf("%d 3 1 1 *", i)}
	}
	for name, d := range definitions {
		if _, err := api.Schedules.Put(ctx, topic, name, d); err != nil {
			w.t.Fatal(err)
		}
	}
	if _, err := api.Schedules.SetPaused(ctx, topic, "cleanup", true); err != nil {
		w.t.Fatal(err)
	}
	yearly, err := api.Schedules.Get(ctx, topic, "tenant-00")
	if err != nil {
		w.t.Fatal(err)
	}
	w.until(refresh)
	for _, text := range []string{hostileName, "0 9 * * mon-fri", "Europe/Berlin"} {
		w.shows("#schedules tbody tr:first-child", text)
	}
	w.shows(`#schedules [data-id="cleanup"]`, "every 90 min")
	w.shows(`#schedules [data-id="cleanup"]`, "Paused")
	w.shows(`#schedules [data-id="tenant-00"]`, yearly.Next.UTC().Format("Mon 2 Jan"))
	w.shows(`#schedules [data-id="tenant-00"]`, "03:00 UTC")
	w.until(`document.querySelectorAll("#schedules tbody tr").length === 20`)
	w.until(`document.querySelectorAll("main img, main script").length === 0`)
	w.pictures("schedules")

	w.press("#schedules .foot button:last-child")
	w.shows("#schedules tbody", "tenant-19")
	w.until(`document.querySelectorAll("#schedules tbody tr").length === 2`)
	w.until(`document.querySelector("#schedules .foot button:last-child").hidden`)
	w.press("#schedules .foot button:first-child")
	w.shows("#schedules tbody", hostileName)

	// If only the list of schedules fails, the section reports it and the page keeps updating.
	w.until(`(original => {
		window.fetch = (path, options) => path.endsWith("Schedules/List")
			? Promise.resolve(Response.json({message: "permission denied"}, {status: 403}))
			: original(path, options);
		return true;
	})(window.fetch)`)
	if _, err := api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: "audit"}); err != nil {
		w.t.Fatal(err)
	}
	w.until(refresh)
	w.shows("#schedules [role=status]", "could not be updated. Permission denied.")
	w.shows("#groups", "audit")
	w.until(`document.querySelector("#silence").hidden`)
}

// pushTarget tests the page of a group whose push target is unavailable and then recovers.
func (w *window) pushTarget(api *client.Client, topic string) {
	w.t.Helper()
	ctx := poll.Context(w.t, 3*time.Minute)
	var available atomic.Bool
	target := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, _ *http.Request) {
		if !available.Load() {
			response.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer target.Close()
	url := target.URL + "/hook?from=<img>"
	if _, err := api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: topic, Group: "hook", Push: &almanacv1.PushSettings{Url: &url},
	}); err != nil {
		w.t.Fatal(err)
	}
	if _, err := api.Events.Publish(ctx, topic, client.NewEvent{}); err != nil {
		w.t.Fatal(err)
	}
	var since time.Time
	poll.Until(w.t, time.Minute, "the target is reported as unavailable", func(ctx context.Context) string {
		d, err := api.Groups.Describe(ctx, topic, "hook")
		if d.GetPushUnavailableSinceMs() == 0 {
			return fmt.Sprint(d, err)
		}
		since = time.UnixMilli(d.GetPushUnavailableSinceMs())
		return ""
	})
	w.goTo(groupPath(topic, "hook"))
	w.shows("#push", url+" without a signature")
	w.shows("#problems", "The push target is unavailable.")
	w.shows("#problems", since.UTC().Format("since Mon 2 Jan 15:04:05 UTC"))
	w.shows("#problems", "HTTP 503 Service Unavailable")
	w.until(`document.querySelectorAll("main img, #push a").length === 0`)
	w.pictures("push")

	// A changed URL makes the sender retry immediately, so the test need not wait for the backoff.
	available.Store(true)
	if _, err := api.Groups.Alter(ctx, &almanacv1.GroupsAlterRequest{
		Topic: topic, Group: "hook", Push: &almanacv1.PushSettings{Url: new(target.URL + "/repaired")},
	}); err != nil {
		w.t.Fatal(err)
	}
	w.shows("#push", "/repaired")
	w.until(`document.querySelector("#problems").hidden`)

	w.goTo(groupPath(topic, "audit"))
	w.shows("#about", "Ack deadline")
	w.until(`document.querySelector("#push").hidden`)
}
