//go:build e2e

package e2e

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestDevCommandDeliversTomorrowsReminderNow(t *testing.T) {
	t.Parallel()
	c, at := start(t, 1), freeAddresses(t, 1)[0]
	if a := c.cli("dev", "advance", "1h"); a.code != 1 || !strings.Contains(a.err, "ordinary node") {
		t.Errorf("an ordinary node responds %+v", a)
	}
	node := &localcluster.Process{LogPath: filepath.Join(t.TempDir(), "log"), Command: func() (string, []string) {
		return "env", []string{
			"TMPDIR=" + t.TempDir(), binary, "dev", "--at", "2030-01-01T00:00:00Z", "--listen", at, "--http", "127.0.0.1:0",
		}
	}}
	if err := node.Start(); err != nil {
		t.Fatal(err)
	}
	defer node.Kill()
	poll.True(t, "the suggested commands", func() bool { return strings.Contains(node.LogTail(2000), "dev advance") })
	for _, step := range []struct{ args, want string }{
		{"dev advance next", `"reason":"not_found"`},
		{"topic create reminders", "reminders"},
		{"event publish reminders hello --in 1d", "published"},
		{"dev advance 1d", `{"now_ms":18935424`},
		{"event subscribe reminders --group g --count 1", "hello"},
		{"dev advance 2030-01-01T12:00:00Z", "backwards"},
		{"dev advance soon", "not a duration"},
		{"token add t root --ttl 1h", "secret"},
		{"dev now", `{"now_ms":18935424`},
	} {
		a := run(t, time.Minute, "", binary, append(strings.Fields(step.args), "--endpoints", at, "-o", "json")...)
		if !strings.Contains(a.out+a.err, step.want) {
			t.Errorf("%s: got %+v, want %q", step.args, a, step.want)
		}
	}
}

func TestDaysOnADevelopmentNodeMatchSecondsOnACluster(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	scenario := func(c *client.Client, unit time.Duration, pass func(time.Duration)) (got []string) {
		ctx := poll.Context(t, time.Minute)
		must := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		event := func(id string, units time.Duration) client.NewEvent {
			return client.NewEvent{MessageID: id, Delay: units * unit}
		}
		guarded := event("skipped", 2)
		guarded.OnlyIf.Compares = []client.Compare{client.CompareValue([]byte("k"), client.Equal, []byte("absent"))}
		must(c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}))
		must(c.Events.Publish(ctx, "t", event("second", 2), event("first", 1), guarded, event("cancelled", 60),
			event("moved", 60)))
		must(c.Events.Cancel(ctx, "t", client.EventRef{MessageID: "cancelled"}))
		must(c.Events.Reschedule(ctx, "t", client.EventRef{MessageID: "moved"}, event("", 3)))
		sub, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
		must(nil, err)
		pass(4 * unit)
		for range 3 {
			e, err := sub.Next(ctx)
			must(nil, err)
			got = append(got, e.MessageID)
		}
		must(nil, sub.Close(ctx))
		return got
	}
	seconds := scenario(start(t, 3).Client, time.Second, func(time.Duration) {})
	s := almanactest.Start(t)
	days := scenario(s.Client(), 24*time.Hour, func(d time.Duration) { s.Advance(d) })
	if !slices.Equal(days, seconds) || !slices.Equal(days, []string{"first", "second", "moved"}) {
		t.Errorf("days yield %v, and seconds %v", days, seconds)
	}
}
