//go:build e2e

package e2e

import (
	"context"
	"os"
	"path/filepath"
	"regexp"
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
	outboxStatus := d.next("outbox status")
	resume, status := d.next("group resume"), d.next("cluster status")

	app := startShop(t, d.NewClient(client.Options{}))
	relay := d.background(relayRows)
	throughOutbox := client.EnqueueOptions{Database: client.SQL(d.db.Exec)}
	orders := &drillOrders{drillShop: app, db: throughOutbox.Database}

	// The backup finds these jobs running. The workflow has stored one step, and has no children.
	saved := []client.Handle[string]{
		app.enqueue(billWorkflow.Enqueue, "bill"),
		app.enqueue(chargeTask.Enqueue, "direct"),
		app.enqueue(chargeTask.Using(throughOutbox).Enqueue, "relayed"),
	}
	slow := app.enqueue(chargeTask.Enqueue, slowJob)
	app.awaitRuns("approve", "direct", "relayed", slowJob, "cron")
	orders.place("old paid", "old paid in outage", "old cancelled", "old unpaid")
	backups := d.background(backUp)
	poll.Until(t, time.Minute, "the first backup", func(context.Context) string {
		if log := backups.LogTail(4000); !strings.Contains(log, "backup created") {
			return "the log is: " + log
		}
		return ""
	})
	orders.pay("old paid")
	orders.cancel("old cancelled")
	// This payment is in time, but it commits only during the outage.
	latePayer := d.begin()
	(&drillOrders{drillShop: app, db: client.SQL(latePayer.Exec)}).pay("old paid in outage")
	close(app.backedUp)
	app.awaitResults(saved...)
	lost := app.enqueue(chargeTask.Using(throughOutbox).Enqueue, "lost")
	app.awaitResults(lost)
	orders.place("new paid", "new cancelled", "new cancelled in outage")
	orders.pay("new paid", billedOrder)
	orders.cancel("new cancelled")
	orders.wantResult(shipped, "old paid", "new paid", billedOrder)
	d.awaitEmptyOutbox(outboxStatus)

	// The relay keeps running, as if the operator had forgotten to stop it.
	d.KillAll()
	d.check(latePayer.Commit(t.Context()))
	orders.cancel("new cancelled in outage")
	saved = append(saved, slow, lost, app.enqueue(chargeTask.Using(throughOutbox).Enqueue, "outage"))
	d.replaceNodes(startNode)
	d.shell(initialize)
	app.startWorker(d.NewClient(client.Options{})) // It tries to create the queue.
	d.Healthy(len(d.Nodes))
	d.wantFailure("waits for a restore", "cluster", "status", "--check")

	orders.awaitTimeouts()
	d.shell(restore)
	close(app.restored)
	poll.Until(t, time.Minute, "the relay to notice the restore", func(context.Context) bool { return relay.Running() })
	cancelled := []string{"old cancelled", "new cancelled", "new cancelled in outage"}
	var listed []string
	for _, match := range listedCancel.FindAllStringSubmatch(d.shell(adopt), -1) {
		listed = append(listed, match[1])
	}
	if !slices.Equal(listed, cancelled) {
		t.Errorf("adopt lists the cancels of %q, want %q", listed, cancelled)
	}
	d.background(relayRows)
	d.awaitEmptyOutbox(outboxStatus)
	d.wantFailedRows(billedOrder)
	cronRuns := len(app.keysOf("cron"))
	d.shell(resume)
	if out := d.shell(status); strings.Contains(out, "waits for a restore") {
		t.Errorf("the cluster still waits:\n%s", out)
	}

	app.awaitResults(saved...)
	_, err := d.db.Exec(t.Context(), d.resubmitSignals)
	d.check(err)
	d.awaitEmptyOutbox(outboxStatus)
	d.wantFailedRows()
	orders.wantResult(shipped, "old paid", "old paid in outage", "new paid", billedOrder)
	orders.wantResult(unpaid, "old unpaid")
	orders.wantCancelled(cancelled...)
	poll.True(t, "cron to continue", func() bool { return len(app.keysOf("cron")) > cronRuns })
	repeated := []string{"approve", "direct", "relayed", "lost", slowJob, "old paid", "new paid", billedOrder}
	for _, name := range slices.Concat(repeated, customers) {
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

var (
	listedCancel = regexp.MustCompile(`(?m)^shop +cancel +(.*?)  `)
	sqlBlock     = regexp.MustCompile("(?s)```sql\n(.*?)```")
)

// drill is a cluster with an outbox and a bucket.
type drill struct {
	*cluster
	db       *pgx.Conn
	commands []string // those of the manual that the test has not taken yet

	resubmitSignals string // the manual's SQL statement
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
	page, err = os.ReadFile("../../../docs/operating/outbox.md")
	d.check(err)
	_, section, _ := strings.Cut(string(page), "### Submit failed signals again")
	d.resubmitSignals = sqlBlock.FindStringSubmatch(section)[1]
	return d
}

// begin starts a transaction on another connection.
func (d *drill) begin() pgx.Tx {
	d.t.Helper()
	conn, err := pgx.ConnectConfig(d.t.Context(), d.db.Config())
	d.check(err)
	d.t.Cleanup(func() { _ = conn.Close(context.Background()) })
	tx, err := conn.Begin(d.t.Context())
	d.check(err)
	return tx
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

// awaitEmptyOutbox repeats the manual's command until it shows no waiting row.
func (d *drill) awaitEmptyOutbox(status string) {
	d.t.Helper()
	poll.Until(d.t, time.Minute, "an empty outbox", func(context.Context) string {
		out := d.shell(strings.TrimSpace(status) + " -o json\n")
		if strings.Count(out, `"waiting":0,`) != strings.Count(out, `"waiting":`) {
			return out
		}
		return ""
	})
}

// wantFailedRows checks the job IDs of the failed rows.
func (d *drill) wantFailedRows(want ...string) {
	d.t.Helper()
	rows, _ := d.db.Query(d.t.Context(), "SELECT id FROM almanac.outbox_failures") // CollectRows returns the error
	got, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil || !slices.Equal(got, want) {
		d.t.Errorf("the rows of %q have failed, want %q: %v", got, want, err)
	}
}
