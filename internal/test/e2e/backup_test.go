//go:build e2e

package e2e

import (
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/test/fakes3"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var backupKeys = flag.Int("backup-keys", 5_000, "keys of 4 KiB that TestASecondBackupSendsLittle saves")

// Backups are incremental: after 1 % of the keys have changed, a second backup uploads little. If
// no key has changed, it uploads nothing.
func TestASecondBackupSendsLittle(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	dir, ctx := filepath.Join(t.TempDir(), "backups"), poll.Context(t, 2*time.Minute)
	random := rand.NewChaCha8([32]byte{})
	put := func(from, to, step int) {
		t.Helper()
		var writers errgroup.Group
		writers.SetLimit(64)
		for i := from; i < to; i += step {
			value := make([]byte, 4<<10)
			_, _ = random.Read(value)
			writers.Go(func() error {
				_, err := c.Client.KV.Put(ctx, fmt.Appendf(nil, "key/%05d", i), value)
				return err
			})
		}
		if err := writers.Wait(); err != nil {
			t.Fatal(err)
		}
	}
	backup := func() (bytes, sent int) {
		t.Helper()
		a := c.cli("backup", "create", dir, "--no-throttle", "-o", "json")
		var r struct{ Bytes, SentBytes int }
		if err := json.Unmarshal([]byte(strings.ReplaceAll(a.out, "sent_bytes", "SentBytes")), &r); a.code != 0 ||
			err != nil {
			t.Fatal(a, err)
		}
		return r.Bytes, r.SentBytes
	}
	keys := *backupKeys
	put(0, keys, 1)
	bytes, sent := backup()
	if sent < keys<<12 {
		t.Errorf("%d bytes of %d were sent", sent, bytes)
	}
	put(keys/2, keys/2+keys/100, 1)
	_, second := backup()
	if second == 0 || second > sent/2 {
		t.Errorf("one key of a hundred has changed, and %d bytes were sent, after %d", second, sent)
	}
	if _, third := backup(); third > 0 {
		t.Errorf("nothing has changed, and %d bytes were sent", third)
	}
	put(0, keys, 100)
	_, spread := backup()
	t.Logf("the first backup sent %d bytes, one after a hundredth of the keys had changed %d if they were "+
		"neighbours, and %d if not", sent, second, spread)
	if a := c.cli("backup", "verify", dir); a.code != 0 || strings.Count(a.out, "\n") != 5 {
		t.Error(a)
	}
	if a := c.cli("backup", "prune", dir, "--keep", "0s"); a.code != 0 {
		t.Error(a)
	}
	if a := c.cli("backup", "list", dir); strings.Count(a.out, "\n") != 2 {
		t.Errorf("after the prune there are %s", a.out)
	}
}

// A backup restores a deleted topic. After the loss of all nodes, it also restores their data into
// another cluster.
func TestBackupRestoresTopicAndCluster(t *testing.T) {
	tier.NeedProcesses(t)
	fakes3.New(t)
	c := start(t, 3)
	dir := "s3://" + fakes3.Bucket + "/nightly"
	ok := func(c *cluster, args ...string) string {
		t.Helper()
		a := c.cli(args...)
		if a.code != 0 {
			t.Fatalf("%q: %s", args, a.err)
		}
		return a.out
	}
	wants := func(c *cluster, want string, args ...string) {
		t.Helper()
		if out := ok(c, args...); !strings.Contains(out, want) {
			t.Errorf("%q says %q, not %q", args, out, want)
		}
	}
	ok(c, "kv", "put", "a", "before")
	ok(c, "keyspace", "create", "shop", "--split-at", "m")
	ok(c, "kv", "put", "a", "1", "--keyspace", "shop")
	ok(c, "kv", "put", "z", "26", "--keyspace", "shop")
	ok(c, "topic", "create", "mails", "--partitions", "3")
	for _, m := range []string{"first", "second", "third"} {
		ok(c, "event", "publish", "mails", m, "--key", "k")
	}
	ok(c, "event", "publish", "mails", "later", "--in", "1d", "--only-if", "a value = before")
	wants(c, "first", "event", "subscribe", "mails", "--group", "g", "--count", "1")
	ok(c, "backup", "create", dir)
	part := "s3://" + fakes3.Bucket + "/part"
	if a := c.cli("backup", "create", part, "--exclude", "none"); a.code == 0 || !strings.Contains(a.err, `"none"`) {
		t.Errorf("without what does not exist: %s", a.err)
	}
	ok(c, "backup", "create", part, "--exclude", "mails")
	ok(c, "restore", part, "--keyspace", "shop=copy", "--dry-run")
	if a := c.cli("restore", part, "--topic", "mails=copy", "--dry-run"); a.code == 0 ||
		!strings.Contains(a.err, "mails") {
		t.Errorf("a restore of what was left out: %s", a.err)
	}
	ok(c, "kv", "put", "a", "after")

	ok(c, "topic", "delete", "mails", "--yes")
	if a := c.cli("restore", dir); a.code == 0 || !strings.Contains(a.err, "already_exists") {
		t.Errorf("a restore over what is there: %s", a.err)
	}
	ok(c, "restore", dir, "--topic", "mails")
	wants(c, "later", "event", "list", "mails")
	wants(c, `"paused":true`, "group", "list", "mails", "-o", "json")
	ok(c, "group", "resume", "mails", "--group", "g")
	if out := ok(c, "event", "subscribe", "mails", "--group", "g", "--count", "2"); strings.Contains(out, "first") ||
		!strings.Contains(out, "second") || !strings.Contains(out, "third") {
		t.Errorf("after the restore the group gets %q", out)
	}
	for _, n := range c.Nodes {
		c.Kill(n, "all nodes are lost")
	}

	other := start(t, 1)
	ok(other, "restore", dir)
	wants(other, "before", "kv", "get", "a")
	wants(other, "26", "kv", "get", "z", "--keyspace", "shop")
	wants(other, "later", "event", "list", "mails")
	ok(other, "kv", "put", "a", "on")
	wants(other, "before", "kv", "history", "a")
}

func TestBackupKeepsALongRetryList(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c, dir := start(t, 1), t.TempDir()
	c.ok("topic", "create", "t", "--partitions", "1")
	c.ok("group", "create", "t", "--group", "g")
	c.ok("event", "publish", "t", "x", "--key", "k", "--count", "100")
	c.ok("event", "subscribe", "t", "--group", "g", "--count", "100", "--nack", "--nack-delay", "2s")
	c.ok("backup", "create", dir)
	c.ok("restore", dir, "--topic", "t=copy")
	c.ok("group", "resume", "copy", "--group", "g")
	c.ok("event", "subscribe", "copy", "--group", "g", "--count", "100", "--timeout", "30s")
}
