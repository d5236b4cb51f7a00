package outbox

import (
	"os/exec"
	"reflect"
	"slices"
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

// wantFunctions checks which of the outbox's functions a role can execute.
func (f *fixture) wantFunctions(role string, want ...string) {
	f.t.Helper()
	got := f.column(`SELECT DISTINCT proname::text FROM pg_proc WHERE pronamespace = 'almanac'::regnamespace
		AND has_function_privilege('` + role + `', oid, 'EXECUTE') ORDER BY 1`)
	if !slices.Equal(got, want) {
		f.t.Errorf("the role %s can execute %q, want %q", role, got, want)
	}
}

func TestSchemaAddsSignalForRolesThatCanCancel(t *testing.T) {
	f := newFixture(t)
	check(t, f.execAs("postgres", `CREATE ROLE "Help Desk"; CREATE ROLE deploy LOGIN IN ROLE owner`))
	f.exec(`GRANT EXECUTE ON FUNCTION almanac.cancel TO "Help Desk"`)
	for _, role := range []string{"owner", "deploy", "postgres"} {
		f.exec("DROP FUNCTION almanac.signal") // as in 0.2.0
		check(t, f.execAs(role, Schema))
		check(t, f.execAs("shop", "SELECT almanac.signal('jobs', 'a', 'paid')"))
		f.await("SELECT proowner::regrole::text FROM pg_proc WHERE proname = 'signal'", "owner")
		f.wantFunctions("Help Desk", "cancel", "outbox_version", "signal")
		f.wantFunctions("relay", "outbox_version")
	}

	f.exec(`REVOKE EXECUTE ON FUNCTION almanac.signal FROM "Help Desk"`)
	f.exec(Schema)
	f.wantFunctions("Help Desk", "cancel", "outbox_version")

	f.exec("DROP FUNCTION almanac.signal; GRANT EXECUTE ON FUNCTION almanac.cancel TO PUBLIC")
	f.exec(Schema + Schema)
	f.wantFunctions("public", "cancel", "outbox_version", "signal")
}

func TestSchemaCanBeAppliedAgainByAnyRole(t *testing.T) {
	f := newFixture(t)
	check(t, f.execAs("postgres", "CREATE ROLE stranger LOGIN"))
	f.exec("DROP FUNCTION almanac.signal")
	for _, role := range []string{"shop", "relay", "stranger"} {
		check(t, f.execAs(role, Schema))
	}
}

// psql runs a script as the owner.
func (f *fixture) psql(script string) {
	psql := exec.CommandContext(f.ctx, "psql", "-X", "-v", "ON_ERROR_STOP=1", f.url("owner"))
	psql.Stdin = strings.NewReader(script)
	output(f.t, psql)
}

func TestSchemaClosesFunctionsAfterRestoreWithoutACLs(t *testing.T) {
	f := newFixture(t)
	dump := output(t, exec.CommandContext(f.ctx, "pg_dump",
		"--no-acl", "--no-owner", "--schema=almanac", f.url("owner")))
	grants := example(t, "sql", "GRANT")
	for _, repair := range []string{Schema + grants, grants + Schema, "DROP FUNCTION almanac.signal;" + grants + Schema} {
		f.psql("DROP SCHEMA almanac CASCADE;\n" + dump)
		f.exec(repair)
		f.wantFunctions("public", "outbox_version")
		check(t, f.execAs("shop", "SELECT almanac.publish('jobs', ''), almanac.signal('jobs', 'a', 'paid')"))
	}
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
		"signal('t', NULL, 'n')":                           "signal requires an id",
		"signal('t', 'a', NULL)":                           "name must have",
		"signal('t', 'a', repeat('é', 129))":               "name must have",
		"signal('t', 'a', 'n', repeat('1', 262145)::json)": "256 KiB",

		"publish('t', 'x', headers => (SELECT jsonb_object_agg(n, ''::text) FROM generate_series(0, 1024) n))": "1024 headers",
		"outbox_insert('publish', 't', '', NULL, NULL, NULL, NULL, NULL)":                                      "permission denied",
	} {
		wantError(t, f.execAs("shop", "SELECT almanac."+call), want)
	}
	wantError(t, f.execAs("shop", "SELECT * FROM almanac.outbox"), "permission denied")
	f.wantFunctions("relay", "outbox_version")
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
