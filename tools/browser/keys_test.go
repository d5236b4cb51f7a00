package browser

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

func (w *window) put(api *client.Client, key string, values ...string) {
	w.t.Helper()
	for _, value := range values {
		w.check(api.KV.Put(poll.Context(w.t, time.Minute), []byte(key), []byte(value)))
	}
}

// openKey writes the values of a key, and opens its page.
func (w *window) openKey(api *client.Client, key string, values ...string) {
	w.t.Helper()
	w.put(api, key, values...)
	w.goTo("/ui/keys?key=" + url.QueryEscape(key))
	w.shows("#about", "Written")
}

// stores fails the test unless a key has this value.
func (w *window) stores(api *client.Client, key, want string) {
	w.t.Helper()
	got, exists, err := proctest.Almanac{KV: api.KV}.Get(poll.Context(w.t, time.Minute), key)
	if err != nil || !exists || got != want {
		w.t.Fatalf("key %q has %.100q (%v, %v), want %.100q", key, got, exists, err, want)
	}
}

// keyValues tests that the page of a key hides no part of a value, and no change.
func (w *window) keyValues(api *client.Client) {
	var fields []string
	for i := range 800 {
		fields = append(fields, fmt.Sprintf(`"f%d":%d`, i, i))
	}
	object := "{" + strings.Join(fields, ",") + "}"
	w.openKey(api, "v/fields", object, strings.NewReplacer(":3,", ":-3,", ":650,", ":-650,").Replace(object))
	w.shows("#value ins", `"f650": -650`)
	w.until(`document.querySelectorAll("#value ins, #value del").length === 4`)
	w.pictures("key-diff")
	w.press("#value button:last-of-type")
	w.shows("#value", `"f799": 799`)

	w.openKey(api, "v/large", strings.Repeat("line\n", 30_000)+"the end")
	w.shows("#size", "150,007 bytes")
	w.press("#value button")
	w.shows("#value", "the end")

	for i, change := range []struct{ before, after, summary, added string }{
		{`{"owner":1234567890123456789}`, `{"owner":1234567890123456790}`, "789 → 1234567890123456790", "790"},
		{`{"p":0.10000000000000000001}`, `{"p":0.10000000000000000002}`, "→ 0.10000000000000000002", "02"},
		{`{"a":1}`, `{"a": 1}`, "changed, 7 B → 8 B", `{"a": 1}`},
		{`\u0001`, "\x01", "changed, 6 B → 1 B", "01"},
		{"0xfffe", "\xff\xfe", "changed, 6 B → 2 B", "ff fe"},
	} {
		w.openKey(api, fmt.Sprint("v/", i), change.before, change.after)
		w.shows("#versions", change.summary)
		w.shows("#value ins", change.added)
	}

	// Random diffs contain exactly the lines of both sides.
	w.until(`(import("/ui/diff.js").then(({ diff }) => {
		let seed = 1;
		const random = n => (seed = seed * 48271 % 2147483647) % n;
		const lines = () => Array.from({ length: random(12) }, () => "abc"[random(3)]);
		const without = (runs, sign) => runs.filter(run => run.sign !== sign).flatMap(run => run.lines).join();
		window.diffsHold = Array.from({ length: 2000 }, () => [lines(), lines()])
			.every(([p, q]) => without(diff(p, q), "+") === p.join() && without(diff(p, q), "−") === q.join());
	}), window.diffsHold === true)`)
	w.checkNoBrowserErrors()
}

// appendAndSave adds a text to the value in the editor, and submits the dialog.
func (w *window) appendAndSave(text string) {
	w.t.Helper()
	w.until(fmt.Sprintf(`(document.querySelector("dialog textarea").value += %q, true)`, text))
	w.press("dialog .main")
}

// keyChanges tests creating, editing and deleting keys.
func (w *window) keyChanges(api *client.Client) {
	// An edit changes no other byte.
	for i, edit := range []struct{ value, typed, added string }{
		{`{"id":1234567890123456789, "x":1.0}`, "\n", "\n"},
		{"\ufeff\na\r\nb", "21", "!"},
		{"\ufeffa\r\nb", "\nc", "\r\nc"},
		{"\xff\x00", " fe", "\xfe"},
		{"\n" + strings.Repeat("é", 100_000), "!", "!"},
	} {
		key := fmt.Sprint("e/\xff", i)
		w.openKey(api, key, edit.value)
		w.press("#edit")
		w.appendAndSave(edit.typed)
		w.shows("#said", "Saved.")
		w.stores(api, key, edit.value+edit.added)
	}

	// A conflict shows the other value, and keeps the typed one. So does Escape.
	w.openKey(api, "e/config", "a")
	w.press("#edit")
	w.put(api, "e/config", "theirs")
	w.appendAndSave("b")
	w.shows("dialog .fail", "the key has changed")
	w.shows("dialog pre", "theirs")
	w.pictures("key-conflict")
	w.do("Escape", chromedp.Focus("dialog textarea"), chromedp.KeyEvent(kb.Escape), chromedp.KeyEvent(kb.Escape))
	w.press("dialog .main")
	w.shows("dialog .fail", "the key has changed")
	w.stores(api, "e/config", "theirs")
	w.choose("dialog .consent input")
	w.press("dialog .main")
	w.until(dialogClosed)
	w.stores(api, "e/config", "ab")

	// A lost response is an unknown outcome, and saving again is harmless.
	w.shows("#about", "Written 3 times")
	w.until(`{ const send = fetch;
		fetch = async (url, options) => {
			const response = await send(url, options);
			if (!url.endsWith("/Put")) return response;
			fetch = send;
			throw new TypeError("the connection broke");
		}; true }`)
	w.press("#edit")
	w.appendAndSave("c")
	w.shows("dialog .fail", "unknown whether")
	w.press("dialog .main")
	w.shows("#said", "already has this value")
	w.shows("#about", "Written 4 times")

	w.press("#delete")
	w.put(api, "e/config", "newer")
	w.press("dialog .main")
	w.shows("dialog .fail", "was not deleted")
	w.press("dialog .row button")
	w.shows("#about", "Written 5 times")
	w.press("#delete")
	w.press("dialog .main")
	w.shows("#about", "Deleted")

	// A new key does not overwrite one.
	w.put(api, "e/taken", "theirs")
	w.press("#create")
	w.enter("dialog [name=key]", "e/taken")
	w.appendAndSave("mine")
	w.shows("dialog .fail", "already exists")
	w.enter("dialog [name=key]", "e/café")
	w.press("dialog .main")
	w.shows("#name", "café")
	w.stores(api, "e/café", "mine")
	w.stores(api, "e/taken", "theirs")

	w.leasedKey(api)
	w.checkNoBrowserErrors()
}

// leasedKey tests that an edit keeps a key's lease, whose ID a JavaScript number cannot hold.
func (w *window) leasedKey(api *client.Client) {
	const lease = "9007199254740993"
	for _, call := range [][2]string{
		{"lease/grant", `{"TTL":600,"ID":"` + lease + `"}`}, {"kv/put", `{"key":"bA==","lease":"` + lease + `"}`},
	} {
		response, err := http.Post("http://"+w.node.Address+"/v3/"+call[0], "", strings.NewReader(call[1]))
		w.check(response, err)
		w.check(nil, response.Body.Close())
	}
	w.openKey(api, "l")
	w.press("#edit")
	w.appendAndSave("x")
	w.shows("#about", "Written 2 times")
	w.shows("#about", "its lease "+lease)
}

// keyList tests prefixes, pages and names in the list of keys.
func (w *window) keyList(api *client.Client) {
	for i := range 42 {
		w.put(api, fmt.Sprintf("user:%02d", i), "v")
	}
	w.put(api, "users", "v")
	w.enter("#from", "user:")
	w.press("#go button")
	w.shows("#t-under", "start with user:")
	w.press("#next")
	w.shows("#keys", "user:41")
	w.press("#keys a")
	w.shows("#name", "user:40")
	w.shows("#keys [aria-current]", "user:40")
	w.until(`document.querySelectorAll("#keys tr").length === 2`)

	const long = "a name that is longer than a line of the list, and that differs only at its end"
	for _, key := range []string{"日本語/キー", "日本語/" + long, "日本語/\xff\xfe", "日本語/⟨hex ff fe⟩"} {
		w.put(api, key, "v")
	}
	w.goTo("/ui/keys?key=日本語/キー")
	w.shows("#about", "Written 1 time")
	w.shows(fmt.Sprintf("#keys [title=%q]", "日本語/"+long), long)
	w.until(`new Set([...document.querySelectorAll("#keys a")].map(a => a.text)).size === 4`)
	w.pictures("key-names")

	// The navigation wraps on a phone with large text.
	w.do("the window", chromedp.EmulateViewport(360, 900))
	w.until(`(document.documentElement.style.fontSize = "200%",
		[...document.querySelectorAll("nav a")].every(a => a.getBoundingClientRect().right <= 360))`)
	w.picture("large-text")
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	w.checkNoBrowserErrors()
}

// keyPermissions tests the keys page as a user who may read all keys, and write those in config/.
func (w *window) keyPermissions(root *client.Client) {
	w.openKey(root, "config/mode", "on")
	w.offers("#changes button", "Edit… Delete… New key…")
	w.press("#edit")
	w.appendAndSave("!")
	w.shows("#said", "Saved.")

	w.openKey(root, "secret", "1")
	w.until(`(import("/ui/permissions.js").then(p => p.mayOnKey("write", "default", "secret"))
		.then(() => setTimeout(() => { window.asked = true; })), window.asked === true)`)
	w.offers("#changes button", "")
}
