//go:build e2e

package e2e

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// rejects runs a command that must fail with a message that contains want.
func (c *cluster) rejects(want string, args ...string) {
	c.t.Helper()
	if a := c.cli(args...); a.code == 0 || !strings.Contains(a.err, want) {
		c.t.Errorf("%q: exit code %d, want a failure with %q: %s%s", args, a.code, want, a.out, a.err)
	}
}

// warns runs a command that must succeed with a message that contains want.
func (c *cluster) warns(want string, args ...string) {
	c.t.Helper()
	if a := c.cli(args...); a.code != 0 || !strings.Contains(a.err, want) {
		c.t.Errorf("%q: exit code %d, want success with %q: %s%s", args, a.code, want, a.out, a.err)
	}
}

// backUp takes a backup into a new directory, and returns the directory.
func (c *cluster) backUp(flags ...string) string {
	c.t.Helper()
	dir := filepath.Join(c.t.TempDir(), "backups")
	c.ok(append([]string{"backup", "create", dir, "--no-throttle"}, flags...)...)
	return dir
}

// scheduleGuarded creates a topic with two pending events. With the keys that it writes, the guard
// of "remind" holds and that of "dun" does not. Without these keys it is the other way round.
func (c *cluster) scheduleGuarded(topic, keyspace string) {
	c.t.Helper()
	c.ok("kv", "put", "order", "open", "--keyspace", keyspace)
	c.ok("kv", "put", "paid", "yes", "--keyspace", keyspace)
	c.ok("topic", "create", topic, "--partitions", "1")
	for id, guard := range map[string]string{"remind": "order value = open", "dun": "paid absent"} {
		c.ok("event", "publish", topic, id, "--id", id, "--in", "1d", "--keyspace", keyspace, "--only-if", guard)
	}
}

// makeDue makes the events of scheduleGuarded due.
func (c *cluster) makeDue(topic string) {
	c.t.Helper()
	c.ok("event", "reschedule", topic, "--id", "dun", "--in", "0s")
	c.ok("event", "reschedule", topic, "--id", "remind", "--in", "0s")
}

// wantReminder checks that the guards of scheduleGuarded found their keys.
func (c *cluster) wantReminder(topic string) {
	c.t.Helper()
	if out := c.ok("event", "subscribe", topic, "--group", "new", "--count", "1"); !strings.Contains(out, "remind") {
		c.t.Errorf("topic %s delivers %q, want the reminder", topic, out)
	}
}

func TestRestoreLetsNewGroupsReuseIDsOfDeletedOnes(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("topic", "create", "jobs", "--partitions", "2")
	c.ok("event", "publish", "jobs", "job", "--count", "4")
	c.ok("group", "create", "jobs", "--group", "mail")
	c.ok("group", "create", "jobs", "--group", "debug")
	c.ok("group", "delete", "jobs", "--group", "debug", "--yes")
	other := start(t, 1)
	other.ok("restore", c.backUp())
	other.ok("event", "subscribe", "jobs", "--group", "billing", "--count", "4")
}

func TestRestoredCopyOfTopicHasItsOwnLagMetric(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("topic", "create", "jobs", "--partitions", "1")
	c.ok("event", "publish", "jobs", "job", "--count", "4")
	c.ok("group", "create", "jobs", "--group", "g")
	c.ok("restore", c.backUp(), "--topic", "jobs=copy")
	response, err := http.Get("http://" + c.Nodes[0].HTTP + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	metrics, err := io.ReadAll(response.Body)
	for _, topic := range []string{"jobs", "copy"} {
		if want := `almanac_group_lag_events{group="g",topic="` +
			topic + `"} 4`; !strings.Contains(string(metrics), want) {
			t.Errorf("the metrics lack %s (error: %v)", want, err)
		}
	}
}

func TestRestoredGuardsWaitForTheirKeyspace(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "create", "orders")
	c.scheduleGuarded("mail", "orders")
	c.scheduleGuarded("sms", "orders")
	c.scheduleGuarded("plain", "default")
	whole, partial := c.backUp(), c.backUp("--exclude", "orders")

	other := start(t, 1)
	other.rejects("add --keyspace default", "restore", whole, "--topic", "plain")
	other.warns(`keyspace "orders", which does not exist`, "restore", whole, "--topic", "mail")
	other.warns(`keyspace "orders", which does not exist`, "restore", partial, "--topic", "sms")
	other.makeDue("mail")
	other.makeDue("sms")
	other.ok("restore", whole, "--topic", "plain", "--keyspace", "default")
	other.makeDue("plain")
	other.wantReminder("plain")
	other.ok("restore", whole, "--keyspace", "orders")
	other.wantReminder("mail")
	other.wantReminder("sms")
	if out := other.ok("event", "get", "mail", "--id", "remind"); !strings.Contains(out, "orders") {
		t.Errorf("the guard does not name its keyspace:\n%s", out)
	}

	c.ok("restore", partial, "--topic", "mail=copy") // its keyspace is not in the backup, but still exists
	c.makeDue("copy")
	c.wantReminder("copy")
}

func TestGuardsFollowKeyspaceThatWasDeletedAndRestored(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "create", "orders")
	first := ""
	for _, topic := range []string{"before", "between"} { // their guards contain different ids
		c.scheduleGuarded(topic, "orders")
		if first == "" {
			first = c.backUp()
		}
		c.ok("keyspace", "delete", "orders", "--yes")
		c.ok("restore", first, "--keyspace", "orders")
	}
	other := start(t, 1)
	other.ok("restore", c.backUp())
	for _, in := range []*cluster{c, other} {
		for _, topic := range []string{"before", "between"} {
			in.makeDue(topic)
			in.wantReminder(topic)
		}
	}
}

func TestGuardsFollowRecreatedKeyspaceThatWasDeletedAndRestored(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "create", "orders")
	c.scheduleGuarded("first", "orders")
	backup := c.backUp()
	c.ok("keyspace", "delete", "orders", "--yes")
	c.ok("keyspace", "create", "orders") // no backup knows this id
	c.scheduleGuarded("second", "orders")
	c.ok("keyspace", "delete", "orders", "--yes")
	c.ok("restore", backup, "--keyspace", "orders")
	c.makeDue("second")
	c.wantReminder("second")
}

func TestRestoreRejectsGuardsOnEmptyKeyspace(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "create", "orders")
	c.scheduleGuarded("mail", "orders")
	c.scheduleGuarded("plain", "default")
	whole, partial := c.backUp(), c.backUp("--exclude", "default")

	other := start(t, 1)
	other.ok("keyspace", "create", "orders")
	other.rejects("write its keys first", "restore", partial, "--topic", "plain")
	other.rejects("delete the empty keyspace", "restore", whole, "--topic", "mail")
	other.warns("which is empty in this cluster", "restore", whole, "--topic", "mail", "--yes")
	other.ok("keyspace", "delete", "orders", "--yes")
	other.ok("restore", whole, "--keyspace", "orders")
	other.makeDue("mail")
	other.wantReminder("mail")
}

func TestGuardsKeepWaitingAfterRestoreIsAborted(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "create", "orders")
	c.scheduleGuarded("mail", "orders")
	good, bad := c.backUp(), c.backUp()
	chunks, _ := filepath.Glob(bad + "/chunks/*/*")
	for _, path := range chunks {
		content, err := os.ReadFile(path)
		if err := errors.Join(err, os.WriteFile(path, make([]byte, len(content)), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	c.ok("keyspace", "delete", "orders", "--yes")
	c.rejects("chunk", "restore", bad, "--keyspace", "orders")
	c.ok("restore", "--abort", "--yes")
	c.makeDue("mail")
	poll.Until(t, 20*time.Second, "the status to name the waiting guards", func(context.Context) string {
		if out := c.ok("cluster", "status"); !strings.Contains(out, "restore or create that keyspace") {
			return out
		}
		return ""
	})
	c.ok("restore", good, "--keyspace", "orders")
	c.wantReminder("mail")
}
