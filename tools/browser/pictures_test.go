package browser

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"image"
	"image/color"
	"image/draw"
	"image/png"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/demoshop"
	"github.com/almanacdb/almanac/internal/test/poll"
)

var work = flag.Duration("workload", 0, "how long TestPictures runs its workload before it takes screenshots")

// kinds describes the topics of an imaginary shop. rate is the approximate number of events per
// minute, which is scaled up during the day and down at night.
var kinds = []struct {
	topic, id, payload string
	rate               float64
}{
	{"reminders", "call", `{"kind":"call-back","desk":%d,"to":"customer-%[1]d"}`, 40},
	{"session-timeouts", "session", `{"session":%d}`, 25},
	{"invoices", "invoice", `{"invoice":%d,"amount":"49.00 EUR"}`, 6},
	{"price-changes", "price", `{"article":%d}`, 3},
	{"cart-reminders", "cart", `{"cart":%d}`, 2},
}

// pictureHeight is the maximum height of a screenshot, in pixels.
const pictureHeight = 848

// small crops a screenshot to pictureHeight and reduces it to 256 colours.
func small(t *testing.T, whole []byte) []byte {
	t.Helper()
	from, err := png.Decode(bytes.NewReader(whole))
	if err != nil {
		t.Fatal(err)
	}
	area := from.Bounds()
	area.Max.Y = min(area.Max.Y, pictureHeight)
	seen := map[color.Color]int{}
	for y := range area.Max.Y {
		for x := range area.Max.X {
			seen[from.At(x, y)]++
		}
	}
	often := slices.SortedFunc(maps.Keys(seen), func(a, b color.Color) int { return seen[b] - seen[a] })
	to := image.NewPaletted(area, often[:min(len(often), 256)])
	draw.Draw(to, area, from, image.Point{}, draw.Src)
	var b bytes.Buffer
	if err := (&png.Encoder{CompressionLevel: png.BestCompression}).Encode(&b, to); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// TestPictures takes screenshots for the documentation, after running a workload for the duration
// given by -workload. It is skipped without that flag. ALMANAC_PICTURES names the output
// directory.
func TestPictures(t *testing.T) {
	if *work == 0 {
		t.Skip("the flag -workload is not set")
	}
	browser, c := installed(t), cluster(t)
	api, ctx := c.NewClient(client.Options{}), poll.Context(t, *work+5*time.Minute)
	rng := rand.New(rand.NewPCG(1, 2))
	for _, k := range kinds {
		if _, err := api.Events.CreateTopic(ctx, k.topic, client.TopicOptions{Partitions: 4}); err != nil {
			t.Fatal(err)
		}
		var events []client.NewEvent
		for minute := range 24 * 60 {
			hour := math.Mod(float64(time.Now().UTC().Hour())+float64(minute)/60, 24)
			for range int(k.rate * (1.1 + math.Sin((hour-8)/12*math.Pi)) * (0.7 + 0.6*rng.Float64())) {
				n := len(events) + 10_000
				events = append(events, client.NewEvent{
					Payload: fmt.Appendf(nil, k.payload, n), MessageID: fmt.Sprintf("%s-%d", k.id, n),
					OrderingKey: fmt.Appendf(nil, "customer-%d", rng.IntN(9000)),
					Delay:       time.Duration(minute)*time.Minute + time.Duration(rng.Int64N(int64(time.Minute))) + 1,
				})
			}
		}
		for ; len(events) > 0; events = events[min(len(events), 5000):] {
			if _, err := api.Events.Publish(ctx, k.topic, events[:min(len(events), 5000)]...); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, err := api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: "invoices", Group: "pdf", Policy: &almanacv1.GroupPolicy{Paused: new(true)},
	}); err != nil {
		t.Fatal(err)
	}
	working, stop := context.WithTimeout(ctx, *work)
	defer stop()
	begun := time.Now()
	for _, g := range [][2]string{
		{"reminders", "mailer"}, {"reminders", "push"}, {"reminders", "audit"}, {"session-timeouts", "logout"},
		{"price-changes", "shop"},
	} {
		member, err := api.Events.Subscribe(ctx, client.SubscribeOptions{Topic: g[0], Group: g[1]})
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			for n := 0; ; n++ {
				e, err := member.Next(working)
				if err != nil {
					return
				}
				if g[1] == "mailer" && time.Since(begun) > *work*2/3 && n%3 == 0 {
					_ = member.Nack(client.NackOptions{
						GiveUp: n%9 == 0, Delay: time.Hour, Error: "421 4.7.0 too many connections",
					}, e)
				} else {
					_ = member.Ack(e)
				}
			}
		}()
	}
	for tick := time.NewTicker(20 * time.Millisecond); working.Err() == nil; <-tick.C {
		key := fmt.Appendf(nil, "users/%d", rng.IntN(9000))
		if _, err := api.KV.Put(ctx, key, []byte(`{"balance":100}`)); err != nil {
			t.Fatal(err)
		}
		for range 4 {
			if _, err := api.KV.Get(ctx, key); err != nil {
				t.Fatal(err)
			}
		}
	}
	w := open(t, browser, c.Nodes[0])
	for name, page := range map[string]struct{ path, zoom string }{
		"now": {"/", ""}, "topic": {"/ui/topic?name=reminders", `[data-zoom="hour"]`},
		"group": {"/ui/group?topic=reminders&name=mailer", ""}, "nodes": {"/ui/nodes", ""},
	} {
		for _, theme := range []string{"light", "dark"} {
			for _, width := range []int64{1280, 390} {
				w.do("the window", chromedp.EmulateViewport(width, 800))
				at := page.path + "?theme="
				if name == "topic" || name == "group" {
					at = page.path + "&theme="
				}
				w.goTo(at + theme)
				w.until(`document.querySelectorAll("main td").length > 3`)
				if page.zoom != "" {
					w.do(page.zoom, chromedp.Click(page.zoom))
					// Zooming redraws the list, so find and click the button in one step.
					w.until(`(b => b !== null && (b.click(), true))(document.querySelector("#due tbody button"))`)
					w.shows("#event", "State in each group")
				}
				w.until(
					`document.querySelectorAll("main svg path, main svg .bar-future").length > 2 || location.pathname === "/ui/nodes"`)
				w.picture(fmt.Sprintf("%s-%s-%d", name, theme, width))
			}
		}
	}
	w.checkNoBrowserErrors()
}

// TestPicturesOfWorkflow takes the README's screenshot, workflow-light-1280.
func TestPicturesOfWorkflow(t *testing.T) {
	if *work == 0 {
		t.Skip("the flag -workload is not set")
	}
	browser, c := installed(t), cluster(t)
	w, api := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{})
	serveShop(t, api)
	w.check(nil, demoshop.PlaceOrders(poll.Context(t, time.Minute), api, func(_, _ string) {}))
	w.goTo(orderPath(demoshop.Refunded))
	w.shows("#output", "refunded")
	w.pictures("workflow")
}
