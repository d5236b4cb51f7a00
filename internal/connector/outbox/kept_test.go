package outbox

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

const (
	keptBatchCount = "SELECT count(*)::text FROM almanac.outbox_applied"
	// dropKeptTable leaves the schema of 0.3.0.
	dropKeptTable = "DROP TABLE almanac.outbox_applied; DROP TYPE almanac.outbox_call"
	expireBatches = "UPDATE almanac.outbox_applied SET applied_at = applied_at - interval '61 minutes'"
)

// keepApplied gives the fixture a relay that keeps applied rows for an hour.
func (f *fixture) keepApplied() {
	f.relay = NewRelay(f.relay.db, f.client, Options{KeepApplied: time.Hour})
}

func TestRelayWithoutOptionNeverTouchesKeptTable(t *testing.T) {
	f := newFixture(t)
	_, err := f.connect("owner").Exec(f.ctx, "BEGIN; LOCK almanac.outbox_applied")
	check(t, err)
	f.relayJob("a")
	f.useNewCluster()
	f.adopt(false, "jobs")
	f.exec("SELECT almanac.publish('jobs', 'b')")
	f.run(f.relay)
	f.await(waitingTopics)
}

func TestRelayWithOptionNeedsKeptTable(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.exec("SELECT almanac.publish('jobs', 'a');" + dropKeptTable)
	wantError(t, f.relay.Run(f.ctx), "as its owner, pipe the output of `almanac outbox schema`")
	_, err := f.replay()
	wantError(t, err, "almanac outbox schema")

	f.exec(Schema + "DROP TABLE almanac.outbox_applied") // leaves its type
	f.exec(Schema + "REVOKE DELETE ON almanac.outbox_applied FROM relay")
	wantError(t, f.relay.Run(f.ctx), "grant this role")
	f.wantPayloads("jobs")

	f.exec(example(t, "sql", "GRANT"))
	f.run(f.relay)
	f.await(keptBatchCount, "1")
}

func TestSchemaGivesKeptTableTheOwnerAndGrantsOfOutbox(t *testing.T) {
	f := newFixture(t)
	check(t, f.execAs("postgres", `CREATE ROLE "Help Desk"; CREATE ROLE deploy LOGIN IN ROLE owner;
		ALTER DEFAULT PRIVILEGES FOR ROLE owner, deploy, postgres GRANT SELECT ON TABLES TO shop, PUBLIC`))
	f.exec(`GRANT SELECT ON almanac.outbox TO "Help Desk" WITH GRANT OPTION`)
	access := func(table string) string {
		return `SELECT concat(relowner::regrole, ' ', entry) FROM pg_class, unnest(relacl) entry
			WHERE oid = 'almanac.` + table + `'::regclass ORDER BY 1`
	}
	for _, role := range []string{"owner", "deploy", "postgres"} {
		f.exec(dropKeptTable)
		check(t, f.execAs(role, Schema))
		f.await(access("outbox_applied"), f.column(access("outbox"))...)
	}

	f.exec(dropKeptTable + "; REVOKE CREATE ON SCHEMA almanac FROM owner")
	for _, role := range []string{"owner", "shop", "relay"} {
		check(t, f.execAs(role, Schema))
	}
}

// The released relays check the version, and copy the outbox's columns by their positions.
func TestSchemaKeepsVersionAndColumnsOfReleases(t *testing.T) {
	f := newFixture(t)
	f.await("SELECT almanac.outbox_version()::text", "1")
	const columns = "seq row_id called_at due_at bytes topic operation id key headers payload"
	f.await(`SELECT string_agg(column_name, ' ' ORDER BY ordinal_position) FROM information_schema.columns
		WHERE table_name IN ('outbox', 'outbox_failures', 'outbox_topics') GROUP BY table_name ORDER BY table_name`,
		columns, columns+" error failed_at", "topic batch token error")
}

func TestRelayPrunesIdleTopicsInParts(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.createTopic("large", client.TopicOptions{})
	f.exec("SELECT almanac.publish('large', '')")
	f.drain("large")
	f.relayJob("recent")
	f.exec(`INSERT INTO almanac.outbox_applied
		SELECT -n, now() - interval '61 minutes', bytes, topic, '', '', '', '{}'
		FROM (VALUES ('jobs', 100), ('large', 1 << 20)) t (topic, bytes), generate_series(1, 2100) n
		WHERE topic = 'jobs' OR n <= 10`)
	for topic, want := range map[string]int{"jobs": maxPartBatches, "large": maxPartBytes >> 20} {
		if got, err := f.relay.db.deleteExpiredPart(f.ctx, topic, time.Hour); got != want || err != nil {
			t.Errorf("one step has deleted %d batches of %s, want %d: %v", got, topic, want, err)
		}
	}
	f.run(f.relay)
	f.await("SELECT topic || batch FROM almanac.outbox_applied ORDER BY 1", "jobs1", "large1")
}

func TestRelayPrunesNothingThatAlmanacMayHaveLost(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	f.relayJob("a")
	f.exec(expireBatches)

	check(t, f.client.Close())
	ctx, cancel := context.WithTimeout(f.ctx, time.Second)
	defer cancel()
	if err := f.relay.pruneKept(ctx, "jobs"); err == nil {
		t.Error("pruning has succeeded without a cluster")
	}
	f.restore(nil)
	wantError(t, f.relay.pruneKept(f.ctx, "jobs"), "--rows replay")

	f.wantReplay(1)
	f.drain("jobs")
	f.wantPayloads("jobs", "a")
}
