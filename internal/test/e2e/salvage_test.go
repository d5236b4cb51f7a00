//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// salvageLoad writes keys, events and transactions, and remembers which were acknowledged.
type salvageLoad struct {
	mu    sync.Mutex
	acked []string // names that begin with "put", "event" or "txn"
	count atomic.Int64
}

func (l *salvageLoad) write(ctx context.Context, c *client.Client, kind string, writer int) {
	for i := 0; ctx.Err() == nil; i++ {
		name := fmt.Sprintf("%s/%d/%d", kind, writer, i)
		event := client.NewEvent{MessageID: name, Delay: 24 * time.Hour}
		var err error
		switch kind {
		case "put":
			_, err = c.WithKeyspace("load").Put(ctx, []byte(name), nil)
		case "event":
			_, err = c.Events.Publish(ctx, "jobs", event)
		default:
			_, err = c.Update(ctx, func(tx *client.Tx) error {
				keys := tx.WithKeyspace("load")
				return errors.Join(keys.Put([]byte("a"+name), nil), keys.Put([]byte("z"+name), nil),
					tx.Publish("jobs", event))
			})
		}
		if err == nil {
			l.mu.Lock()
			l.acked = append(l.acked, name)
			l.mu.Unlock()
			l.count.Add(1)
		}
	}
}

// restoreSalvaged restores a backup into a new cluster, and returns its keys and message IDs.
func restoreSalvaged(t *testing.T, location string) map[string]bool {
	t.Helper()
	c, found := start(t, 1), make(map[string]bool)
	poll.Until(t, 20*time.Second, "the new cluster to pass the old oracle's bound", func(context.Context) string {
		a := c.cli("restore", location, "--no-throttle")
		if strings.Contains(a.err, "ahead of this cluster") {
			return a.err
		}
		if a.code != 0 || !strings.Contains(a.err, "was salvaged") {
			t.Fatalf("the restore failed or did not warn: %+v", a)
		}
		return ""
	})
	ctx := poll.Context(t, time.Minute)
	for kv, err := range c.Client.WithKeyspace("load").Scan(ctx, client.Prefix(nil), client.ScanOptions{}) {
		if err != nil {
			t.Fatal(err)
		}
		found[string(kv.Key)] = true
	}
	for e, err := range c.Client.Events.List(ctx, "jobs", client.EventFilter{}, 0) {
		if err != nil {
			t.Fatal(err)
		}
		found[e.MessageID] = true
	}
	return found
}

func corruptLog(t *testing.T, dir string) {
	t.Helper()
	for name, data := range filesIn(t, filepath.Join(dir, "journal")) {
		if err := os.WriteFile(name, []byte(strings.Repeat("x", len(data))), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// All nodes are killed under load. Two directories yield every acknowledged write and only whole
// transactions. One directory yields the writes that were acknowledged a second before the kill.
func TestSalvage(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	c.ok("keyspace", "create", "load", "--split-at", "m")
	c.ok("topic", "create", "jobs", "--partitions", "4")
	var load salvageLoad
	var writers sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	for i, kind := range []string{"put", "event", "txn", "txn", "txn", "txn", "txn", "txn"} {
		writers.Go(func() { load.write(ctx, c.Client, kind, i) })
	}
	progress := func() int {
		want := load.count.Load() + 200
		poll.True(t, "acknowledged writes", func() bool { return load.count.Load() >= want })
		return int(want)
	}
	progress()
	c.ok("cluster", "split", "q", "--keyspace", "load")
	early, acknowledged := progress(), time.Now()
	if a := c.cli("backup", "salvage", t.TempDir(), "--data-dir", c.Nodes[0].Dir); !strings.Contains(a.err, "in use") {
		t.Errorf("the directory of a running node yields %+v", a)
	}
	for time.Since(acknowledged) < time.Second {
		progress()
	}
	c.KillAll()
	stop()
	writers.Wait()

	first, second := c.Nodes[0].Dir, c.Nodes[2].Dir
	before := []map[string]string{filesIn(t, first), filesIn(t, second)}
	for _, test := range []struct {
		flags    []string
		want     []string
		majority bool
	}{
		{[]string{"--data-dir", first}, load.acked[:early], false},
		{[]string{"--data-dir", first, "--data-dir", second}, load.acked, true},
	} {
		location := filepath.Join(t.TempDir(), "salvaged")
		t.Log(c.ok(append([]string{"backup", "salvage", location}, test.flags...)...))
		found := restoreSalvaged(t, location)
		whole := func(name string) bool {
			return found[name] && (!strings.HasPrefix(name, "txn") || found["a"+name] && found["z"+name])
		}
		for _, name := range test.want {
			if !whole(name) {
				t.Fatalf("%v: the acknowledged write %s is missing", test.flags, name)
			}
		}
		for name := range found {
			if test.majority && !whole(strings.TrimLeft(name, "az")) {
				t.Fatalf("the transaction of %s is partly missing", name)
			}
		}
	}
	if !maps.Equal(before[0], filesIn(t, first)) || !maps.Equal(before[1], filesIn(t, second)) {
		t.Error("the salvage changed a data directory")
	}

	corruptLog(t, second)
	a := c.cli("backup", "salvage", t.TempDir(), "--dry-run", "--data-dir", second, "--data-dir", first)
	if a.code != 0 || !strings.Contains(a.err, "skipped the log of "+second) {
		t.Errorf("a corrupt directory beside a sound one yields %+v", a)
	}
}

// The only survivor has a corrupt log and lacks some ranges. That needs --allow-missing, and guards
// that would read those ranges need --yes.
func TestSalvageWithMissingRanges(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	c.ok("keyspace", "create", "single", "--replicas", "1", "--split-at", "h,p")
	c.ok("topic", "create", "guarded")
	c.ok("event", "publish", "guarded", "x", "--in", "24h", "--only-if", "a exists", "--keyspace", "single")
	for _, n := range c.Nodes { // every replica must have the event
		c.Terminate(n)
		c.Restart(n)
		c.Healthy(3)
	}
	location := filepath.Join(t.TempDir(), "salvaged")
	c.ok("backup", "create", location)
	c.Terminate(c.Nodes[0])
	c.KillAll()
	corruptLog(t, c.Nodes[0].Dir) // the node has flushed its state store, which is enough
	args := []string{"backup", "salvage", location, "--data-dir", c.Nodes[0].Dir}
	if a := c.cli(args...); a.code == 0 || !strings.Contains(a.err, `missing: keyspace "single"`) {
		t.Fatalf("without --allow-missing: %+v", a)
	}
	_, name, _ := strings.Cut(c.ok(append(args, "--allow-missing")...), "created the salvaged backup ")
	name, _, _ = strings.Cut(name, ":")
	if out := c.ok("backup", "list", location); !strings.Contains(out, "missing spans") {
		t.Errorf("the list is %s", out)
	}
	fresh := start(t, 1)
	if a := fresh.cli("restore", location); !strings.Contains(a.err, "--backup is required") {
		t.Errorf("beside an ordinary backup: %+v", a)
	}
	poll.Until(t, 20*time.Second, "the restore to refuse the guards", func(context.Context) string {
		if a := fresh.cli("restore", location, "--backup", name); a.code == 0 ||
			!strings.Contains(a.err, "lacks a part") {
			return fmt.Sprint(a)
		}
		return ""
	})
	fresh.ok("restore", location, "--backup", name, "--yes")
}
