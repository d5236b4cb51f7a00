package outbox

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/client"
)

const failures = "SELECT operation || ' ' || id FROM almanac.outbox_failures ORDER BY seq"

func TestOmittedKeySearchesAndNullDoesNot(t *testing.T) {
	f := newFixture(t)
	f.createTopic("wide", client.TopicOptions{Partitions: 8})
	f.exec(`SELECT almanac.publish('wide', id, id, 'ann', delay => '1 hour')
		FROM unnest(ARRAY['cancelled', 'moved', 'kept']) id;
		SELECT almanac.cancel('wide', 'cancelled'), almanac.reschedule('wide', 'moved', delay => '2 hours'),
			almanac.signal('wide', 'moved', 'paid'), almanac.cancel('wide', 'none');
		SELECT almanac.cancel('wide', 'kept', key => NULL), almanac.signal('wide', 'kept', 'paid', key => NULL),
			almanac.reschedule('wide', 'kept', key => NULL, delay => '3 hours')`)
	f.drain("wide")
	f.wantPayloads("wide", "kept", "moved")
	f.await(failures, "signal kept")
	wantError(t, f.execAs("shop", "SELECT almanac.cancel('wide', 'kept', key => '')"), "key must have")
}

func TestTenantsWithOneIDShareABatch(t *testing.T) {
	f := newFixture(t)
	f.exec("SELECT almanac.publish('jobs', '', 'report', n::text) FROM generate_series(1, 50) n")
	if batches := f.drain("jobs"); batches != 1 || len(f.events("jobs")) != 50 {
		t.Errorf("%d batches have published %d events", batches, len(f.events("jobs")))
	}
}

func TestRefusedIDsDoNotHoldTheTopic(t *testing.T) {
	f := newFixture(t)
	f.exec(`SELECT almanac.publish('jobs', key, 'report', key) FROM unnest(ARRAY['ann', 'bob']) key;
		SELECT almanac.cancel('jobs', 'report');
		SELECT almanac.publish('jobs', 'invoice', 'order', headers => '{"task": "invoice"}');
		SELECT almanac.publish('jobs', 'receipt', 'order', headers => '{"task": "receipt"}');
		SELECT almanac.publish('jobs', 'last', 'order', 'key')`)
	f.drain("jobs")
	f.wantPayloads("jobs", "ann", "bob", "invoice", "last")
	f.await(failures, "cancel report", "publish order")
	errors := f.column("SELECT error FROM almanac.outbox_failures ORDER BY seq")
	if !strings.Contains(errors[0], "names several jobs") || !strings.Contains(errors[1], "another task") {
		t.Errorf("the errors are %q", errors)
	}
}

func TestCancelFreesAnIDExceptForARepeatedCall(t *testing.T) {
	f := newFixture(t)
	const step = `SELECT almanac.publish('jobs', 'step', 'a', delay => '1 hour', headers => '{"almanac-seed": "s"}');`
	f.exec(step + "SELECT almanac.cancel('jobs', 'a');" + step)
	f.drain("jobs")
	f.wantPayloads("jobs")
	f.exec("SELECT almanac.publish('jobs', 'new', 'a')")
	f.drain("jobs")
	f.wantPayloads("jobs", "new")
}

func TestReplayHonoursCancels(t *testing.T) {
	f := newFixture(t)
	f.keepApplied()
	backup := f.backUp()
	f.exec(`SELECT almanac.publish('jobs', 'first', 'renew', 'ann', delay => '1 hour');
		SELECT almanac.cancel('jobs', 'renew');
		SELECT almanac.publish('jobs', 'second', 'renew', 'ann', delay => '1 hour');
		SELECT almanac.publish('jobs', 'cancelled', 'remind', 'bob', delay => '1 hour');
		SELECT almanac.cancel('jobs', 'remind')`)
	f.drain("jobs")
	f.wantPayloads("jobs", "second")
	f.restore(backup)
	f.wantReplay(5)
	f.drain("jobs")
	f.wantPayloads("jobs", "second")
}

func TestSchemaAddsTheSearchAndKeepsGrants(t *testing.T) {
	f := newFixture(t)
	// These are the functions of 0.5.0, without their checks.
	f.exec(`CREATE OR REPLACE FUNCTION almanac.cancel(topic text, id text, key text = NULL) RETURNS void
		LANGUAGE sql SECURITY DEFINER AS $$ SELECT almanac.outbox_insert('cancel', topic, '', id, key, NULL, NULL, NULL) $$;
		CREATE OR REPLACE FUNCTION almanac.signal(topic text, id text, name text, value json = NULL, key text = NULL)
		RETURNS void LANGUAGE sql AS ''`)
	check(t, f.execAs("shop", "SELECT almanac.cancel('jobs', 'before')"))
	check(t, f.execAs("postgres", Schema))
	check(t, f.execAs("shop", "SELECT almanac.cancel('jobs', 'after')"))
	f.await("SELECT id FROM almanac.outbox WHERE headers ->> 'search' = 'true' AND key IS NULL", "after")
	f.await("SELECT DISTINCT proowner::regrole::text FROM pg_proc WHERE pronamespace = 'almanac'::regnamespace", "owner")
	f.wantFunctions("public", "outbox_version")
}

func TestRepeatedCancelReachesNoOtherKey(t *testing.T) {
	f := newFixture(t)
	f.exec(`SELECT almanac.publish('jobs', 'ann', 'pay', 'ann', delay => '1 hour');
		SELECT almanac.cancel('jobs', 'pay');
		SELECT almanac.publish('jobs', 'bob', 'pay', 'bob', delay => '1 hour');
		SELECT almanac.cancel('jobs', 'pay')`)
	f.drain("jobs")
	f.wantPayloads("jobs", "bob")
	f.await(failures, "cancel pay")
}
