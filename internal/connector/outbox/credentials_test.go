package outbox

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// setPassword makes PostgreSQL demand a password from the relay's role.
func (f *fixture) setPassword(password string) {
	check(f.t, f.execAs("postgres", "ALTER ROLE relay PASSWORD '"+password+"'"))
	f.writeServerFile("pg_hba.conf", "host all relay 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust")
	f.reload()
}

func TestRelayReadsRotatedFiles(t *testing.T) {
	f := newFixture(t)
	ca := filepath.Join(t.TempDir(), "ca.crt")
	passwords := filepath.Join(t.TempDir(), "pgpass")
	rotate := func(password string) {
		f.setPassword(password)
		check(t, os.WriteFile(passwords, []byte("*:*:*:relay:"+password), 0o600))
		check(t, os.Rename(f.useNewCA(), ca))
	}
	rotate("first")
	address := f.address("postgres://SERVER?sslmode=verify-full&sslrootcert=" + ca + "&passfile=" + passwords)
	f.relay = f.newRelayAt(address, f.client)
	rotate("second")
	f.relay.db.pool.Reset() // as at the end of the connections' lifetime
	f.relayJob("after")
	f.wantPayloads("jobs", "after")
}

// runFast starts a relay whose clock advances by credentialsTimeout with each reading. It waits
// until the relay works, and returns the number of readings and the result of Run.
func (f *fixture) runFast(r *Relay) (*atomic.Int64, <-chan error) {
	var readings atomic.Int64
	r.now = func() time.Time { return time.Now().Add(time.Duration(readings.Add(1)) * credentialsTimeout) }
	done := make(chan error, 1)
	go func() { done <- r.Run(f.ctx) }()
	f.exec("SELECT almanac.publish('jobs', '')")
	f.await(waitingTopics)
	return &readings, done
}

func TestRelayOutlastsOutageButNotItsPassword(t *testing.T) {
	f := newFixture(t)
	f.setPassword("first")
	r := f.newRelayAt(f.url("relay")+"&password=first", f.client)
	readings, done := f.runFast(r)
	f.postgres.Crash()
	before := readings.Load()
	poll.True(t, "further attempts", func() bool { return readings.Load() >= before+2 })
	check(t, f.postgres.Restart(f.ctx))

	f.setPassword("second")
	r.db.pool.Reset()
	wantError(t, <-done, "password authentication failed")
}

func TestRelayStopsWithOutdatedCA(t *testing.T) {
	f := newFixture(t)
	for _, mode := range []string{"verify-ca", "verify-full"} {
		r := f.newRelayAt(f.address("postgres://SERVER?sslmode="+mode+"&sslrootcert="+f.useNewCA()), f.client)
		_, done := f.runFast(r)
		f.useNewCA()
		r.db.pool.Reset()
		wantError(t, <-done, "sslrootcert")
	}
}

func TestRelayStopsWhenPgBouncerRejectsIt(t *testing.T) {
	f := newFixture(t)
	bouncer, err := f.postgres.StartBouncer(f.ctx, "relay")
	check(t, err)
	defer bouncer.Close()
	r := f.newRelayAt(bouncer.URL("relay", "postgres"), f.client)
	_, done := f.runFast(r)
	output(t, exec.CommandContext(f.ctx, "psql", "-X", "-c", "SET auth_type = 'scram-sha-256'",
		bouncer.URL("postgres", "pgbouncer")))
	r.db.pool.Reset()
	wantError(t, <-done, "its password")
}

func TestRelayStopsWithRevokedToken(t *testing.T) {
	d := newDeployment(t)
	d.almanac("user", "add", "relay", "read:default/*", "write:default/*", "publish:jobs")
	token := strings.TrimSpace(d.almanac("token", "add", "relay", "relay"))
	asRoot := d.tokenFlag("root")
	d.almanac("access", "on", asRoot)
	c, err := client.Open(d.ctx, client.Options{Endpoints: []string{d.cluster.Endpoints()}, Token: token})
	check(t, err)
	defer c.Close()
	_, done := d.runFast(d.newRelay(c))
	d.almanac("token", "delete", "relay", asRoot)
	d.exec("SELECT almanac.publish('jobs', '')")
	if err := <-done; client.ReasonOf(err) != client.ReasonUnauthenticated {
		t.Errorf("the relay has ended with %v", err)
	}
}

func TestBackoffToleratesBriefRejections(t *testing.T) {
	rejected := &client.Error{Reason: client.ReasonUnauthenticated}
	start := time.Now()
	var b retryState
	if b.giveUp(rejected, start) || b.giveUp(rejected, start.Add(credentialsTimeout-1)) {
		t.Error("the relay gives up before the timeout")
	}
	b.reset()
	if b.giveUp(rejected, start.Add(time.Hour)) {
		t.Error("a rejection before a success still counts")
	}
}
