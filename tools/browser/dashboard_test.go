// Package browser tests the dashboard in a real browser, against real node processes.
package browser

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// browsers lists the supported browser binaries. The tests use the first one that is installed.
var browsers = []string{"chromium-headless-shell", "headless-shell", "chromium", "chromium-browser", "google-chrome"}

// These names and texts attempt HTML injection, or contain control characters that would change how
// other text is displayed.
const (
	hostileName  = `<img src=x onerror=alert(1)> & "q" ?name=x#%41`
	hostileGroup = "<i>mailer"
	hostileText  = "<script>alert(1)</script> \x1b[31m \u202e drawkcab"
	shownText    = `<script>alert(1)</script> \u001b[31m \u202e drawkcab`
)

// dialogClosed is a JavaScript expression that is true when no dialog is open.
const dialogClosed = `document.querySelector("dialog") === null`

// window is a browser tab that shows the dashboard of one node.
type window struct {
	t    *testing.T
	ctx  context.Context
	node *localcluster.Node

	mu     sync.Mutex
	faults []string // errors that the browser has reported
}

// binaryDir is the same for all tests, so that only the first build links the binary.
var binaryDir string

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	var err error
	binaryDir, err = os.MkdirTemp("", "almanac-browser-")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(binaryDir)
	m.Run()
}

// installed returns the path of a browser. The test fails if there is none.
func installed(t *testing.T) string {
	t.Helper()
	for _, name := range browsers {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}
	t.Fatalf("no browser is installed (tried %s); on Debian, run apt-get install chromium-headless-shell",
		strings.Join(browsers, ", "))
	return ""
}

// open starts a browser with an empty tab.
func open(t *testing.T, path string, n *localcluster.Node) *window {
	t.Helper()
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(path),
		chromedp.WSURLReadTimeout(2*time.Minute))
	if os.Geteuid() == 0 {
		options = append(options, chromedp.NoSandbox)
	}
	ctx, cancel := chromedp.NewExecAllocator(poll.Context(t, 3*time.Minute), options...)
	t.Cleanup(cancel)
	w := &window{t: t, node: n}
	w.ctx, cancel = chromedp.NewContext(ctx, chromedp.WithListener(func(e any) {
		w.mu.Lock()
		defer w.mu.Unlock()
		switch e := e.(type) {
		case *runtime.EventExceptionThrown:
			w.faults = append(w.faults, e.ExceptionDetails.Text+" "+e.ExceptionDetails.Exception.Description)
		case *runtime.EventConsoleAPICalled:
			for _, a := range e.Args {
				w.faults = append(w.faults, fmt.Sprintf("%s: %s %s", e.Type, a.Value, a.Description))
			}
		case *log.EventEntryAdded:
			if e.Entry.Source != log.EntrySourceNetwork { // nodes may reject requests during elections
				w.faults = append(w.faults, e.Entry.Text+" "+e.Entry.URL)
			}
		}
	}))
	t.Cleanup(cancel)
	return w
}

// do runs browser actions, and fails the test if one of them fails.
func (w *window) do(what string, actions ...chromedp.Action[chromedp.Void]) {
	w.t.Helper()
	if err := chromedp.Do(w.ctx, actions...); err != nil {
		w.t.Fatalf("%s: %v; %s", what, err, w.text())
	}
}

// press activates a link or button with the keyboard. A mouse click could miss it, because the
// layout can shift when the page refreshes.
func (w *window) press(selector string) {
	w.t.Helper()
	w.do(selector, chromedp.Focus(selector), chromedp.KeyEvent(kb.Enter))
}

// choose selects a radio button. It retries until the button is checked, because a refresh may have
// just replaced the element.
func (w *window) choose(selector string) {
	w.t.Helper()
	w.until(fmt.Sprintf(`(e => { if (!e.checked) e.click(); return e.checked; })(document.querySelector(%q))`,
		selector))
}

// goTo opens a page of the node.
func (w *window) goTo(path string) {
	w.t.Helper()
	w.do(path, chromedp.Navigate("http://"+w.node.HTTP+path))
}

// goBack starts a navigation to the previous page. It does not wait for the load event, which a
// page from the browser's cache never fires.
func (w *window) goBack() {
	w.t.Helper()
	history, err := chromedp.Run(w.ctx, chromedp.NavigationEntries())
	w.check(history, err)
	previous := page.NavigateToHistoryEntryParams{EntryID: history.Entries[history.CurrentIndex-1].ID}
	w.do("going back", chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
		_, err := cdp.Call(ctx, target, page.NavigateToHistoryEntry, previous)
		return err
	}))
}

// until waits until an expression is true in the page. The expression must not navigate, because
// that can fail its evaluation, which is then repeated.
func (w *window) until(expression string) {
	w.t.Helper()
	poll.Until(w.t, 20*time.Second, expression, func(context.Context) string {
		// Evaluation can fail during a navigation, so an error only causes a retry.
		if ok, err := chromedp.Run(w.ctx, chromedp.Evaluate[bool](expression)); err != nil {
			return err.Error()
		} else if !ok {
			return w.text()
		}
		return ""
	})
}

// text returns the page's text and the browser's errors, for use in failure messages.
func (w *window) text() string {
	// Evaluate before taking the lock, because the event listener also needs it.
	text, err := chromedp.Run(w.ctx, chromedp.Evaluate[string](`document.body.innerText`))
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("the page shows %q %v, and the browser reports %q", text, err, w.faults)
}

// shows waits until an element that matches selector contains text.
func (w *window) shows(selector, text string) {
	w.t.Helper()
	w.until(fmt.Sprintf(`[...document.querySelectorAll(%q)].some(e => (e.innerText ?? e.textContent).includes(%q))`,
		selector, text))
}

// refreshUntil is like shows, but triggers refreshes, because a page polls less often after a slow
// response.
func (w *window) refreshUntil(selector, text string) {
	w.t.Helper()
	w.until(fmt.Sprintf(`document.querySelector(%q).innerText.includes(%q) ||
		!document.dispatchEvent(new Event("visibilitychange"))`, selector, text))
}

// check fails the test if a call has failed.
func (w *window) check(_ any, err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

// picture saves a screenshot if ALMANAC_PICTURES names a directory.
func (w *window) picture(name string) {
	w.t.Helper()
	dir := os.Getenv("ALMANAC_PICTURES")
	if dir == "" {
		return
	}
	picture, err := chromedp.Run(w.ctx, chromedp.FullScreenshot(100))
	if err != nil {
		w.t.Fatal(err)
	}
	if *work > 0 {
		picture = small(w.t, picture)
	}
	if err := errors.Join(os.MkdirAll(dir, 0o755),
		os.WriteFile(filepath.Join(dir, name+".png"), picture, 0o644)); err != nil {
		w.t.Fatal(err)
	}
}

// checkNoBrowserErrors fails the test if the browser has reported an error, such as a blocked
// script.
func (w *window) checkNoBrowserErrors() {
	w.t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, f := range w.faults {
		w.t.Error("the browser reports: " + f)
	}
	w.faults = nil
}

func topicPath(name string) string { return "/ui/topic?name=" + url.QueryEscape(name) }

func groupPath(topic, name string) string {
	return "/ui/group?topic=" + url.QueryEscape(topic) + "&name=" + url.QueryEscape(name)
}

// keyPath is the page of a key whose name and value are hostile.
var keyPath = "/ui/keys?key=" + url.QueryEscape("folder/"+hostileName)

// keys tests the key browser and the history of a key.
func (w *window) keys(api *client.Client) {
	w.t.Helper()
	ctx := poll.Context(w.t, time.Minute)
	var revisions []uint64
	for _, value := range []string{`{"balance":100,"name":"Ada"}`, `{"balance":90,"name":"` + hostileName[:27] + `"}`} {
		revision, err := api.KV.Put(ctx, []byte("folder/"+hostileName), []byte(value))
		if err != nil {
			w.t.Fatal(err)
		}
		revisions = append(revisions, revision)
	}
	if _, err := api.KV.Put(ctx, []byte("\xff\x00"), []byte("1")); err != nil {
		w.t.Fatal(err)
	}
	w.goTo("/ui/keys")
	w.shows("#keys", "⟨hex ff 00⟩")
	w.press("#keys a") // the folder
	w.shows("#keys", hostileName)
	w.press("#keys a")
	w.shows("#about", "Written 2 times")
	w.shows(".diff del", `"balance": 100,`)
	w.shows(".diff ins", hostileName[:27])
	w.shows("#versions", `balance 100 → 90, name "Ada" → `)
	w.choose(`#versions input[name="to"][value="1"]`)
	w.until(`document.querySelector(".diff ins, .diff del") === null`)
	if _, err := api.KV.Delete(ctx, client.Key([]byte("\xff\x00"))); err != nil {
		w.t.Fatal(err)
	}
	w.goTo("/ui/keys?key=%FF%00")
	w.shows("#about", "Deleted")
	w.shows("#versions", "created")
	w.goTo(fmt.Sprintf("%s&at=%d", keyPath, revisions[0]))
	w.shows("#about", "Written 1 time")
	w.shows(".diff", `"balance": 100,`)
	w.goTo("/")
	w.do("the search", chromedp.SendKeys("#jump", "folder/"+hostileName+"\r"))
	w.shows("#about", "Written 2 times")
	w.until(`document.querySelectorAll('main img, main script').length === 0`)

	// A long key without spaces and a binary value fit on a phone's screen.
	long := strings.Repeat("k", 4000)
	if _, err := api.KV.Put(ctx, []byte(long), append([]byte{0xff, 0xfe}, strings.Repeat("v", 4000)...)); err != nil {
		w.t.Fatal(err)
	}
	w.do("the window", chromedp.EmulateViewport(390, 900))
	w.goTo("/ui/keys?key=" + long)
	w.shows("#value", "ff fe 76 76")
	w.until(`document.querySelector("#value").getBoundingClientRect().top < 700`)
	w.until(`document.documentElement.scrollWidth <= innerWidth`)
	w.picture("key-long")
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.checkNoBrowserErrors()
}

// group tests the page of hostileGroup, which must have one event in its backlog.
func (w *window) group(api *client.Client) {
	w.t.Helper()
	w.shows("#name", hostileGroup)
	w.shows("#problems", "No worker or subscriber. 1 event is waiting.")

	// Events that a member dead-letters are listed with their errors.
	ctx := poll.Context(w.t, time.Minute)
	if _, err := api.Events.Publish(ctx, hostileName,
		client.NewEvent{Payload: []byte(hostileText), MessageID: "<b>second"}); err != nil {
		w.t.Fatal(err)
	}
	member, err := api.Events.Subscribe(ctx, client.SubscribeOptions{Topic: hostileName, Group: hostileGroup})
	if err != nil {
		w.t.Fatal(err)
	}
	for _, say := range []string{"no route", hostileText} {
		e, err := member.Next(ctx)
		if err != nil {
			w.t.Fatal(err)
		}
		if err := member.Nack(client.NackOptions{GiveUp: true, Error: say}, e); err != nil {
			w.t.Fatal(err)
		}
	}
	if err := member.Close(ctx); err != nil {
		w.t.Fatal(err)
	}
	w.press(`#tabs [data-tab="dead"]`) // The page has opened on its ready job.
	w.shows("#errors", "no route")
	w.shows("#errors", "<script>alert(#)</script>")
	w.rows(2)
	w.shows("#list", shownText)
	w.until(`document.querySelectorAll('main img, main script, main b:not(#problems b)').length === 0`)
	w.picture("letters")

	// Redrive and purge apply to all selected dead letters, and show their number first.
	w.choose(`#errors input[value="no route"]`)
	w.shows("#choice", "Last error: no route")
	w.press(`[data-change="retry"]`)
	w.shows("dialog h2", "Retry 1 job?")
	w.picture("question-redrive")
	w.press("dialog .main")
	w.until(dialogClosed)
	w.shows("#parts", "No worker or subscriber")
	w.choose(`#errors input[data-all]`)
	w.shows("#bulk-status", "Retried 1 job.")
	w.press(`[data-change="purge"]`)
	w.shows("dialog h2", "Purge 1 job?")
	w.until(`document.activeElement.textContent === "Go back"`)
	w.press("dialog .danger")
	w.until(dialogClosed)
	w.shows("#no-jobs", "No job is dead")

	// A reset shows a preview before it takes effect.
	w.press("#reset")
	w.press("dialog .main")
	w.shows("dialog h2", "Reset to ")
	w.press("dialog .main")
	w.until(dialogClosed)
	w.press("#pause")
	w.shows("dialog h2", "Pause "+hostileGroup+"?")
	w.press("dialog .main")
	w.until(dialogClosed)
	w.shows("#problems", "The group is paused.")
}

// again tests replaying an event to a group that has already acked it.
func (w *window) again(api *client.Client) {
	w.t.Helper()
	ctx := poll.Context(w.t, time.Minute)
	member, err := api.Events.Subscribe(ctx, client.SubscribeOptions{Topic: hostileName, Group: "once more"})
	if err != nil {
		w.t.Fatal(err)
	}
	if _, err := api.Events.Publish(ctx, hostileName, client.NewEvent{MessageID: "<b>again"}); err != nil {
		w.t.Fatal(err)
	}
	// next acks deliveries until it receives the test event, which it returns.
	next := func() *client.Event {
		for {
			e, err := member.Next(ctx)
			if err == nil {
				err = member.Ack(e)
			}
			if err != nil {
				w.t.Fatal(err)
			}
			if e.MessageID == "<b>again" {
				return e
			}
		}
	}
	if next().Replayed {
		w.t.Error("the first delivery is marked as replayed")
	}
	w.goTo(topicPath(hostileName))
	w.do("the id", chromedp.SetValue("#find", "<b>again"), chromedp.Focus("#find"), chromedp.KeyEvent(kb.Enter))
	w.shows("#event", "acked")
	w.press("#again")
	w.do("the group", chromedp.SetValue("dialog select", "once more"))
	w.picture("question-again")
	w.press("dialog .main")
	w.until(dialogClosed)
	if !next().Replayed {
		w.t.Error("the second delivery is not marked as replayed")
	}
	if err := member.Close(ctx); err != nil {
		w.t.Fatal(err)
	}
}

// cluster builds Almanac and starts an empty cluster of three nodes.
func cluster(t *testing.T) *proctest.Cluster {
	t.Helper()
	dir := t.TempDir()
	binary := filepath.Join(binaryDir, "almanac")
	if out, err := exec.CommandContext(t.Context(), "env", "CGO_ENABLED=0", "go", "build", "-C", "../..", "-trimpath",
		"-o", binary, "./cmd/almanac").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	c := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: dir})
	c.Form()
	return c
}

func TestDashboard(t *testing.T) {
	browser := installed(t)
	c := cluster(t)
	w := open(t, browser, c.Nodes[0])
	ctx := poll.Context(t, time.Minute)

	// An empty cluster shows instructions for getting started.
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.goTo("/")
	w.shows("#state", "has no data yet")
	w.shows("#up", "3 of 3 up")
	w.picture("now-empty")

	api := c.NewClient(client.Options{})
	if _, err := api.Events.CreateTopic(ctx, hostileName,
		client.TopicOptions{IfNotExists: true, Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	events := []client.NewEvent{
		{Payload: []byte(hostileText), MessageID: "<b>first", OrderingKey: []byte{0xff, 0}, Delay: time.Hour},
	}
	for i := range 41 {
		events = append(events, client.NewEvent{
			Payload: []byte(strings.Repeat("x", 4096)), MessageID: strings.Repeat("m", 200) + fmt.Sprint(i),
			Delay: 2 * time.Hour,
		})
	}
	if _, err := api.Events.Publish(ctx, hostileName, events...); err != nil {
		t.Fatal(err)
	}

	// The open page shows the new topic without a reload, and links to the topic's page.
	w.shows("#topics", hostileName)
	w.shows("#topics", "42")
	w.press("#topics a")
	w.shows("#name", hostileName)
	w.shows("#about", "42 pending events")
	w.shows("svg[role=slider]", "42 pending")

	// User data is shown in full, and is never interpreted as HTML.
	w.press("#due tbody button")
	w.shows("#event", "<b>first")
	w.shows("#event pre", shownText)
	w.shows("#event", "⟨hex ff 00⟩")
	w.until(`document.querySelectorAll('main img, main script, main b').length === 0`)
	w.picture("event")

	// A change asks for confirmation, is applied once, and is visible immediately.
	w.press("#publish")
	w.until(`document.activeElement === document.querySelector("dialog input")`)
	w.do("a test event", chromedp.SetValue(`dialog input[name="Due in"]`, "3h"), chromedp.KeyEvent(kb.Enter))
	w.until(dialogClosed)
	w.shows("#about", "43 pending events")
	w.press("#take")
	w.shows("dialog h2", "Cancel <b>first?")
	w.until(`document.activeElement.textContent === "Go back"`)
	w.picture("question")
	w.press("dialog .danger")
	w.until(dialogClosed)
	w.shows("#about", "42 pending events")

	// An event can be found by its message ID, together with its ordering key if it has one.
	if _, err := api.Events.Publish(ctx, hostileName, client.NewEvent{
		Payload: []byte("keyed"), MessageID: "m 1", OrderingKey: []byte("customer 17"), Delay: 4 * time.Hour,
	}); err != nil {
		t.Fatal(err)
	}
	find := func(text string) {
		w.do("the id", chromedp.SetValue("#find", text), chromedp.Focus("#find"), chromedp.KeyEvent(kb.Enter))
	}
	find("none")
	w.shows("#event", "no such event")
	find("m 1 key:customer 17")
	w.shows("#event pre", "keyed")
	w.press("#take")
	w.shows("dialog h2", "Cancel m 1?")
	w.press("dialog .danger")
	w.until(dialogClosed)
	w.shows("#event", "The event no longer exists")

	// Everything that works with the mouse also works with the keyboard.
	w.do("the search", chromedp.KeyEvent("/"))
	w.until(`document.activeElement.id === "jump"`)
	w.do("the chart", chromedp.Focus("svg[role=slider]"), chromedp.KeyEvent(kb.ArrowRight))
	w.shows("#when", "Due ")
	w.do("zooming out", chromedp.KeyEvent("-"))
	w.shows("#when", "Next pending events")
	w.do("zooming in", chromedp.KeyEvent("++++++++"))
	w.shows("svg[role=slider] text", " per second")
	w.do("now", chromedp.KeyEvent(kb.Home))
	w.checkNoBrowserErrors()

	// The live view shows events as they fall due.
	w.press("#watch")
	w.shows("#live", "No events have fallen due")
	if _, err := api.Events.Publish(ctx, hostileName, client.NewEvent{MessageID: "<b>due"}); err != nil {
		t.Fatal(err)
	}
	w.shows("#live", "<b>due")
	w.picture("live")
	w.press("#watch")
	w.until(`document.querySelector("#live").hidden`)

	// The overview reports a paused group, and has a button that resumes it.
	if _, err := api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: hostileName, Group: hostileGroup, Policy: &almanacv1.GroupPolicy{Paused: new(true)},
	}); err != nil {
		t.Fatal(err)
	}
	w.goTo("/")
	w.shows("#problems", "Group "+hostileGroup+" of topic "+hostileName+" is paused. 1 event is waiting")
	w.shows("#still", "continue normally")
	w.press("#problems button")
	w.press("dialog .main")
	w.until(dialogClosed)
	w.shows("#problems", "has no subscriber")
	w.press("#problems a")
	w.group(api)
	w.again(api)
	w.checkNoBrowserErrors()

	// The nodes page finds the range that holds a key, and explains its placement.
	w.goTo("/ui/nodes")
	w.shows("#up", "All 3 nodes are up")
	w.do("the key", chromedp.SetValue("#key", "users/ada"), chromedp.Focus("#key"), chromedp.KeyEvent(kb.Enter))
	w.shows("#owner", "which holds all keys")
	w.shows("#owner li", "")
	w.picture("owner")
	w.checkNoBrowserErrors()

	w.keys(api)
	w.keyValues(api)
	w.keyChanges(api)
	w.keyList(api)
	w.staleness()

	// Each page fits wide and narrow windows in both colour schemes.
	for _, width := range []int64{1280, 390} {
		for _, theme := range []string{"dark", "light"} {
			w.do("the window", chromedp.EmulateViewport(width, 900))
			for name, path := range map[string]string{
				"now": "/?theme=" + theme, "topics": "/ui/topics?theme=" + theme,
				"topic": topicPath(hostileName) + "&theme=" + theme, "nodes": "/ui/nodes?theme=" + theme,
				"keys": keyPath + "&theme=" + theme, "group": groupPath(hostileName, hostileGroup) + "&theme=" + theme,
			} {
				w.goTo(path)
				w.shows("main", hostileName)
				w.until(`document.documentElement.scrollWidth <= innerWidth`)
				w.until(fmt.Sprintf(`getComputedStyle(document.documentElement).colorScheme === %q`, theme))
				w.picture(fmt.Sprintf("%s-%s-%d", name, theme, width))
			}
		}
	}
	w.checkNoBrowserErrors()

	// When another node dies, the page reports it and keeps updating.
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.goTo("/")
	w.shows("#up", "3 of 3 up")
	c.Kill(c.Nodes[2], "the page is open")
	w.shows("#up", "2 of 3 up")
	w.shows("#state", "need")
	w.shows("#problems b", "is unreachable (no recent heartbeat)")
	w.shows(`#problems a[href^="/ui/nodes#node-"]`, "")
	w.picture("now-down")
	w.goTo("/ui/nodes")
	w.shows("#about", "are under-replicated")
	w.shows("#ranges", "2 of 3 copies")
	w.shows("#problems", "Restart or reconnect the node, or add a new one.")
	w.pictures("nodes-down")
	w.goTo("/")
	c.Restart(c.Nodes[2])
	w.shows("#up", "3 of 3 up")
}
