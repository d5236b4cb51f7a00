package golden

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/connector/outbox"
	"github.com/almanacdb/almanac/internal/harness/localpostgres"
	"github.com/almanacdb/almanac/internal/test/golden/testdata/shop"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// shopRelease has left a node with the unfinished jobs of package shop, and its outbox. The
// release's own client and relay wrote them, because they define the contents of steps and
// receipts.
type shopRelease struct {
	version      string
	commit       string
	hasWorkflows bool
	hasRewrites  bool // it has restarted one workflow, and rewound another
	hasKeptRows  bool // its relay has kept the rows that it applied
	hasUnique    bool // it has unique jobs, and a workflow that a signal has started
}

var shopReleases = []shopRelease{
	{version: "0.2.0", commit: "df54e383"},
	{version: "0.3.0", commit: "ff9d1a3f", hasWorkflows: true},
	{version: "0.4.0", commit: "60bc6db5", hasWorkflows: true, hasRewrites: true, hasKeptRows: true},
	{version: "0.5.0", commit: "014c6501", hasWorkflows: true, hasRewrites: true, hasKeptRows: true, hasUnique: true},
}

func (r shopRelease) node() *release { return &release{name: r.version + "-jobs"} }

// outboxArchive returns the path of the archive that holds dumpFile.
func (r shopRelease) outboxArchive() string { return "testdata/" + r.version + "-outbox.tar.gz" }

const dumpFile = "dump.sql"

func forEachShop(t *testing.T, test func(*testing.T, shopRelease)) {
	t.Parallel()
	for _, r := range shopReleases {
		t.Run(r.version, func(t *testing.T) {
			t.Parallel()
			test(t, r)
		})
	}
}

// unportable matches the lines of a dump that need psql, or a recent version of PostgreSQL.
var unportable = regexp.MustCompile(`(?m)^(\\|SET transaction_timeout).*\n`)

// TestRecordJobs records only the last release, because package shop uses its features.
func TestRecordJobs(t *testing.T) {
	if !*remake {
		t.Skip("only with -make")
	}
	s := &scenario{t: t}
	last := shopReleases[len(shopReleases)-1]
	const application = "internal/test/golden/testdata/shop"
	source := proctest.CheckOut(t, last.commit)
	s.must(os.RemoveAll(filepath.Join(source, application)))
	s.must(os.CopyFS(filepath.Join(source, application), os.DirFS("testdata/shop")))
	record := proctest.BuildIn(t, source, application+"/record")
	c := releasedCluster(t, releasedBinary(t, last.commit), 1)
	c.Form()
	url := s.startPostgres()
	s.output(record, c.Nodes[0].Address, url)
	last.node().store(t, c)

	dump, dir := s.output("pg_dump", "--inserts", "--no-owner", url), t.TempDir()
	s.must(os.WriteFile(filepath.Join(dir, dumpFile), unportable.ReplaceAll(dump, nil), 0o644))
	pack(t, dir, last.outboxArchive())
}

func TestWorkerFinishesWorkflowsOfTheRelease(t *testing.T) { forEachShop(t, finishWorkflows) }

func finishWorkflows(t *testing.T, r shopRelease) {
	if !r.hasWorkflows {
		t.Skip("the release has no workflows")
	}
	openShop(t, r).finishWorkflows()
}

func (s *scenario) finishWorkflows() {
	record, err := s.job("cancelling").Describe(s.ctx())
	s.must(err)
	if !record.Cancelling {
		s.t.Errorf("the workflow is not cancelling: %v", record)
	}
	s.wantFailure("dead", almanacv1.JobStatus_JOB_STATUS_DEAD)

	stopWorker := s.startWorker()
	defer stopWorker()
	s.wantResult("sleeping", "slept:old-new")
	s.wantFailure("cancelling", almanacv1.JobStatus_JOB_STATUS_CANCELLED)
	refund, err := s.c.KV.Get(s.ctx(), []byte("refunded"))
	s.must(err)
	if refund == nil || string(refund.Value) != "old-new" {
		s.t.Errorf("the cancelled workflow has left the refund %+v", refund)
	}

	_, err = s.c.Cluster.Finalize(s.ctx())
	s.must(err)
	s.must(s.c.Jobs.Retry(s.ctx(), "shop", client.QueueGroup, s.job("dead").Event()))
	s.wantResult("dead", "inspected:old-new")
	_, err = s.job("receiving").SendSignal(s.ctx(), "return", "returned")
	s.must(err)
	s.wantResult("receiving", "returned:old-new")
}

func TestWorkerFinishesRewrittenWorkflowsOfTheRelease(t *testing.T) { forEachShop(t, finishRewrites) }

func finishRewrites(t *testing.T, r shopRelease) {
	if !r.hasRewrites {
		t.Skip("the release has neither restarts nor rewinds")
	}
	s := openShop(t, r)
	s.startWorker()
	s.wantResult("rewound", "cleaned:new inspected:old-new")
	_, err := s.job("restarted").SendSignal(s.ctx(), "return", "returned")
	s.must(err)
	// A worker that overlooked the restart would restart again, and take a new deposit.
	s.wantResult("restarted", "returned:old-new")
}

func TestUniqueJobsOfTheReleaseKeepTheirIDs(t *testing.T) { forEachShop(t, finishUniqueJobs) }

func finishUniqueJobs(t *testing.T, r shopRelease) {
	if !r.hasUnique {
		t.Skip("the release has no unique jobs")
	}
	s := openShop(t, r)
	wantDuplicate := func(id string, want bool) {
		t.Helper()
		job, err := shop.Pack.Using(shop.Unique(id)).Enqueue(s.ctx(), s.c, "ink")
		s.must(err)
		if job.Duplicate() != want {
			t.Fatalf("another job %s is a duplicate: %t, want %t", id, job.Duplicate(), want)
		}
	}
	wantDuplicate("unique-waiting", true)
	wantDuplicate("unique-dead", true)
	s.wantResult("unique-ended", "pen:old-old")
	wantDuplicate("unique-ended", false)

	s.startWorker()
	s.wantResult("unique-ended", "ink:new-new")
	_, err := s.job("unique-waiting").SendSignal(s.ctx(), "return", "returned")
	s.must(err)
	s.wantResult("unique-waiting", "returned:old-new")
	wantDuplicate("unique-waiting", false)
	s.wantResult("unique-waiting", "ink:new-new")
}

func TestSignalOrStartJoinsWorkflowOfTheRelease(t *testing.T) { forEachShop(t, joinWorkflow) }

func joinWorkflow(t *testing.T, r shopRelease) {
	if !r.hasUnique {
		t.Skip("the release cannot start a workflow with a signal")
	}
	s := openShop(t, r)
	s.startWorker()
	wantExisting := func(value string, want bool) {
		t.Helper()
		rent := shop.Rent.Using(client.EnqueueOptions{ID: "signalled"})
		job, err := rent.SignalOrStart(s.ctx(), s.c, "return", value, "receive twice")
		s.must(err)
		if job.Duplicate() != want {
			t.Fatalf("the signal %q has found a workflow: %t, want %t", value, job.Duplicate(), want)
		}
	}
	wantExisting("second", true)
	s.wantResult("signalled", "first+second:old-new")
	wantExisting("third", false)
	wantExisting("fourth", true)
	s.wantResult("signalled", "third+fourth:new-new")
}

func needPostgres(t *testing.T) {
	if !tier.Enabled("ALMANAC_OUTBOX") {
		t.Skip("needs PostgreSQL: run .ci/run outbox")
	}
}

func TestRelayFinishesOutboxOfTheRelease(t *testing.T) {
	needPostgres(t)
	forEachShop(t, finishOutbox)
}

// finishOutbox upgrades the relay first and the schema afterwards, as the manual says.
func finishOutbox(t *testing.T, r shopRelease) {
	s := openShop(t, r)
	stopWorker := s.startWorker()
	db, url := s.openOutbox(r)
	s.background(outbox.NewRelay(db, s.c, outbox.Options{}).Run)

	s.wantResult("in-outbox", "book:new-new")
	s.wantFailure("unwanted", almanacv1.JobStatus_JOB_STATUS_CANCELLED)
	if r.hasWorkflows {
		s.wantResult("receiving", "relayed:old-new")
	}
	stopWorker()
	s.execSQL(url, outbox.Schema)
	s.execSQL(url, `SELECT almanac.signal('shop', 'awaits-signal', 'approval', '"approved"')`)
	s.finishTasks("awaits-signal")
	s.wantResult("awaits-signal", "approved:old-new")
}

func TestOutboxReplaysKeptRowsOfTheRelease(t *testing.T) {
	needPostgres(t)
	forEachShop(t, replayKeptRows)
}

// replayKeptRows gives the outbox to a cluster that has lost all of the shop's jobs.
func replayKeptRows(t *testing.T, r shopRelease) {
	if !r.hasKeptRows {
		t.Skip("the release keeps no rows")
	}
	s := &scenario{t: t, c: open(t, r.version, 1).c}
	stopWorker := s.startWorker()
	pause := func(ctx context.Context, paused bool) error {
		_, err := s.c.Groups.Alter(ctx, &almanacv1.GroupsAlterRequest{
			Topic: "shop", Group: client.QueueGroup, Policy: &almanacv1.GroupPolicy{Paused: &paused},
		})
		return err
	}
	poll.Until(t, time.Minute, "the worker to create its queue", func(ctx context.Context) error {
		return pause(ctx, true)
	})
	stopWorker()
	db, url := s.openOutbox(r)
	replayed, err := outbox.Replay(s.ctx(), db, s.c, "")
	s.must(err)
	if len(replayed.Topics) != 1 || replayed.Topics[0].Rows != 2 {
		t.Fatalf("the replay has returned %+v, want two rows of one topic", replayed.Topics)
	}
	s.execSQL(url, `SELECT almanac.signal('shop', 'awaits-signal', 'approval', '"approved"')`)
	s.background(outbox.NewRelay(db, s.c, outbox.Options{}).Run)
	s.must(pause(s.ctx(), false))
	s.finishTasks("awaits-signal")
	s.wantResult("awaits-signal", "approved:new-new")
}

// openOutbox loads the release's outbox into a new database.
func (s *scenario) openOutbox(r shopRelease) (db *outbox.Database, url string) {
	dir := s.t.TempDir()
	unpack(s.t, r.outboxArchive(), dir)
	dump, err := os.ReadFile(filepath.Join(dir, dumpFile))
	s.must(err)
	url = s.startPostgres()
	s.execSQL(url, string(dump))
	db, err = outbox.Open(s.ctx(), url)
	s.must(err)
	s.t.Cleanup(db.Close)
	return db, url
}

// openShop starts a current node on the release's jobs.
func openShop(t *testing.T, r shopRelease) *scenario {
	s := &scenario{t: t, c: open(t, r.node().name, 1).c}
	poll.Until(t, time.Minute, "the node to serve", func(ctx context.Context) error {
		_, err := s.job("with-children").Describe(ctx)
		return err
	})
	return s
}

func (s *scenario) startWorker() (stop func()) {
	return s.background(func(ctx context.Context) error { return shop.Worker{Version: "new"}.Serve(ctx, s.c) })
}

// background runs a service until it is stopped, or the test ends.
func (s *scenario) background(service func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	done := make(chan error)
	go func() { done <- service(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		s.must(<-done)
	})
	s.t.Cleanup(stop)
	return stop
}

func (s *scenario) job(id string) client.Handle[string] {
	handle, err := client.ParseHandle[string](s.c, "shop/"+id)
	s.must(err)
	return handle
}

func (s *scenario) wantResult(id, want string) {
	s.t.Helper()
	if got, err := s.job(id).Result(s.ctx()); err != nil || got != want {
		s.t.Errorf("job %s returns %q, %v; want %q", id, got, err, want)
	}
}

func (s *scenario) wantFailure(id string, want almanacv1.JobStatus) {
	s.t.Helper()
	_, err := s.job(id).Result(s.ctx())
	if e, ok := errors.AsType[*client.JobError](err); !ok || e.Status != want {
		s.t.Errorf("job %s has ended with %v, want %v", id, err, want)
	}
}

func (s *scenario) startPostgres() (url string) {
	server, err := localpostgres.Start(s.ctx(), "fsync=off")
	s.must(err)
	s.t.Cleanup(server.Close)
	return server.URL("postgres", "postgres")
}

func (s *scenario) execSQL(url, sql string) {
	s.t.Helper()
	conn, err := pgx.Connect(s.ctx(), url)
	s.must(err)
	defer conn.Close(s.ctx())
	_, err = conn.Exec(s.ctx(), sql)
	s.must(err)
}

func (s *scenario) output(program string, args ...string) []byte {
	s.t.Helper()
	cmd := exec.CommandContext(s.ctx(), program, args...)
	cmd.Stderr = s.t.Output()
	out, err := cmd.Output()
	s.must(err)
	return out
}
