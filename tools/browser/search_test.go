package browser

import (
	"fmt"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func (w *window) createQueue(api *client.Client, name string, o client.TopicOptions) {
	w.t.Helper()
	w.check(api.Events.CreateTopic(w.ctx, name, o))
	w.check(api.Groups.Create(w.ctx, &almanacv1.GroupsCreateRequest{Topic: name, Group: "workers"}))
}

func (w *window) searchFor(text string) {
	w.t.Helper()
	w.goTo("/ui/search?q=" + url.QueryEscape(text))
}

func (w *window) hasRows(table string, count int) {
	w.t.Helper()
	w.until(fmt.Sprintf(`document.querySelectorAll("%s tbody tr").length === %d`, table, count))
}

// allSchedules tests the page of all schedules, after window.schedules has created 22.
func (w *window) allSchedules(api *client.Client) {
	w.t.Helper()
	w.createQueue(api, "billing", client.TopicOptions{Partitions: 2})
	nightly, err := api.Schedules.Put(w.ctx, "billing", "nightly-orders",
		client.ScheduleDefinition{Cron: "30 2 * * *", TimeZone: "Asia/Tokyo"})
	w.check(nightly, err)
	for i := range 29 {
		w.check(api.Schedules.Put(w.ctx, "billing", fmt.Sprintf("shop-%02d", i),
			client.ScheduleDefinition{Cron: "0 9 1 */3 *", TimeZone: "America/St_Johns"}))
	}
	w.press(`nav a[href^="/ui/schedules"]`)
	w.shows("#count", "50 schedules on this page")
	const tokyo = `[data-id="billing/nightly-orders"]`
	w.shows(tokyo, "02:30 UTC+9")
	w.until(fmt.Sprintf(`new Set([...document.querySelectorAll('%s time')].map(t => t.dateTime)).size === 5`, tokyo))
	w.shows(`[data-id="billing/shop-00"]`, "09:00 UTC−2:30")
	w.shows(`[data-id="billing/shop-00"]`, "09:00 UTC−3:30")
	w.shows(`[data-id="reports/cleanup"]`, "Paused")
	w.do("the window", chromedp.EmulateViewport(390, 900))
	w.shows(tokyo, "Asia/Tokyo")
	w.press("#more button:last-child")
	w.shows("tbody", "tenant-19")
	w.hasRows("main", 2)
	w.enter("#find", "ER")
	w.shows("#count", "2 matches")
	w.pictures("all-schedules")
}

// searchBox needs the data of allSchedules.
func (w *window) searchBox(api *client.Client) {
	w.t.Helper()
	w.createQueue(api, "orders", client.TopicOptions{Partitions: 2})
	w.check(api.Events.Publish(w.ctx, "orders", client.NewEvent{MessageID: "order-12", OrderingKey: []byte("ada")}))
	finished := w.attempt(api, "orders", "workers", []*almanacv1.RecordWrite{
		{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "pay", Value: []byte("1")},
	})
	w.check(almanacv1.NewEventsClient(api.Conn()).UpdateDeliveries(w.ctx, &almanacv1.UpdateDeliveriesRequest{
		Topic: "orders", Group: "workers",
		Updates: []*almanacv1.DeliveryUpdate{{Id: finished, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK}},
	}))
	for _, id := range []string{"order", "order-1"} {
		w.check(api.Events.Publish(w.ctx, "billing", client.NewEvent{MessageID: id, Delay: time.Hour}))
	}
	for i := range 7 {
		w.check(api.KV.Put(w.ctx, fmt.Appendf(nil, "order:%d", i), nil))
	}

	// The box also works on a phone, and a single exact result opens at once.
	w.do("the search", chromedp.EmulateViewport(390, 900), chromedp.SendKeys("#jump", "order-12\r"))
	w.shows("#status", "Succeeded")
	w.until(`location.pathname === "/ui/job"`)

	w.searchFor("order")
	w.shows("#about", "Results for order.")
	w.shows("#jobs", "Pending")
	w.hasRows("#jobs", 1)
	w.shows("#topics", "Queue")
	w.shows("#schedules", "nightly-orders")
	w.shows("#found-keys", "order:4")
	w.until(`document.querySelector("#omissions").hidden`)
	w.pictures("search")
	w.press("#found-keys tr:last-child a")
	w.shows("#keys", "order:6")

	w.searchFor(hostileText)
	w.shows("#about", "Nothing was found for "+shownText)
}

// restrictedSearch enables access control, and searches the data of searchBox.
func (w *window) restrictedSearch(c *proctest.Cluster) {
	w.t.Helper()
	for name, grants := range map[string][]string{"root": nil, "ann": {"inspect:orders", "read:default/order:1"}} {
		w.check(c.Client.Access.CreateUser(w.ctx,
			&almanacv1.CreateUserRequest{User: &almanacv1.User{Name: name, Grants: grants}, Password: "secret"}))
	}
	w.check(c.NewClient(client.Options{User: "root", Password: "secret"}).Access.Set(w.ctx, true))
	w.searchFor("order")
	w.do("the login", chromedp.SendKeys("dialog input[name=user]", "ann"),
		chromedp.SendKeys("dialog input[name=password]", "secret\r"))
	w.shows("#about", "Only the jobs and schedules that you may read")
	w.shows("#omissions", "You may not read all keys with this prefix in keyspace default.")
	w.shows("#topics", "orders")
	w.hasRows("main", 1)
	w.pictures("search-restricted")
	w.searchFor("order:1")
	w.shows("#found-keys", "order:1")
	w.goTo("/ui/schedules")
	w.shows("#count", "Ask an administrator for the grant inspect:TOPIC")
}

func TestSearchReportsUnavailableQueues(t *testing.T) {
	tier.Long(t)
	browser, c := installed(t), cluster(t)
	w, api := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{})
	w.createQueue(api, "safe", client.TopicOptions{Partitions: 1})
	w.createQueue(api, "fragile", client.TopicOptions{Partitions: 1, Replicas: 1})
	for _, queue := range []string{"safe", "fragile"} {
		w.check(api.Events.Publish(w.ctx, queue, client.NewEvent{MessageID: "job-1"}))
		w.check(api.Schedules.Put(w.ctx, queue, "daily", client.ScheduleDefinition{Cron: "@daily"}))
	}
	admin := almanacv1.NewClusterClient(api.Conn())
	ranges, err := admin.Ranges(w.ctx, &almanacv1.RangesRequest{Topic: "fragile"})
	w.check(ranges, err)
	nodes, err := admin.Nodes(w.ctx, &almanacv1.NodesRequest{})
	w.check(nodes, err)
	hostID := ranges.Ranges[0].Replicas[0]
	host := slices.IndexFunc(nodes.Nodes, func(n *almanacv1.Node) bool { return n.NodeId == hostID })
	for _, n := range c.Nodes {
		if n.Address == nodes.Nodes[host].Address {
			c.Kill(n, "it has the only replica of a queue")
		} else {
			w.node = n
		}
	}
	w.goTo("/ui/schedules")
	w.shows("#incomplete", "1 topic could not be read: fragile.")
	w.shows("tbody", "safe")
	w.searchFor("job-1")
	w.shows("#omissions", "1 queue could not be read: fragile.")
	w.shows("#jobs", "safe")
	w.pictures("search-incomplete")
}
