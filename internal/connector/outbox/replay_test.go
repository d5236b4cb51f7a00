package outbox

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	"github.com/almanacdb/almanac/client"
)

// backUp returns the heads and receipts.
func (f *fixture) backUp() map[string][]byte {
	keys := make(map[string][]byte)
	for kv, err := range f.client.KV.Scan(f.ctx, client.Prefix([]byte(keyPrefix)), client.ScanOptions{}) {
		check(f.t, err)
		keys[string(kv.Key)] = kv.Value
	}
	return keys
}

// restore replaces the node with one that has only the given keys, so all its events are replayed
// ones. The drill in internal/test/e2e restores a real backup.
func (f *fixture) restore(backup map[string][]byte) {
	f.useNewCluster()
	f.keepApplied()
	for key, value := range backup {
		_, err := f.client.KV.Put(f.ctx, []byte(key), value)
		check(f.t, err)
	}
}

func (f *fixture) replay() (ReplayResult, error) { return Replay(f.ctx, f.relay.db, f.client, "") }

// wantReplay checks how many rows a replay returns for each topic.
func (f *fixture) wantReplay(want ...int) ReplayResult {
	f.t.Helper()
	result, err := f.replay()
	var got []int
	for _, topic := range result.Topics {
		got = append(got, topic.Rows)
	}
	if err != nil || !slices.Equal(got, want) {
		f.t.Fatalf("replayed %+v, want %v rows: %v", result.Topics, want, err)
	}
	return result
}

// applyWithoutSettling leaves a batch of "jobs" as a relay does that dies after its commit.
func (f *fixture) applyWithoutSettling(payload string) {
	f.exec("SELECT almanac.publish('jobs', $1)", payload)
	f.exec("REVOKE DELETE ON almanac.outbox FROM relay")
	_, _, err := f.relay.relayBatch(f.ctx, "jobs", maxBatchRows)
	wantError(f.t, err, "permission denied")
	f.exec("GRANT DELETE ON almanac.outbox TO relay")
}

const wholeRows = "SELECT o::text FROM almanac.outbox o ORDER BY seq"

func TestReplayReturnsRowsUnchangedAndListsChanges(t *testing.T) {
	f := newFixture(t, "bytea_output=escape", "DateStyle=German")
	f.keepApplied()
	f.createTopic("new", client.TopicOptions{})
	f.relayJob("in the backup")
	backup := f.backUp()
	f.exec(`SELECT almanac.publish_bytes('jobs', '\x00ff', 'a', 'k', delay => '1 hour', headers => '{"h": "é"}');
		SELECT almanac.publish('jobs', 'duplicate', 'a', 'k');
		SELECT almanac.signal('jobs', 'a', 'paid', '1', 'k');
		SELECT almanac.reschedule('jobs', 'skipped', delay => '1 hour');
		SELECT almanac.publish('jobs', 'replaced', 'a', 'k', delay => '2 hours', replace => true);
		SELECT almanac.publish('new', 'first', key => 'immediate');
		SELECT almanac.publish('new', 'delayed', key => 'overdue', delay => '1 millisecond');
		SELECT almanac.publish('new', 'delayed without a key', delay => '1 millisecond');
		SELECT almanac.cancel('new', 'replayed')`)
	rows := f.column(wholeRows)
	f.drain("jobs")
	f.drain("new")
	f.exec("SELECT almanac.cancel('jobs', 'waiting'), almanac.cancel('agrees', 'waiting')")
	rows = append(rows, f.column(wholeRows)...)

	f.restore(backup)
	f.createTopic("new", client.TopicOptions{})
	want := []string{
		"agrees cancel waiting", "jobs reschedule skipped", "jobs replace ak", "jobs cancel waiting",
		"new publish overdue", "new cancel replayed",
	}
	for _, replayedRows := range [][]int{{5, 4}, nil} {
		var got []string
		for _, c := range f.wantReplay(replayedRows...).Changes {
			got = append(got, fmt.Sprint(c.Topic, " ", c.Operation, " ", c.ID, c.Key))
		}
		if !slices.Equal(got, want) {
			t.Errorf("got the changes %q, want %q", got, want)
		}
		f.await(wholeRows, rows...)
	}
	f.drain("jobs")
	f.wantPayloads("jobs", "replaced")
}

func TestReplayPassesBatchWhoseRowsHaveFailed(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.exec("SELECT almanac.signal('jobs', 'late', 'resubmitted', key => 'k')")
	f.drain("jobs")
	f.exec("SELECT almanac.publish('jobs', '', 'late', 'k')")
	f.exec(example(t, "sql", "operation = 'signal'"))
	f.exec("SELECT almanac.signal('jobs', 'missing', 'failed')")
	f.drain("jobs")

	f.restore(nil)
	f.wantReplay(2)
	f.drain("jobs")
	f.wantSignals("jobs", "late", map[string]string{"resubmitted": ""})
	f.await("SELECT id FROM almanac.outbox_failures", "missing")
}

func TestReplayAfterFurtherRestores(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.relayJob("a")
	older := f.backUp()
	f.applyWithoutSettling("b")
	newer := f.backUp()

	f.restore(newer)
	f.wantReplay() // settles b, which only the older backup lacks
	f.relayJob("c")
	f.applyWithoutSettling("d")
	newest := f.backUp()

	for range 2 {
		f.restore(newer)
		_, err := f.replay()
		check(t, err)
		f.drain("jobs")
		f.wantPayloads("jobs", "c", "d")
	}
	f.restore(older)
	f.wantReplay(3)
	f.drain("jobs")
	f.relayJob("e")
	f.wantPayloads("jobs", "b", "c", "d", "e")

	// These backups have batches that the replay has abandoned.
	for _, backup := range []map[string][]byte{newer, newest} {
		f.restore(backup)
		_, err := f.replay()
		wantError(t, err, "batches that PostgreSQL does not know")
		f.await(waitingTopics)
	}
}

func TestReplayRefusesGapAndNamesItsPeriod(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.createTopic("whole", client.TopicOptions{})
	f.exec("SELECT almanac.publish('whole', '')")
	f.drain("whole")
	f.relayJob("a")
	f.relayJob("b")
	f.relay = f.newRelay(f.client)
	f.relayJob("not kept")
	f.keepApplied()
	f.relayJob("d")
	f.relayJob("e")
	f.exec("UPDATE almanac.outbox_applied SET applied_at = '2026-01-01 00:00Z'::timestamptz + batch * interval '1 hour'")

	f.restore(nil)
	f.createTopic("whole", client.TopicOptions{})
	result, err := f.replay()
	wantError(t, err, `topic "jobs": calls that were relayed between 2026-01-01T02:00:00Z and 2026-01-01T04:00:00Z`)
	if !slices.Equal(result.Topics, []ReplayedTopic{{"whole", 1}}) {
		t.Errorf("replayed %+v", result.Topics)
	}
	f.exec("DELETE FROM almanac.outbox_applied WHERE batch = 1")
	_, err = f.replay()
	wantError(t, err, "between the topic's first call and 2026-01-01T04:00:00Z")
	f.exec("DELETE FROM almanac.outbox_applied WHERE batch = 5")
	_, err = f.replay()
	wantError(t, err, "and now")
	f.await(waitingTopics, "whole")

	// After the remedy, new batches take the numbers of the abandoned ones.
	wantError(t, err, "--rows keep --keyspace default")
	f.adopt(false, "jobs")
	f.relayJob("f")
	f.relayJob("g")
	f.restore(nil)
	f.wantReplay(2)
	f.drain("jobs")
	f.wantPayloads("jobs", "f", "g")
}

func TestCommandReplaysOnlyPausedTopics(t *testing.T) {
	d := newDeployment(t)
	d.relay = NewRelay(d.relay.db, d.node.Client(), Options{KeepApplied: time.Hour})
	_, err := d.node.Client().Events.CreateTopic(d.ctx, "new", client.TopicOptions{})
	check(t, err)
	d.exec("SELECT almanac.publish('jobs', 'a'), almanac.publish('new', 'b')")
	d.drain("jobs")
	d.drain("new")

	adopt := []string{"outbox", "adopt", "--rows=replay", "--database", d.url("relay")}
	d.wantFailure(`create topic "new"`, adopt...)
	d.await(waitingTopics, "jobs")
	d.almanac("topic", "create", "new")
	d.almanac("group", "create", "new", "--group", "workers")
	const pause = "group pause new --group workers"
	d.wantFailure("run `almanac "+pause+"`", adopt...)
	d.await(waitingTopics, "jobs")
	d.almanac(strings.Fields(pause)...)
	d.almanac(adopt...)
	d.await(waitingTopics, "jobs", "new")
}

func TestCommandAsksBeforeItAbandonsKeptCalls(t *testing.T) {
	d := newDeployment(t)
	loseCall := func(keep time.Duration) {
		other := almanactest.Start(t).Client()
		_, err := other.Events.CreateTopic(d.ctx, "jobs", client.TopicOptions{})
		check(t, err)
		d.relay = NewRelay(d.relay.db, other, Options{KeepApplied: keep})
		d.relayJob("lost")
	}
	adopt := func(rows string, flags ...string) []string {
		return append([]string{"outbox", "adopt", "--rows", rows, "--database", d.url("relay")}, flags...)
	}
	loseCall(time.Hour)
	for _, rows := range []string{"keep", "discard"} {
		d.wantFailure("use --rows replay", adopt(rows)...)
	}
	d.await("SELECT batch::text FROM almanac.outbox_topics", "1")
	d.almanac(adopt("keep", "--yes")...)

	// A relay without the option keeps nothing, whether or not it could.
	for _, setUp := range []string{
		"TRUNCATE almanac.outbox_applied", "REVOKE ALL ON almanac.outbox_applied FROM relay", dropKeptTable,
	} {
		d.exec(setUp)
		loseCall(0)
		d.almanac(adopt("keep")...)
		d.await("SELECT batch::text FROM almanac.outbox_topics", "0")
	}
}

func TestReplayRefusesAnotherKeyspace(t *testing.T) {
	d := newDeployment(t)
	d.almanac("keyspace", "create", "outbox")
	d.startRelay(d.url("relay"), "--keyspace=outbox") // It keeps applied rows by default.
	d.exec("SELECT almanac.publish('jobs', 'once')")
	d.await(keptBatchCount, "1")
	d.wantFailure("run `almanac outbox adopt --rows replay --keyspace outbox`",
		"outbox", "adopt", "--rows=replay", "--database", d.url("relay"))
	d.await("SELECT batch::text FROM almanac.outbox_topics", "1")
}

func TestReplayCanBeInterruptedBesideRelay(t *testing.T) {
	f := newFixture(t)
	// Relaying this many batches would take too long.
	f.exec(`INSERT INTO almanac.outbox_topics VALUES ('jobs', 2100, '2100');
		INSERT INTO almanac.outbox_applied
		SELECT n, now(), 100, 'jobs', n, coalesce(nullif(n - 1, 0)::text, ''), 'default', ARRAY[
			(n, gen_random_uuid(), now(), NULL, 4, 'publish', NULL, 'k', NULL, n::text::bytea)::almanac.outbox_call]
		FROM generate_series(1, 2100) n;
		ALTER TABLE almanac.outbox ADD CONSTRAINT interruption CHECK (seq > 1)`)
	f.keepApplied()
	_, err := f.replay()
	wantError(t, err, "interruption")
	f.await("SELECT count(*)::text FROM almanac.outbox", "1100")
	_, _, err = f.relay.relayBatch(f.ctx, "jobs", maxBatchRows)
	if _, ok := errors.AsType[*disagreement](err); !ok {
		t.Fatalf("the relay got %v, want a disagreement", err)
	}

	f.exec("ALTER TABLE almanac.outbox DROP CONSTRAINT interruption")
	f.wantReplay(1000)
	f.drain("jobs")
	var want []string
	for n := range 2100 {
		want = append(want, fmt.Sprint(n+1))
	}
	f.wantPayloads("jobs", want...)
}

func TestReplayLeavesBatchesThatFollowAnotherReplay(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.relayJob("once")
	f.restore(nil)
	found, err := f.relay.disagreements(f.ctx)
	check(t, err)
	plan, err := f.relay.planReplay(f.ctx, found[0])
	check(t, err)

	f.wantReplay(1)
	f.drain("jobs")
	wantError(t, f.relay.replayParts(f.ctx, "jobs", plan.parts, new(ReplayResult)), "another process")
	f.await(waitingTopics)
}

// The old cluster's receipts prove to its relay that the replayed rows have been applied.
func TestReplayCanBeRepeatedAfterOldRelayHasUndoneIt(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.relayJob("once")
	oldRelay := f.relay
	f.restore(nil)
	f.wantReplay(1)

	_, _, err := oldRelay.relayBatch(f.ctx, "jobs", maxBatchRows)
	check(t, err)
	f.await(waitingTopics)
	wantError(t, f.relay.checkSides(f.ctx), "--rows replay")

	f.wantReplay(1)
	f.drain("jobs")
	f.wantPayloads("jobs", "once")
}

func TestCommandReplaysAndListsChanges(t *testing.T) {
	d := newDeployment(t)
	d.relay = NewRelay(d.relay.db, d.node.Client(), Options{KeepApplied: 1})
	d.exec("SELECT almanac.publish('jobs', 'lost'), almanac.cancel('jobs', 'a', 'k')")
	d.drain("jobs")
	out := d.almanac("outbox", "adopt", "--rows=replay", "--database", d.url("relay"), "-o", "json")
	want := `^{"topic":"jobs","rows":"replay","lost":false,"lost_after_ms":0,"replayed":2}\n` +
		`{"topic":"jobs","operation":"cancel","id":"a","key":"k","called_at_ms":\d{13}}\n$`
	if !regexp.MustCompile(want).MatchString(out) {
		t.Errorf("the command prints %s", out)
	}
}
