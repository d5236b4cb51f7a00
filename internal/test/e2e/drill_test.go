//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/localpostgres"
	"github.com/almanacdb/almanac/internal/test/fakes3"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// TestDisasterRecoveryDrill loses all nodes under a running application, and recovers with the
// commands of the manual. It changes only their addresses, the bucket and the data directories.
func TestDisasterRecoveryDrill(t *testing.T) {
	d := newDrill(t)
	backUp := d.next("backup run")
	startNode, initialize, restore := d.next("start"), d.next("init"), d.next("restore")
	adopt, relayRows := d.next("outbox adopt"), d.next("outbox relay")
	resume, status := d.next("group resume"), d.next("cluster status")

	app := startShop(t, d.NewClient(client.Options{}))
	relay := d.background(relayRows)
	throughOutbox := client.EnqueueOptions{Database: client.SQL(d.db.Exec)}

	// The backup finds these jobs running. The workflow has stored one step, and has no children.
	saved := []client.Handle[string]{
		app.enqueue(billWorkflow.Enqueue, "bill"),
		app.enqueue(chargeTask.Enqueue, "direct"),
		app.enqueue(chargeTask.Using(throughOutbox).Enqueue, "relayed"),
	}
	slow := app.enqueue(chargeTask.Enqueue, slowJob)
	app.awaitRuns("approve", "direct", "relayed", slowJob, "cron")
	backups := d.background(backUp)
	poll.Until(t, time.Minute, "the first backup", func(context.Context) string {
		if log := backups.LogTail(4000); !strings.Contains(log, "backup created") {
			return "the log is: " + log
		}
		return ""
	})
	close(app.backedUp)
	app.awaitResults(saved...)
	app.awaitResults(app.enqueue(chargeTask.Using(throughOutbox).Enqueue, "lost"))
	d.awaitEmptyOutbox()

	d.KillAll()
	saved = append(saved, slow, app.enqueue(chargeTask.Using(throughOutbox).Enqueue, "outage"))
	d.replaceNodes(startNode)
	d.shell(initialize)
	app.startWorker(d.NewClient(client.Options{})) // It tries to create the queue.
	d.Healthy(len(d.Nodes))
	d.wantFailure("waits for a restore", "cluster", "status", "--check")

	d.shell(restore)
	close(app.restored)
	poll.Until(t, time.Minute, "the relay to notice the restore", func(context.Context) bool { return relay.Running() })
	if out := d.shell(adopt); !strings.Contains(out, "those relayed after") {
		t.Errorf("adopt does not report the lost call:\n%s", out)
	}
	d.background(relayRows)
	cronRuns := len(app.keysOf("cron"))
	d.shell(resume)
	if out := d.shell(status); strings.Contains(out, "waits for a restore") {
		t.Errorf("the cluster still waits:\n%s", out)
	}

	d.awaitEmptyOutbox()
	app.awaitResults(saved...)
	poll.True(t, "cron to continue", func() bool { return len(app.keysOf("cron")) > cronRuns })
	for _, name := range slices.Concat([]string{"approve", "direct", "relayed", slowJob}, customers) {
		if keys := app.keysOf(name); len(keys) < 2 || len(slices.Compact(slices.Clone(keys))) != 1 || keys[0] == "" {
			t.Errorf("%s ran with the keys %q, want the same key before and after the restore", name, keys)
		}
	}
	if keys := app.keysOf("draft"); len(keys) != 1 {
		t.Errorf("a step that is stored in the backup ran %d times", len(keys))
	}
	if !backups.Running() {
		t.Errorf("backup run has exited: %s", backups.LogTail(4000))
	}
}

// drill is a cluster with an outbox and a bucket.
type drill struct {
	*cluster
	db       *pgx.Conn
	commands []string // those of the manual that the test has not taken yet
}

func newDrill(t *testing.T) *drill {
	t.Helper()
	d := &drill{cluster: start(t, 3)}
	ctx := poll.Context(t, time.Minute)
	postgres, err := localpostgres.Start(ctx)
	d.check(err)
	t.Cleanup(postgres.Close)
	url := postgres.URL("postgres", "postgres")
	d.db, err = pgx.Connect(ctx, url)
	d.check(err)
	t.Cleanup(func() { _ = d.db.Close(context.Background()) })
	_, err = d.db.Exec(ctx, d.mustRun("outbox", "schema"))
	d.check(err)
	d.mustRun("keyspace", "create", "outbox", "--history", "auto")

	fakes3.New(t)
	t.Setenv("DATABASE_URL", url)
	t.Setenv("ALMANAC_ENDPOINTS", d.Endpoints())
	t.Setenv("ALMANAC_MEMORY", "512MiB")
	t.Setenv("PATH", filepath.Dir(binary)+string(os.PathListSeparator)+os.Getenv("PATH"))

	page, err := os.ReadFile("../../../docs/operating/disaster-recovery.md")
	d.check(err)
	text := strings.NewReplacer("\\\n", "", "company-backups", fakes3.Bucket).Replace(string(page))
	for _, block := range tutorialStep.FindAllStringSubmatch(text, -1) {
		d.commands = slices.AppendSeq(d.commands, strings.Lines(block[1]))
	}
	return d
}

func (d *drill) check(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

// next takes the manual's next command, which must be the named one.
func (d *drill) next(name string) string {
	d.t.Helper()
	if len(d.commands) == 0 || !strings.HasPrefix(d.commands[0], "almanac "+name) {
		d.t.Fatalf("the manual continues with %q, want almanac %s", d.commands, name)
	}
	command := d.commands[0]
	d.commands = d.commands[1:]
	return command
}

// shell runs a command that must succeed, and returns its output.
func (d *drill) shell(command string) string {
	d.t.Helper()
	a := run(d.t, time.Minute, "", "sh", "-c", "exec "+command)
	d.t.Logf("$ %s%s%s", command, a.out, a.err)
	if a.code != 0 {
		d.t.Fatalf("the command exited with %d", a.code)
	}
	return a.out
}

func inShell(command string) func() (string, []string) {
	return func() (string, []string) { return "sh", []string{"-c", "exec " + command} }
}

// background starts a command, which runs at most until the test ends.
func (d *drill) background(command string) *localcluster.Process {
	d.t.Helper()
	p := &localcluster.Process{Command: inShell(command), LogPath: filepath.Join(d.t.TempDir(), "log")}
	d.check(p.Start())
	d.t.Cleanup(func() {
		p.Kill()
		d.t.Logf("$ %s%s", command, p.LogTail(2000))
	})
	return p
}

// replaceNodes deletes the data of the stopped nodes, and runs the first node's command on each.
func (d *drill) replaceNodes(command string) {
	d.t.Helper()
	var peers []string
	for _, n := range d.Nodes {
		peers = append(peers, n.Peer)
	}
	for _, n := range d.Nodes {
		d.check(os.RemoveAll(n.Dir))
		n.Command = inShell(strings.NewReplacer(
			"node1:7401,node2:7401,node3:7401", strings.Join(peers, ","), "/var/lib/almanac", n.Dir,
			"node1:7400", n.Address, "node1:7401", n.Peer, "node1:7402", n.HTTP).Replace(command))
	}
	d.check(d.StartAll())
}

func (d *drill) awaitEmptyOutbox() {
	d.t.Helper()
	poll.Until(d.t, time.Minute, "an empty outbox", func(ctx context.Context) error {
		var rows int
		err := d.db.QueryRow(ctx, "SELECT count(*) FROM almanac.outbox").Scan(&rows)
		if rows > 0 {
			return fmt.Errorf("%d rows wait", rows)
		}
		return err
	})
}
