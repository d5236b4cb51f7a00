package outbox

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/almanactest"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localpostgres"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	leaktest.Main(m)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// fixture is a PostgreSQL server with an outbox, and a node with the topic "jobs". The role "owner"
// has installed the schema, and the roles "shop" and "relay" have the privileges that the manual
// grants. None of them is a superuser.
type fixture struct {
	t        *testing.T
	ctx      context.Context
	postgres *localpostgres.Server
	node     *almanactest.Server
	client   *client.Client
	relay    *Relay // not running
}

func newFixture(t *testing.T, settings ...string) *fixture {
	if !tier.Enabled("ALMANAC_OUTBOX") {
		t.Skip("needs PostgreSQL: run .ci/run outbox")
	}
	t.Parallel()
	f := &fixture{t: t, ctx: poll.Context(t, 3*time.Minute)}
	var err error
	f.postgres, err = localpostgres.Start(f.ctx, append(settings, "fsync=off")...)
	check(t, err)
	t.Cleanup(f.postgres.Close)
	check(t, f.execAs("postgres", `CREATE ROLE owner LOGIN; CREATE ROLE shop LOGIN; CREATE ROLE relay LOGIN;
		GRANT CREATE ON DATABASE postgres TO owner; GRANT CREATE ON SCHEMA public TO owner;
		CREATE TABLE orders (id bigint PRIMARY KEY, state text); GRANT ALL ON orders TO shop, owner`))
	f.exec(Schema)
	f.exec(example(t, "sql", "GRANT"))
	f.useNewCluster()
	return f
}

// useNewCluster replaces the node with an empty one.
func (f *fixture) useNewCluster() {
	f.node = almanactest.Start(f.t)
	f.client = f.node.Client()
	f.createTopic("jobs", client.TopicOptions{Partitions: 1})
	f.relay = f.newRelay(f.client)
}

func (f *fixture) url(role string) string { return f.postgres.URL(role, "postgres") }

func (f *fixture) newRelay(c *client.Client) *Relay { return f.newRelayAt(f.url("relay"), c) }

func (f *fixture) newRelayAt(address string, c *client.Client) *Relay {
	db, err := Open(f.ctx, address)
	check(f.t, err)
	f.t.Cleanup(db.Close)
	return NewRelay(db, c, Options{})
}

func (f *fixture) createTopic(name string, o client.TopicOptions) {
	_, err := f.client.Events.CreateTopic(f.ctx, name, o)
	check(f.t, err)
}

func (f *fixture) connect(role string) *pgx.Conn {
	conn, err := pgx.Connect(f.ctx, f.url(role))
	check(f.t, err)
	f.t.Cleanup(func() { _ = conn.Close(context.Background()) })
	return conn
}

func (f *fixture) execAs(role, sql string, args ...any) error {
	conn, err := pgx.Connect(f.ctx, f.url(role))
	if err != nil {
		return err
	}
	defer conn.Close(f.ctx)
	_, err = conn.Exec(f.ctx, sql, args...)
	return err
}

func (f *fixture) exec(sql string, args ...any) {
	f.t.Helper()
	check(f.t, f.execAs("owner", sql, args...))
}

// column returns the only column of a query's result.
func (f *fixture) column(sql string) []string {
	f.t.Helper()
	conn := f.connect("owner")
	defer conn.Close(f.ctx)
	rows, _ := conn.Query(f.ctx, sql) // CollectRows returns the error
	values, err := pgx.CollectRows(rows, pgx.RowTo[string])
	check(f.t, err)
	return values
}

// drain relays all rows of a topic, and returns the number of batches.
func (f *fixture) drain(topic string) (batches int) {
	f.t.Helper()
	for more := true; more; batches++ {
		var err error
		_, more, err = f.relay.relayBatch(f.ctx, topic, maxBatchRows)
		check(f.t, err)
	}
	return batches
}

// run runs a relay until the test ends.
func (f *fixture) run(r *Relay) {
	ctx, cancel := context.WithCancel(f.ctx)
	done := make(chan error)
	go func() { done <- r.Run(ctx) }()
	f.t.Cleanup(func() {
		cancel()
		check(f.t, <-done)
	})
}

// await waits until a query returns exactly the given values.
func (f *fixture) await(sql string, want ...string) {
	f.t.Helper()
	poll.Until(f.t, 30*time.Second, sql, func(context.Context) error {
		if got := f.column(sql); !slices.Equal(got, want) {
			return fmt.Errorf("got %q, want %q", got, want)
		}
		return nil
	})
}

const waitingTopics = "SELECT DISTINCT topic FROM almanac.outbox ORDER BY topic"

// events returns a topic's due and pending events, in the order of their due times.
func (f *fixture) events(topic string) (events []client.StoredEvent) {
	for e, err := range f.client.Events.List(f.ctx, topic, client.EventFilter{All: true}, 0) {
		check(f.t, err)
		events = append(events, e)
	}
	return events
}

func (f *fixture) wantPayloads(topic string, want ...string) {
	f.t.Helper()
	var got []string
	for _, e := range f.events(topic) {
		got = append(got, string(e.Payload))
	}
	if !slices.Equal(got, want) {
		f.t.Fatalf("the topic %s has %q, want %q", topic, got, want)
	}
}
