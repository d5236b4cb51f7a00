package outbox

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// deployment is a fixture whose node and relays are processes of the real binary.
type deployment struct {
	*fixture
	binary  string
	cluster *proctest.Cluster
}

func newDeployment(t *testing.T) *deployment {
	binary := tier.Program(t, "ALMANAC_OUTBOX_BIN", "the almanac binary, as in .ci/run outbox")
	f := newFixture(t)
	cluster := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 1})
	cluster.Form()
	f.client = cluster.Client
	f.createTopic("jobs", client.TopicOptions{})
	return &deployment{fixture: f, binary: binary, cluster: cluster}
}

func (d *deployment) command(args ...string) *exec.Cmd {
	return exec.CommandContext(d.ctx, d.binary, append(args, "--endpoints", d.cluster.Endpoints())...)
}

// output runs a command that must succeed.
func output(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var messages strings.Builder
	cmd.Stderr = &messages
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v: %v\n%s%s", cmd, err, out, &messages)
	}
	return string(out)
}

func (d *deployment) almanac(args ...string) string {
	d.t.Helper()
	return output(d.t, d.command(args...))
}

// wantFailure runs a command that must fail with a message.
func (d *deployment) wantFailure(message string, args ...string) {
	d.t.Helper()
	out, err := d.command(args...).CombinedOutput()
	if err == nil || !strings.Contains(string(out), message) {
		d.t.Errorf("%q: got %v, want a failure with %q:\n%s", args, err, message, out)
	}
}

func (d *deployment) startRelay(url string, flags ...string) *localcluster.Process {
	args := append([]string{"outbox", "relay", "--database", url, "--endpoints", d.cluster.Endpoints()}, flags...)
	relay := &localcluster.Process{
		Command: func() (string, []string) { return d.binary, args },
		LogPath: filepath.Join(d.t.TempDir(), "relay.log"),
	}
	check(d.t, relay.Start())
	d.t.Cleanup(func() {
		relay.Kill()
		if d.t.Failed() {
			d.t.Log(relay.LogTail(3000))
		}
	})
	return relay
}

// tokenFlag returns the flag with which a command acts as a user.
func (d *deployment) tokenFlag(user string) string {
	file := filepath.Join(d.t.TempDir(), "token")
	check(d.t, os.WriteFile(file, []byte(d.almanac("token", "add", user, user)), 0o600))
	return "--token-file=" + file
}

func TestCommandHoldsOnlyTheAffectedTopic(t *testing.T) {
	d := newDeployment(t)
	d.createTopic("forbidden", client.TopicOptions{})
	d.createTopic("jobs-full", client.TopicOptions{Partitions: 1, QuotaBytes: 1 << 20})
	d.createTopic("jobs-slow", client.TopicOptions{Partitions: 1, RateBytes: 1})
	d.almanac("user", "add", "relay", "read:default/almanac-outbox/*", "write:default/almanac-outbox/*", "publish:jobs*")
	asRelay, asRoot := d.tokenFlag("relay"), d.tokenFlag("root")
	d.almanac("access", "on", asRoot)
	d.exec(`SELECT almanac.publish(topic, repeat('x', 400000))
		FROM unnest(ARRAY['forbidden', 'jobs-full', 'jobs-missing', 'jobs-slow']) topic, generate_series(1, 5)`)

	relay := d.startRelay(d.url("relay"), asRelay)
	held := []string{"forbidden", "jobs-full", "jobs-missing", "jobs-slow"}
	d.await("SELECT topic FROM almanac.outbox_topics WHERE error <> '' ORDER BY topic", held...)
	d.exec("SELECT almanac.publish('jobs', 'passes'), almanac.cancel('jobs', 'a')")
	d.await(waitingTopics, held...)
	status := d.almanac("outbox", "status", "--database", d.url("relay"), "-o", "json")
	for _, want := range []string{`"topic":"forbidden","waiting":5`, "publish:forbidden", "quota", "topic create", "rate"} {
		if !strings.Contains(status, want) {
			t.Errorf("the status lacks %s:\n%s", want, status)
		}
	}

	d.almanac("access", "off", asRoot)
	d.almanac("topic", "create", "jobs-missing")
	d.almanac("topic", "alter", "jobs-full", "--quota-bytes", "0")
	d.almanac("topic", "alter", "jobs-slow", "--rate-bytes", "0")
	d.await(waitingTopics)
	for _, topic := range held {
		if n := len(d.events(topic)); n != 5 {
			t.Errorf("%s has %d events", topic, n)
		}
	}
	check(t, relay.Stop(d.ctx))
	check(t, relay.ExitError())
}

func TestCommandInstallsStopsAndAdopts(t *testing.T) {
	d := newDeployment(t)
	d.exec("DROP SCHEMA almanac CASCADE")
	d.psql(d.almanac("outbox", "schema"))
	d.exec(example(t, "sql", "GRANT"))
	d.relayJob("goes to the fixture's own node")
	d.exec("SELECT almanac.publish('jobs', 'kept')")

	d.almanac("keyspace", "create", "staging")
	relay := d.command("outbox", "relay", "--keyspace=staging")
	relay.Env = []string{"PGHOST=127.0.0.1", fmt.Sprint("PGPORT=", d.postgres.Port), "PGUSER=relay", "PGDATABASE=postgres"}
	if out, err := relay.CombinedOutput(); err == nil || !regexp.MustCompile("remedy: .*outbox adopt").Match(out) {
		t.Fatalf("%v: %s", err, out)
	}
	d.almanac("outbox", "adopt", "--rows=keep", "--keyspace=staging", "--database", d.url("relay"))

	ports, err := localcluster.FreePorts(1)
	check(t, err)
	address := fmt.Sprint("127.0.0.1:", ports[0])
	d.startRelay(d.url("relay")+"&keepalives=1&gssencmode=disable", "--keyspace=staging", "--http", address)
	d.await(waitingTopics)
	d.wantPayloads("jobs", "kept")
	response, err := http.Get("http://" + address + "/healthz")
	check(t, err)
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		t.Errorf("the health check returns %s", response.Status)
	}
}

func TestRefusedRowBlocksNothingUnderTheRateOfItsUser(t *testing.T) {
	d := newDeployment(t)
	d.almanac("user", "add", "relay", "read:default/*", "write:default/*", "publish:jobs")
	d.almanac("user", "alter", "relay", "--rate-bytes", "100KiB")
	asRelay := d.tokenFlag("relay")
	d.almanac("access", "on", d.tokenFlag("root"))
	d.exec(`SELECT almanac.reschedule('jobs', 'missing', delay => '1 hour');
		SELECT almanac.publish('jobs', repeat('x', 40000)) FROM generate_series(1, 15)`)
	d.startRelay(d.url("relay"), asRelay)
	d.await(waitingTopics)
}

func TestStandbyIsNotHealthy(t *testing.T) {
	d := newDeployment(t)
	d.exec("SELECT almanac.publish('jobs', '')")
	d.writeServerFile("standby.signal", "")
	d.postgres.Crash()
	check(t, d.postgres.Restart(d.ctx))

	r := d.newRelay(d.client)
	wantResponse(t, r, "/healthz", http.StatusServiceUnavailable, "cannot write")
	wantResponse(t, r, "/metrics", http.StatusOK, `(?s)almanac_outbox_database_up 0.*topic="jobs"`)
	wantError(t, r.Run(d.ctx), "standby")
	status, err := d.command("outbox", "status", "--database", d.url("relay")).CombinedOutput()
	if err != nil || !regexp.MustCompile("(?s)standby.*jobs").Match(status) {
		t.Errorf("%v: %s", err, status)
	}

	check(t, d.execAs("postgres", "SELECT pg_promote()"))
	wantResponse(t, r, "/healthz", http.StatusOK, "ok")
	wantResponse(t, r, "/metrics", http.StatusOK, "almanac_outbox_database_up 1")
}

func TestCommandWarnsOfHistoryUntilReceiptsMove(t *testing.T) {
	d := newDeployment(t)
	d.almanac("user", "add", "relay", "read:default/almanac-outbox/*", "write:default/almanac-outbox/*",
		"read:outbox/*", "write:outbox/*", "publish:jobs")
	asRelay, asRoot := d.tokenFlag("relay"), d.tokenFlag("root")
	wantWarnings := func(want int, flags ...string) {
		t.Helper()
		d.exec("SELECT almanac.publish('jobs', 'relayed', key => 'k')")
		relay := d.startRelay(d.url("relay"), flags...)
		d.await(waitingTopics)
		check(t, relay.Stop(d.ctx))
		if got := strings.Count(relay.LogTail(1<<20), "--history auto"); got != want {
			t.Errorf("got %d warnings, want %d", got, want)
		}
	}
	d.almanac("access", "on", asRoot)
	wantWarnings(1, asRelay)
	d.almanac("access", "off", asRoot)

	// The move must not repeat a batch that was applied, but not settled.
	d.exec("SELECT almanac.publish('jobs', 'unsettled', key => 'k')")
	wantError(t, d.interruptBatch(d.postgres.Crash), "PostgreSQL")
	check(t, d.postgres.Restart(d.ctx))
	for line := range strings.Lines(example(t, "sh", "outbox adopt")) {
		line = strings.ReplaceAll(line, `"$DATABASE_URL"`, d.url("relay"))
		if strings.Contains(line, "adopt") {
			line += " --yes" // The manual says to confirm that the kept calls are abandoned.
		}
		d.almanac(strings.Fields(line)[1:]...)
	}
	wantWarnings(0, "--keyspace=outbox")
	d.wantPayloads("jobs", "relayed", "unsettled", "relayed")
}
