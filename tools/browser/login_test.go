package browser

import (
	"fmt"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const loginOpen = `document.querySelector("dialog[open] input[name=password]") !== null`

// With access control enabled, the dashboard shows no data until the user has logged in, and then
// offers only what that user may do.
func TestLogin(t *testing.T) {
	browser, c := installed(t), cluster(t)
	w, ctx := open(t, browser, c.Nodes[0]), poll.Context(t, 3*time.Minute)
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.check(c.Client.Events.CreateTopic(ctx, "orders", client.TopicOptions{Partitions: 1}))
	w.giveUp(c.Client, "orders", w.showHistory(c.Client, "stuck", beganSay), "out of stock")
	w.check(c.Client.Events.Publish(ctx, "orders", client.NewEvent{MessageID: "later", Delay: time.Hour}))
	w.offers("#changes button", "Signal… Retry… Purge…")
	w.offers("#account *", "")
	for name, grants := range map[string][]string{"root": nil, "support-desk-berlin": {"inspect:orders"}} {
		w.check(c.Client.Access.CreateUser(ctx,
			&almanacv1.CreateUserRequest{User: &almanacv1.User{Name: name, Grants: grants}, Password: "secret"}))
	}
	root := c.NewClient(client.Options{User: "root", Password: "secret"})
	w.check(root.Access.Set(ctx, true))

	w.goTo("/")
	w.until(loginOpen)
	w.do("Escape", chromedp.KeyEvent(kb.Escape), chromedp.KeyEvent(kb.Escape))
	w.until(loginOpen + ` && !document.body.textContent.includes("--token-file")`)
	w.do("a wrong password", chromedp.SendKeys("dialog input[name=user]", "nobody"),
		chromedp.SendKeys("dialog input[name=password]", "guess\r"))
	w.shows("dialog .fail", "with this password")
	w.picture("login")
	w.logIn("root")
	w.shows("#up", "3 of 3 up")
	w.press("#log-out")
	w.logIn("support-desk-berlin")
	w.inspectorsPages()

	regrant := func(remove string, add ...string) {
		w.check(root.Access.AlterUser(ctx,
			&almanacv1.AlterUserRequest{Name: "support-desk-berlin", Grants: add, RemoveGrants: []string{remove}}))
	}
	regrant("inspect:orders", "subscribe:orders")
	w.goTo(orderPath("stuck"))
	w.offers("#changes button", "Retry… Purge…")
	regrant("subscribe:orders", "view", "read:default/*")
	w.goTo("/ui/queues")
	w.shows("#count", "Your grants cover no queue. Ask an administrator for the grant inspect:QUEUE.")
	w.until(`document.querySelector('nav a[href="/ui/queues"]').hidden`)
	w.picture("access-no-queues")
	regrant("view", "write:default/config/*")
	w.keyPermissions(root)
	regrant("read:default/*", "read:default/config/*")
	w.goTo("/ui/keys")
	w.offers("#keys a", "config/")
	w.goTo("/ui/queues")
	w.shows("#user", "support-desk-berlin")

	// If anonymous callers have grants, the login is optional.
	w.check(root.Access.CreateUser(ctx,
		&almanacv1.CreateUserRequest{User: &almanacv1.User{Name: "anonymous", Grants: []string{"view"}}}))
	w.press("#log-out")
	w.shows("#user", "anonymous")
	w.press("#log-in")
	w.press("dialog .dismiss")
	w.until(dialogClosed)
	w.checkNoBrowserErrors()
}

// logIn fills in the login dialog, and waits until the page shows the user.
func (w *window) logIn(user string) {
	w.t.Helper()
	w.until(fmt.Sprintf(`(form => {
		form.elements.user.value = %q;
		form.elements.password.value = "secret";
		form.requestSubmit();
		return true;
	})(document.querySelector("dialog.login form"))`, user))
	w.shows("#user", user)
}

// offers waits until the visible elements that match a selector have exactly these texts. The page
// must first know its user's permissions, because it offers no change before that.
func (w *window) offers(selector, texts string) {
	w.t.Helper()
	w.until(fmt.Sprintf(`"may" in document.documentElement.dataset && [...document.querySelectorAll(%q)]
		.filter(e => e.checkVisibility()).map(e => e.innerText).join(" ") === %q`, selector, texts))
}

// inspectorsPages visits the pages of the queue orders, as a user who may only inspect that.
func (w *window) inspectorsPages() {
	w.t.Helper()
	// Each change has a dialog, so its button ends with an ellipsis.
	const onlyReads = `"may" in document.documentElement.dataset && document.querySelector("#silence").hidden &&
		![...document.querySelectorAll("button")].some(b => b.checkVisibility() && b.innerText.endsWith("…")) &&
		performance.getEntriesByType("resource").every(r => r.responseStatus !== 403)`
	check := func(name string) {
		w.t.Helper()
		w.until(onlyReads)
		w.picture("access-" + name)
		w.do("a phone", chromedp.EmulateViewport(360, 800))
		w.until(`document.documentElement.scrollWidth <= innerWidth`)
		w.picture("access-" + name + "-phone")
		w.do("the window", chromedp.EmulateViewport(1280, 900))
	}
	w.shows("#queues", "orders") // The user may not see the overview, and so starts here.
	w.offers(`nav a[href="/"], nav a[href="/ui/keys"], nav a[href="/ui/nodes"]`, "")
	check("queues")

	w.press("#queues .name a")
	w.shows("#list", "out of stock")
	w.shows("#matched", "1 job")
	check("queue")

	w.do("the search", chromedp.SendKeys("#search", "stuck"))
	w.shows("#by-id", "stuck")
	w.until(onlyReads)
	w.press("#by-id a")
	w.shows("#error", "Its worker has ended the job")
	w.press(".steps li .title button")
	w.until(`document.querySelector('[data-action="rewind"]') !== null`)
	check("job")

	w.goTo(topicPath("orders"))
	w.shows("#groups", "workers")
	w.press("#due tbody button")
	w.shows("#facts", "will be delivered")
	check("topic")
}
