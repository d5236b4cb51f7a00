package golden

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/connector/outbox"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/localpostgres"
	"github.com/almanacdb/almanac/internal/test/golden/testdata/shop"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// withJobs is a node with the unfinished jobs of package shop. The release's own client and relay
// wrote them, because they define the contents of steps and receipts.
var withJobs = release{name: "0.2.0-jobs", commit: "df54e383"}

// outboxArchive holds dumpFile, the dump of the outbox that belongs to that node.
const (
	outboxArchive = "testdata/0.2.0-outbox.tar.gz"
	dumpFile      = "dump.sql"
)

// unportable matches the lines of a dump that need psql, or a recent version of PostgreSQL.
var unportable = regexp.MustCompile(`(?m)^(\\|SET transaction_timeout).*\n`)

func TestRecordJobs(t *testing.T) {
	if !*remake {
		t.Skip("only with -make")
	}
	s := &scenario{t: t}
	const application = "internal/test/golden/testdata/shop"
	source := proctest.CheckOut(t, withJobs.commit)
	s.must(os.RemoveAll(filepath.Join(source, application)))
	s.must(os.CopyFS(filepath.Join(source, application), os.DirFS("testdata/shop")))
	record := proctest.BuildIn(t, source, application+"/record")
	c := proctest.NewCluster(t, localcluster.Options{
		Binary: proctest.BuildIn(t, source, "cmd/almanac"), Dir: t.TempDir(), Nodes: 1, BasePort: basePort,
		Memory: "128MiB",
	})
	c.Form()
	url := s.startPostgres()
	s.output(record, c.Nodes[0].Address, url)
	withJobs.store(t, c)

	dump, dir := s.output("pg_dump", "--inserts", "--no-owner", url), t.TempDir()
	s.must(os.WriteFile(filepath.Join(dir, dumpFile), unportable.ReplaceAll(dump, nil), 0o644))
	pack(t, dir, outboxArchive)
}

func TestWorkerFinishesJobsOfTheRelease(t *testing.T) {
	t.Parallel()
	s := openShop(t)
	// Such an old parent checks its children only once a minute, so the test wakes it. The retry
	// fails while the job is running, and after its end.
	poll.True(t, "the parent to succeed", func() bool {
		parent := s.job("with-children")
		_ = s.c.Jobs.Retry(s.ctx(), parent.Queue(), client.QueueGroup, parent.Event())
		record, err := parent.Describe(s.ctx())
		s.must(err)
		return record.Status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED
	})
	s.wantResult("with-children", "order:old-new pen:old-old slow:old-new ink:old-old")
	s.wantResult("after-children", "order:old-new pen:old-old")
	_, err := s.c.Cluster.Finalize(s.ctx())
	s.must(err)
	_, err = s.job("awaits-signal").SendSignal(s.ctx(), "approval", "approved")
	s.must(err)
	s.wantResult("awaits-signal", "approved:old-new")
}

// The test upgrades the relay first and the schema afterwards, as the manual says.
func TestRelayFinishesOutboxOfTheRelease(t *testing.T) {
	if !tier.Enabled("ALMANAC_OUTBOX") {
		t.Skip("needs PostgreSQL: run .ci/run outbox")
	}
	t.Parallel()
	s, dir := openShop(t), t.TempDir()
	unpack(t, outboxArchive, dir)
	dump, err := os.ReadFile(filepath.Join(dir, dumpFile))
	s.must(err)
	url := s.startPostgres()
	s.execSQL(url, string(dump))
	db, err := outbox.Open(s.ctx(), url)
	s.must(err)
	t.Cleanup(db.Close)
	s.background(outbox.NewRelay(db, s.c, outbox.Options{}).Run)

	s.wantResult("in-outbox", "book:new-new")
	_, err = s.job("unwanted").Result(s.ctx())
	if e, ok := errors.AsType[*client.JobError](err); !ok || e.Status != almanacv1.JobStatus_JOB_STATUS_CANCELLED {
		t.Errorf("the job that a waiting row cancels has ended with %v", err)
	}
	s.execSQL(url, outbox.Schema)
	s.execSQL(url, `SELECT almanac.signal('shop', 'awaits-signal', 'approval', '"approved"')`)
	s.wantResult("awaits-signal", "approved:old-new")
}

// openShop starts a current node and a current worker on the release's jobs.
func openShop(t *testing.T) *scenario {
	s := &scenario{t: t, c: open(t, withJobs.name, 1).c}
	poll.Until(t, time.Minute, "the node to serve", func(ctx context.Context) error {
		_, err := s.job("with-children").Describe(ctx)
		return err
	})
	s.background(func(ctx context.Context) error { return shop.Serve(ctx, s.c, "new") })
	return s
}

// background runs a service until the test ends.
func (s *scenario) background(service func(context.Context) error) {
	done := make(chan error)
	go func() { done <- service(s.t.Context()) }()
	s.t.Cleanup(func() { s.must(<-done) })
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
