package outbox

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func TestRelayPassesOpenTransactions(t *testing.T) {
	f := newFixture(t)
	slow := f.connect("shop")
	_, err := slow.Exec(f.ctx, "BEGIN")
	check(t, err)
	f.exec("SELECT almanac.publish('jobs', 'before', key => 'k')")
	_, err = slow.Exec(f.ctx, "SELECT almanac.publish('jobs', 'slow', key => 'k')")
	check(t, err)
	f.exec("BEGIN; SELECT almanac.publish('jobs', 'rolled back'); ROLLBACK")
	f.exec("SELECT almanac.publish('jobs', 'after', key => 'k')")

	// The slow row appears between the rows of a batch that is in flight.
	check(t, f.interruptBatch(func() {
		_, err = slow.Exec(f.ctx, "COMMIT")
		check(t, err)
	}))
	f.drain("jobs")
	f.wantPayloads("jobs", "before", "after", "slow")
}

// interruptBatch relays one batch of "jobs", and calls a function just before the commit in
// Almanac, which is where the relay reads its clock.
func (f *fixture) interruptBatch(interruption func()) error {
	r := f.newRelay(f.client)
	r.now = func() time.Time {
		interruption()
		return time.Now()
	}
	_, _, err := r.relayBatch(f.ctx, "jobs", maxBatchRows)
	return err
}

func TestFrozenRelayNeitherBlocksNorRepeats(t *testing.T) {
	f := newFixture(t)
	f.exec("SELECT almanac.publish('jobs', 'once')")
	if err := f.interruptBatch(func() { f.drain("jobs") }); !errors.Is(err, errSuperseded) {
		t.Errorf("the frozen relay got %v", err)
	}
	f.wantPayloads("jobs", "once")

	// A late settlement must not move the position back.
	l, err := f.relay.ledger(f.ctx)
	check(t, err)
	first, err := l.receiptAfter(f.ctx, "jobs", position{})
	check(t, err)
	f.exec("SELECT almanac.publish('jobs', 'next')")
	f.drain("jobs")
	check(t, f.relay.settle(f.ctx, "jobs", first))
	f.await("SELECT batch::text FROM almanac.outbox_topics", "2")

	// Rows that have vanished since they were read must not be applied.
	now, err := f.relay.db.settled(f.ctx, "jobs")
	check(t, err)
	if err := f.relay.db.confirm(f.ctx, "jobs", now, first.Rows); !errors.Is(err, errSuperseded) {
		t.Errorf("confirming deleted rows: %v", err)
	}
}

func TestRelayMakesAsynchronousCommitsDurable(t *testing.T) {
	f := newFixture(t, "synchronous_commit=off", "wal_writer_delay=10s")
	// PostgreSQL writes each full page of its log at once. The first use of the tables fills pages,
	// so it happens here, and the transaction under test then starts on an empty page.
	f.createTopic("warm-up", client.TopicOptions{Partitions: 1})
	f.exec("SELECT almanac.publish('warm-up', '')")
	f.drain("warm-up")
	check(t, f.execAs("postgres", "SELECT pg_switch_wal()"))
	f.exec("INSERT INTO orders VALUES (1, 'open'); SELECT almanac.publish('jobs', 'once')")
	wantError(t, f.interruptBatch(f.postgres.Crash), "PostgreSQL")
	f.wantPayloads("jobs", "once")
	check(t, f.postgres.Restart(f.ctx))
	if len(f.column("SELECT state FROM orders")) != 1 {
		t.Fatal("the job exists, but its order is lost")
	}
	f.relay = f.newRelay(f.client)
	f.drain("jobs")
	f.await(waitingTopics)
	f.wantPayloads("jobs", "once")
}

func TestRelayedCancelStopsDueJob(t *testing.T) {
	f := newFixture(t)
	f.exec(`SELECT almanac.publish('jobs', '', id => 'cancelled', key => 'k', delay => '1 hour');
		SELECT almanac.publish('jobs', '', id => 'kept', key => 'k', delay => '2 hours')`)
	f.drain("jobs")
	f.node.Advance(3 * time.Hour)
	f.exec("SELECT almanac.cancel('jobs', 'cancelled', key => 'k')")
	f.drain("jobs")

	subscription, err := f.client.Events.Subscribe(f.ctx, client.SubscribeOptions{Topic: "jobs", Group: "workers"})
	check(t, err)
	defer subscription.Close(f.ctx)
	first, err := subscription.Next(f.ctx)
	check(t, err)
	if first.MessageID != "kept" {
		t.Errorf("the job %q was delivered", first.MessageID)
	}
}

func TestRelayFoldsReplacementsAndBoundsBatches(t *testing.T) {
	f := newFixture(t)
	f.exec(`SELECT almanac.publish('jobs', n::text, id => 'a', delay => '1 hour', replace => true)
		FROM generate_series(1, 3000) n`)
	if batches := f.drain("jobs"); batches != 2 {
		t.Errorf("3,000 replacements took %d batches", batches)
	}
	f.wantPayloads("jobs", "3000")
	f.exec("SELECT almanac.publish('jobs', repeat('x', 600000)) FROM generate_series(1, 5)")
	if batches := f.drain("jobs"); batches != 3 {
		t.Errorf("3 MB took %d batches", batches)
	}
}

func TestRelayMovesInvalidRowsAside(t *testing.T) {
	f := newFixture(t)
	f.createTopic("strict", client.TopicOptions{Partitions: 1, MaxEventBytes: 100, MaxHorizon: 24 * time.Hour})
	f.exec(`
		SELECT almanac.publish('strict', 'first', key => 'k');
		SELECT almanac.publish('strict', repeat('x', 200), id => 'topic size', key => 'k');
		SELECT almanac.publish('strict', repeat('x', 5000000), id => 'node size', key => 'k');
		SELECT almanac.publish('strict', repeat('x', 16777200), id => 'call size', key => 'k');
		SELECT almanac.publish('strict', '', id => 'node horizon', at => '294000-01-01');
		SELECT almanac.reschedule('strict', 'missing' || n, delay => '1 hour') FROM generate_series(1, 30) n;
		SELECT almanac.cancel('strict', 'missing');
		SELECT almanac.publish('strict', 'last', id => 'a', delay => '1 hour', replace => true);
		SELECT almanac.publish('strict', 'too late', id => 'a', delay => '2 days', replace => true);
		SELECT almanac.reschedule('strict', 'a', delay => '2 days');
		SELECT almanac.publish('strict', 'second', key => 'k');
		SELECT almanac.publish(chr(8203), '', id => 'topic name')`)
	f.run(f.relay)
	f.await(waitingTopics)
	f.wantPayloads("strict", "first", "second", "last")
	f.await("SELECT id FROM almanac.outbox_failures WHERE error <> '' ORDER BY seq",
		"topic size", "node size", "call size", "node horizon", "a", "a", "topic name")
	wantResponse(t, f.relay, "/metrics", http.StatusOK, `(?s)"failed"} 7\n.*"skipped"} 30\n`)
}

func wantResponse(t *testing.T, r *Relay, path string, code int, pattern string) string {
	t.Helper()
	w := httptest.NewRecorder()
	r.Handler().ServeHTTP(w, httptest.NewRequestWithContext(context.Background(), http.MethodGet, path, nil))
	if w.Code != code || !regexp.MustCompile(pattern).MatchString(w.Body.String()) {
		t.Errorf("%s: got %d %s, want %d %s", path, w.Code, w.Body, code, pattern)
	}
	return w.Body.String()
}

func TestHandlerReportsAgeAndHealth(t *testing.T) {
	f := newFixture(t)
	f.exec("SELECT almanac.publish('jobs', ''); UPDATE almanac.outbox SET called_at = now() - interval '1000 s'")
	f.exec("SELECT almanac.publish('jobs', '')")
	metrics := wantResponse(t, f.relay, "/metrics", http.StatusOK, `oldest_row_age_seconds{topic="jobs"} 1\d{3}\b`)
	for _, name := range regexp.MustCompile(`almanac_outbox_\w+`).FindAllString(manual(t), -1) {
		if !strings.Contains(metrics, "# TYPE "+name+" ") {
			t.Errorf("the relay does not export %s", name)
		}
	}
	wantResponse(t, f.relay, "/healthz", http.StatusOK, "ok")
	f.relay.opts.Keyspace = "missing"
	wantResponse(t, f.relay, "/healthz", http.StatusServiceUnavailable, "Almanac")
	f.postgres.Crash()
	wantResponse(t, f.relay, "/healthz", http.StatusServiceUnavailable, "PostgreSQL")
	wantResponse(t, f.relay, "/metrics", http.StatusOK, "almanac_outbox_database_up 0")
}

func TestBatchRespectsTheRateOfItsTopic(t *testing.T) {
	f := newFixture(t)
	f.createTopic("slow", client.TopicOptions{Partitions: 1, RateEvents: 10})
	f.exec("SELECT almanac.publish('slow', '') FROM generate_series(1, 100)")
	if n, more, err := f.relay.relayBatch(f.ctx, "slow", maxBatchRows); n != 10 || !more || err != nil {
		t.Errorf("the batch has %d rows; more: %t, error: %v", n, more, err)
	}
}
