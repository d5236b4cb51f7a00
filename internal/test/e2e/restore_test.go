//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/fakes3"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// A keyspace can be restored as of any revision in its history. Each restore leaves a gap in that
// history, and later backups and restores preserve all such gaps.
func TestPointInTimeRestore(t *testing.T) {
	t.Parallel()
	c := start(t, 1)
	dir := filepath.Join(t.TempDir(), "backups")
	fails := func(reason string, args ...string) {
		t.Helper()
		if a := c.cli(args...); a.code == 0 || !strings.Contains(a.err, "("+reason+")") {
			t.Errorf("%q: %s%s", args, a.out, a.err)
		}
	}
	value := func(want string, args ...string) {
		t.Helper()
		if a := c.cli(append([]string{"kv", "get", "k", "--value-only", "--keyspace"}, args...)...); strings.TrimSpace(
			a.out) != want {
			t.Errorf("%q: %q, want %q: %s", args, a.out, want, a.err)
		}
	}
	put := func(keyspace, value string) (revision string) {
		t.Helper()
		a := c.ok("kv", "put", "k", value, "--keyspace", keyspace)
		return strings.TrimSpace(strings.TrimPrefix(a, "revision "))
	}
	before := put("default", "0")
	c.ok("keyspace", "create", "shop", "--split-at", "a,m")
	first, second := put("shop", "1"), put("shop", "2")
	c.ok("backup", "create", dir)
	third := put("shop", "3")

	c.ok("restore", dir, "--keyspace", "shop=early", "--at", first)
	value("1", "early")
	value("3", "shop")
	if out := c.ok("keyspace", "list"); !strings.Contains(out, "early") {
		t.Error(out)
	}
	if out := c.ok("cluster", "ranges"); strings.Count(out, "early") != 3 {
		t.Errorf("it is not cut as it was:\n%s", out)
	}
	fails("not_found", "restore", dir, "--keyspace", "shop=x", "--at", before)
	fails("future_revision", "restore", dir, "--keyspace", "shop=x", "--at", third)
	fails("usage", "restore", dir, "--topic", "shop", "--at", first)

	c.ok("backup", "create", dir)
	c.ok("restore", dir, "--keyspace", "early=again")
	value("1", "again")
	value("1", "again", "--rev", first)
	for _, missed := range []string{second, third} { // while one of both was not there
		fails("compacted", "kv", "get", "k", "--keyspace", "again", "--rev", missed)
		fails("compacted", "restore", dir, "--keyspace", "early=x", "--at", missed)
	}
	now := put("again", "4")
	value("4", "again", "--rev", now)
}

// The default keyspace exists in every cluster. A restore must still bring back its policy, and its
// history even if that is longer than the new cluster would retain.
func TestRestoreKeepsPolicyOfDefaultKeyspace(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	dir := filepath.Join(t.TempDir(), "backups")
	c.ok("keyspace", "alter", "default", "--protocol", "chain", "--history", "forever", "--split-size", "16MiB",
		"--replicas", "3", "--split-at", "m")
	c.ok("kv", "put", "a", "1")
	c.ok("kv", "put", "z", "26")
	policy := func(c *cluster) string {
		k, err := c.Client.Keyspaces.Describe(t.Context(), "default")
		if err != nil {
			t.Fatal(err)
		}
		return fmt.Sprint(k.GetProtocol(), k.GetReplicas(), k.GetSplitBytes(), k.GetHistoryMs(), k.GetRanges())
	}
	want := policy(c)
	c.ok("backup", "create", dir)
	other := start(t, 3)
	other.ok("restore", dir)
	if got := policy(other); got != want {
		t.Errorf("the policy is %s, not %s", got, want)
	}
	if out := other.ok("kv", "get", "", "--prefix"); !strings.Contains(out, "26") || !strings.Contains(out, "a ") {
		t.Error(out)
	}
}

func TestRestoreKeepsLimitsAndIgnoresTheQuota(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	dir := filepath.Join(t.TempDir(), "backups")
	c.ok("keyspace", "create", "shop")
	for _, keyspace := range []string{"shop", "default"} {
		c.ok("kv", "put", "a", strings.Repeat("x", 5000), "--keyspace", keyspace)
		c.ok("keyspace", "alter", keyspace, "--quota-bytes", "1000")
	}
	c.ok("user", "add", "ann", "view", "--rate-requests", "7", "--rate-bytes", "900")
	c.ok("backup", "create", dir)
	other := start(t, 1)
	other.ok("restore", dir, "--users")
	for _, keyspace := range []string{"shop", "default"} {
		k, err := other.Client.Keyspaces.Describe(t.Context(), keyspace)
		if out := other.ok("kv", "get", "a", "--keyspace", keyspace); err != nil || k.GetQuotaBytes() != 1000 || len(out) < 5000 {
			t.Errorf("%s has %d bytes and the description %v, %v", keyspace, len(out), k, err)
		}
	}
	users, err := other.Client.Access.ListUsers(t.Context())
	if err != nil || users[0].GetRateRequests() != 7 || users[0].GetRateBytes() != 900 {
		t.Errorf("the users are %v, %v", users, err)
	}
}

// One restore command brings back many topics, and keyspaces that have more ranges than a single
// request may create by splitting. The range boundaries are preserved.
func TestRestoreOfManyRanges(t *testing.T) {
	tier.Long(t)
	c, dir := start(t, 1), filepath.Join(t.TempDir(), "backups")
	cuts := func(from, to int) string {
		var list []string
		for i := from; i < to; i++ {
			list = append(list, fmt.Sprintf("k%04d", i))
		}
		return strings.Join(list, ",")
	}
	c.ok("keyspace", "alter", "default", "--split-at", cuts(0, 601))
	c.ok("keyspace", "create", "large", "--split-at", cuts(0, 1000))
	c.ok("keyspace", "alter", "large", "--split-at", cuts(990, 1050))
	c.ok("kv", "put", "k1040", "v", "--keyspace", "large")
	for i := range 20 {
		c.ok("topic", "create", fmt.Sprint("t", i))
	}
	starts := func(c *cluster) (all []string) {
		for _, name := range []string{"default", "large"} {
			ranges, err := c.Client.Cluster.Ranges(poll.Context(t, 10*time.Second), name, "")
			if err != nil {
				t.Fatal(err)
			}
			for _, r := range ranges {
				all = append(all, name+" "+string(r.GetStart()))
			}
		}
		return all
	}
	want := starts(c)
	c.ok("backup", "create", dir)
	c.Kill(c.Nodes[0], "all nodes are lost")

	other := start(t, 1)
	other.ok("restore", dir)
	if got := starts(other); len(want) != 602+1051 || !slices.Equal(got, want) {
		t.Errorf("%d ranges came back as %d, or begin elsewhere", len(want), len(got))
	}
	if out := other.ok("kv", "get", "k1040", "--keyspace", "large", "--value-only") + other.ok("topic",
		"list"); !strings.HasPrefix(out, "v") || !strings.Contains(out, "t19 ") {
		t.Error(out)
	}
}

// A backup of three nodes can be restored into a single node. The restore reports what it changes
// to fit, and can also report that in advance.
func TestRestoreIntoASmallerCluster(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c, dir := start(t, 3), filepath.Join(t.TempDir(), "backups")
	c.ok("keyspace", "alter", "default", "--replicas", "3")
	c.ok("keyspace", "create", "orders", "--replicas", "3")
	c.ok("keyspace", "create", "notes")
	c.ok("topic", "create", "mails", "--replicas", "3")
	c.ok("kv", "put", "k", "v", "--keyspace", "orders")
	c.ok("backup", "create", dir)

	other := start(t, 1)
	for _, flags := range [][]string{{"--dry-run"}, nil} {
		a := other.cli(append([]string{"restore", dir}, flags...)...)
		if a.code != 0 {
			t.Fatal(a.err)
		}
		for _, what := range []string{`keyspace "default"`, `keyspace "orders"`, `topic "mails"`} {
			if !strings.Contains(a.err, what+
				" had 3 replicas, but this cluster lacks the nodes for that, so it is restored with "+
				"the default number of replicas") {
				t.Errorf("%q does not say so of %s: %s", flags, what, a.err)
			}
		}
		if strings.Contains(a.err, "notes") {
			t.Errorf("%q names one that is as it was: %s", flags, a.err)
		}
	}
	if a := c.cli("restore", dir, "--keyspace", "orders=again", "--dry-run"); a.code != 0 || a.err != "" {
		t.Errorf("where there are enough nodes: %s", a.err)
	}
	if out := other.ok("kv", "get", "k", "--keyspace", "orders"); !strings.Contains(out, "v") {
		t.Error(out)
	}
}

// The commands in docs/operating/backup-and-restore.md restore a deleted topic. The same backup
// then restores a whole cluster with its users.
func TestBackupDrill(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	page, err := os.ReadFile("../../../docs/operating/backup-and-restore.md")
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(t.TempDir(), "backups")
	_, section, _ := strings.Cut(string(page), "\n### Restore a deleted topic\n")
	_, block, _ := strings.Cut(section, "\n```sh\n")
	commands, _, _ := strings.Cut(block, "```")
	if !strings.HasPrefix(commands, "almanac ") {
		t.Fatal("the manual has no commands that restore a deleted topic")
	}
	c.ok("topic", "create", "reminders")
	c.ok("group", "create", "reminders", "--group", "mail")
	c.ok("event", "publish", "reminders", "old")
	c.ok("kv", "put", "k", "v")
	c.ok("role", "add", "staff", "view")
	c.ok("user", "add", "ann", "--role", "staff")
	c.ok("backup", "create", dir)
	c.ok("topic", "delete", "reminders", "--yes")
	deletedAt := time.Now().Format(time.RFC3339Nano)
	script := fmt.Sprintf("set -e; PATH=%s:$PATH ALMANAC_ENDPOINTS=%s; export ALMANAC_ENDPOINTS\n%s",
		filepath.Dir(binary), c.Endpoints(), strings.NewReplacer("/mnt/backups", dir, "14:00", deletedAt).Replace(commands))
	if a := run(t, time.Minute, "", "sh", "-c", script); a.code != 0 {
		t.Fatalf("%s\n%s%s", script, a.out, a.err)
	}
	c.ok("event", "publish", "reminders", "new")
	if out := c.ok("event", "subscribe", "reminders", "--group", "mail", "--count",
		"1"); !strings.Contains(out, "new") {
		t.Errorf("the group gets %q", out)
	}
	c.Kill(c.Nodes[0], "all nodes are lost")

	other := start(t, 1)
	if out := other.ok("restore", dir, "--users"); !strings.Contains(out,
		"almanac group reset reminders --group mail --to latest") {
		t.Errorf("it does not say how to skip events: %s", out)
	}
	other.ok("group", "resume", "--all")
	if out := other.ok("event", "subscribe", "reminders", "--group", "mail", "--count",
		"1"); !strings.Contains(out, "old") {
		t.Errorf("the group gets %q", out)
	}
	if out := other.ok("kv", "get", "k") + other.ok("user", "list"); !strings.Contains(out, "v") ||
		!strings.Contains(out, "ann") || !strings.Contains(out, "staff") {
		t.Error(out)
	}
}

// A restore with invalid input fails with a clear error and leaves nothing behind.
func TestRestoreOfBadBackups(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	dir := filepath.Join(t.TempDir(), "backups")
	c.ok("kv", "put", "k", "v")
	c.ok("keyspace", "create", "shop")
	c.ok("kv", "put", "k", "v", "--keyspace", "shop")
	c.ok("user", "add", "ann")
	c.ok("backup", "create", dir)
	fails := func(what string, args ...string) {
		t.Helper()
		if a := c.cli(append([]string{"restore", dir}, args...)...); a.code == 0 || !strings.Contains(a.err, what) {
			t.Errorf("%q: %s%s", args, a.out, a.err)
		}
	}
	fails(`the backup contains: default, shop`, "--keyspace", "shops")
	fails(`the backup contains: none`, "--topic", "shop")
	fails(`cannot restore two keyspaces under the same name "x"`, "--keyspace", "default=x", "--keyspace", "shop=x")
	fails(`"default" is not empty`, "--keyspace", "default")
	fails(`"shop" already exists`, "--keyspace", "shop")
	c.ok("user", "delete", "ann")
	c.ok("user", "add", "ann", "view")
	fails(`user "ann" already exists`, "--keyspace", "shop=x", "--users")

	chunks, err := filepath.Glob(filepath.Join(dir, "chunks", "*", "*"))
	if err != nil || len(chunks) == 0 {
		t.Fatal(chunks, err)
	}
	for _, chunk := range chunks {
		if err := os.WriteFile(chunk, []byte("changed"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	fails("has changed since it was written", "--keyspace", "shop=x")
	for _, chunk := range chunks {
		if err := os.Remove(chunk); err != nil {
			t.Fatal(err)
		}
	}
	fails("of the backup is missing", "--keyspace", "shop=x")
	if a := c.cli("kv", "get", "k", "--keyspace", "x"); a.code == 0 {
		t.Errorf("half a keyspace is there: %s", a.out)
	}
	c.ok("keyspace", "delete", "x (being restored)", "--yes")

	manifests, err := filepath.Glob(filepath.Join(dir, "backups", "*"))
	if err != nil || len(manifests) != 1 {
		t.Fatal(manifests, err)
	}
	if err := os.Remove(manifests[0]); err != nil { // it comes last
		t.Fatal(err)
	}
	fails("there is no backup in")
	if a := c.cli("backup", "prune", dir, "--keep", "1d"); a.code == 0 ||
		!strings.Contains(a.err, "there is no backup in") {
		t.Errorf("a place without backups is pruned: %s%s", a.out, a.err)
	}
}

// A keyspace or topic can be restored whatever its name is. The backup location is accepted in the
// forms in which users commonly write it.
func TestRestoreOfOddNames(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	home := t.TempDir()
	t.Setenv("HOME", home)
	c := start(t, 1)
	long := strings.Repeat("ü", 127)
	for _, name := range []string{"a", "a=b", long + "1", long + "2"} {
		c.ok("keyspace", "create", name)
		c.ok("kv", "put", "k", name, "--keyspace", name)
	}
	c.ok("topic", "create", long)
	if a := c.cli("backup", "list", "~/my backups"); a.code != 0 ||
		a.out != "" || !strings.Contains(a.err, "there is no backup in") {
		t.Errorf("a place without backups: %s%s", a.out, a.err)
	}
	c.ok("backup", "create", "~/my backups")
	files, err := os.ReadDir(filepath.Join(home, "my backups", "backups"))
	if err != nil || len(files) != 1 {
		t.Fatal(files, err)
	}
	other := start(t, 1)
	other.ok("restore", "~/my backups", "--backup", files[0].Name(), "--topic", long,
		"--keyspace", long+"1", "--keyspace", long+"2", "--keyspace", "a=b", "--keyspace", "a=b=c",
		"--keyspace", "a=x=y")
	for name, was := range map[string]string{
		long + "1": long + "1", long + "2": long + "2", "a=b": "a=b", "c": "a=b", "x=y": "a",
	} {
		if out := other.ok("kv", "get", "k", "--keyspace", name, "--value-only"); strings.TrimSpace(out) != was {
			t.Errorf("%s has the keys of %s", name, out)
		}
	}
	other.ok("event", "publish", long, "hello")
}

// An interrupted restore exposes no data, and can be resumed or restarted.
func TestInterruptedRestore(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	dir := filepath.Join(t.TempDir(), "backups")
	c.ok("keyspace", "create", "shop", "--split-at", "m")
	c.ok("kv", "put", "a", "1", "--keyspace", "shop")
	c.ok("kv", "put", "z", "26", "--keyspace", "shop")
	c.ok("backup", "create", dir)
	chunks, err := filepath.Glob(filepath.Join(dir, "chunks", "*", "*"))
	if err != nil || len(chunks) != 2 {
		t.Fatal(chunks, err)
	}
	for i, flags := range [][]string{{"--resume"}, nil} {
		repair := corrupt(t, chunks[i])
		name := fmt.Sprintf("again%d", i)
		args := append([]string{"restore", dir, "--keyspace", "shop=" + name}, flags...)
		if a := c.cli(args...); a.code == 0 || !strings.Contains(a.err, "--resume") {
			t.Errorf("%s%s", a.out, a.err)
		}
		if a := c.cli("kv", "get", "a", "--keyspace", name+" (being restored)", "--request-timeout",
			"2s"); a.code == 0 {
			t.Errorf("half a keyspace can be read: %s", a.out)
		}
		c.ok("backup", "create", dir+"-meanwhile") // it leaves out what is being restored
		repair()
		c.ok(args...)
		if out := c.ok("kv", "get", "", "--prefix", "--keyspace", name); !strings.Contains(out, "26") ||
			!strings.Contains(out, "a ") {
			t.Errorf("%q: %s", flags, out)
		}
	}
}

// A restore can be interrupted after it has loaded all data but before it has published the names.
// Repeating the command then reports which flag to add, and that flag completes the restore. The
// same holds if it is unknown whether the restore had finished.
func TestRestoreResumesAfterLateInterruption(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	store := fakes3.New(t)
	place := "s3://" + fakes3.Bucket + "/late"
	c := start(t, 1)
	c.ok("kv", "put", "k", "default")
	c.ok("keyspace", "create", "shop", "--split-at", "m")
	c.ok("kv", "put", "k", "shop", "--keyspace", "shop") // one of its ranges is empty
	c.ok("topic", "create", "mails")
	c.ok("group", "create", "mails", "--group", "g")
	c.ok("event", "publish", "mails", "hello")
	c.ok("user", "add", "ann")
	c.ok("backup", "create", place)

	other := start(t, 1)
	args := []string{"restore", place, "--users"}
	fails := func(wants ...string) {
		t.Helper()
		a := other.cli(args...)
		for _, want := range wants {
			if a.code == 0 || !strings.Contains(a.err, want) {
				t.Errorf("without %q: %s%s", want, a.out, a.err)
			}
		}
	}
	var interrupted atomic.Bool
	store.Intercept(func(_ http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.URL.Path, "/chunks/") &&
			strings.Contains(other.ok("keyspace", "list"), "being restored") &&
			interrupted.CompareAndSwap(false, true) {
			store.Intercept(nil)
			other.ok("keyspace", "create", "shop") // so nothing gets its name
		}
	})
	fails(`"shop" already exists`)
	other.ok("keyspace", "delete", "shop", "--yes")
	if out := other.ok("keyspace", "list"); !strings.Contains(out, "shop (being restored)") {
		t.Fatalf("it was not interrupted before the names: %s", out)
	}
	fails("--resume")
	resumed := append(args, "--resume")
	for range 2 {
		if out := other.ok(resumed...); !strings.Contains(out, "almanac group resume mails --group g") {
			t.Errorf("it does not say how to go on: %s", out)
		}
		for _, keyspace := range []string{"default", "shop"} {
			if out := other.ok("kv", "get", "k", "--keyspace", keyspace,
				"--value-only"); strings.TrimSpace(out) != keyspace {
				t.Errorf("%s has %q", keyspace, out)
			}
		}
		if out := other.ok("keyspace", "list") + other.ok("topic", "list"); strings.Contains(out, "being restored") {
			t.Errorf("something is left: %s", out)
		}
	}
	fails("--resume", "=NAME")
}

// ok runs a command that must succeed, and returns what it says.
func (c *cluster) ok(args ...string) string {
	c.t.Helper()
	a := c.cli(args...)
	if a.code != 0 {
		c.t.Fatalf("%q: %s", args, a.err)
	}
	return a.out
}
