package outbox

import (
	"reflect"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
)

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil {
		t.Fatalf("got no error, want %q", text)
	}
	if !strings.Contains(describe(err), text) {
		t.Fatalf("got %q, want %q", describe(err), text)
	}
}

// Migration tools would take these characters for parameters.
func TestSchemaHasNoPlaceholders(t *testing.T) {
	if strings.ContainsAny(Schema, `%?\`) {
		t.Error("the schema contains a percent sign, a question mark or a backslash")
	}
}

func TestSchemaIsVersionedAndRepeatable(t *testing.T) {
	f := newFixture(t)
	f.exec("DROP SCHEMA almanac CASCADE")
	f.exec("BEGIN;" + Schema + "ROLLBACK")
	_, err := Open(f.ctx, f.url("owner"))
	wantError(t, err, "almanac outbox schema")

	var migrations errgroup.Group
	for range 4 {
		migrations.Go(func() error { return f.execAs("owner", Schema) })
	}
	check(t, migrations.Wait())
	f.exec(example(t, "sql", "GRANT"))
	f.exec("DELETE FROM almanac.outbox_identity") // as in a dump without data
	f.exec("SELECT almanac.publish('jobs', 'kept')")
	wantError(t, f.relay.Run(f.ctx), "outbox_identity is empty")
	f.exec(Schema)
	f.drain("jobs")
	f.wantPayloads("jobs", "kept")

	f.exec("CREATE OR REPLACE FUNCTION almanac.outbox_version() RETURNS integer LANGUAGE sql AS 'SELECT 2'")
	f.exec(Schema)
	_, err = Open(f.ctx, f.url("owner"))
	wantError(t, err, "schema version 2")
}

func TestFunctionsRejectBadCalls(t *testing.T) {
	f := newFixture(t)
	for call, want := range map[string]string{
		"publish(NULL, 'x')":                               "topic must have",
		"publish(repeat('é', 128), 'x')":                   "topic must have",
		"publish('a/b', 'x')":                              "slashes",
		"publish(chr(10), 'x')":                            "control characters",
		"publish('t', NULL)":                               "payload must not be null",
		"publish('t', repeat('x', 17000000))":              "16 MiB",
		"publish('t', 'x', id => '')":                      "id must have",
		"publish('t', 'x', key => repeat('k', 1025))":      "key must have",
		"publish('t', 'x', replace => true)":               "replace requires an id",
		"publish('t', 'x', at => now(), delay => '1 day')": "mutually exclusive",
		"publish('t', 'x', at => 'infinity')":              "finite",
		"publish('t', 'x', headers => '[]')":               "JSON object",
		`publish('t', 'x', headers => '{"a": 1}')`:         "must be strings",
		"cancel('t', NULL)":                                "cancel requires an id",
		"reschedule('t', 'a')":                             "requires at or delay",

		"publish('t', 'x', headers => (SELECT jsonb_object_agg(n, ''::text) FROM generate_series(0, 1024) n))": "1024 headers",
		"outbox_insert('publish', 't', '', NULL, NULL, NULL, NULL, NULL)":                                      "permission denied",
	} {
		wantError(t, f.execAs("shop", "SELECT almanac."+call), want)
	}
	wantError(t, f.execAs("shop", "SELECT * FROM almanac.outbox"), "permission denied")
	f.await(`SELECT proname::text FROM pg_proc
		WHERE pronamespace = 'almanac'::regnamespace AND has_function_privilege('relay', oid, 'EXECUTE')`,
		"outbox_version")
	f.await(waitingTopics)
}

func TestFunctionsPreserveEveryArgument(t *testing.T) {
	f := newFixture(t, "bytea_output=escape", "DateStyle=German", "default_transaction_isolation=serializable")
	check(t, f.execAs("shop", `
		SELECT almanac.publish('jobs', '\x41 é');
		SELECT almanac.publish('jobs', '{"a":1}'::json);
		SELECT almanac.publish('jobs', '{"a":2}'::jsonb, at => '0044-03-15 BC');
		SELECT almanac.publish('jobs', '', delay => '-1 hour');
		SELECT almanac.publish_bytes('jobs', '\x00ff')`))
	f.drain("jobs")
	f.wantPayloads("jobs", `\x41 é`, `{"a":1}`, `{"a": 2}`, "", "\x00\xff")

	const text = `\x41'); -- "{é,NULL}" $1 %s`
	due := time.Now().Add(time.Hour).Truncate(time.Millisecond)
	f.createTopic(text, client.TopicOptions{})
	f.exec("SELECT almanac.publish($1, repeat($1, 9), id => $1, key => $1, at => $2, headers => $3)",
		text, due, map[string]string{text: text})
	f.drain(text)
	f.wantPayloads(text, strings.Repeat(text, 9))
	e := f.events(text)[0]
	got := []any{e.MessageID, string(e.OrderingKey), e.Position.DueMS, e.Headers}
	want := []any{text, text, due.UnixMilli(), []client.Header{{Name: text, Value: []byte(text)}}}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestDelayCountsFromTheCall(t *testing.T) {
	f := newFixture(t)
	conn := f.connect("shop")
	_, err := conn.Exec(f.ctx, "BEGIN; SELECT pg_sleep(0.05)")
	check(t, err)
	earliest := time.Now().Add(time.Hour).UnixMilli()
	_, err = conn.Exec(f.ctx, "SELECT almanac.publish('jobs', '', delay => '1 hour'); COMMIT")
	check(t, err)
	latest := time.Now().Add(time.Hour).UnixMilli() + 1
	f.node.Advance(10 * time.Minute)
	f.drain("jobs")
	if due := f.events("jobs")[0].Position.DueMS; due < earliest || due > latest {
		t.Errorf("the event is due at %d, want %d to %d", due, earliest, latest)
	}
}
