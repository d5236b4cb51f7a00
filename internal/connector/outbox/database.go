// Package outbox implements a transactional outbox for PostgreSQL: the SQL functions that record
// operations on events, and the relay that applies them to Almanac exactly once. It uses only the
// public client, so the nodes know nothing about it. DESIGN.md describes the protocol.
package outbox

import (
	"context"
	_ "embed" // for the schema
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Schema is the SQL statement that installs the outbox.
//
//go:embed schema.sql
var Schema string

const (
	schemaVersion  = 1
	connectTimeout = 5 * time.Second
	queryTimeout   = 30 * time.Second
	// A demoted primary keeps answering the relay's reads. Only a new connection finds its
	// successor.
	connectionLifetime = 30 * time.Second
)

// Database is a PostgreSQL database that contains an outbox. It is safe for concurrent use.
type Database struct{ pool *pgxpool.Pool }

// Open connects to a database, and checks the version of its outbox. The address is a URL or a
// connection string of libpq, and the PG environment variables supply its missing parts.
func Open(ctx context.Context, address string) (*Database, error) {
	config, err := poolConfig(address)
	if err != nil {
		return nil, err
	}
	// Like libpq, read the password file and the certificates for each connection. The driver reads
	// them only when it parses the address.
	config.BeforeConnect = func(_ context.Context, conn *pgx.ConnConfig) error {
		current, err := poolConfig(address)
		if err != nil {
			return err
		}
		*conn = *current.ConnConfig
		return nil
	}
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, explain(err)
	}
	db := &Database{pool}
	if err := db.checkVersion(ctx); err != nil {
		db.Close()
		return nil, err
	}
	return db, nil
}

// Close closes the connections.
func (db *Database) Close() { db.pool.Close() }

func (db *Database) checkVersion(ctx context.Context) error {
	versions, err := query(ctx, db, pgx.RowTo[int], "SELECT almanac.outbox_version()")
	if err != nil {
		return err
	}
	if versions[0] != schemaVersion {
		return fault.New(fault.Invalid, "the outbox has schema version %d, but this program needs version %d",
			versions[0], schemaVersion).WithRemedy("use the release of Almanac that installed the schema")
	}
	return nil
}

// CheckWritable fails if the server is a standby or otherwise read-only. An idle relay only reads,
// so it would not notice.
func (db *Database) CheckWritable(ctx context.Context) error {
	readOnly, err := query(ctx, db, pgx.RowTo[bool], "SELECT current_setting('transaction_read_only')::boolean")
	if err == nil && readOnly[0] {
		return fault.New(fault.Unavailable, "PostgreSQL is a standby or read-only, so no relay can work there").
			WithRemedy(readOnlyRemedy)
	}
	return err
}

// localSettings last for one transaction, because PgBouncer keeps no session state. The statistics
// of a queue are always out of date, so the planner must not choose a scan of the whole backlog.
const localSettings = `SELECT
	set_config('synchronous_commit', 'on', true),
	set_config('idle_in_transaction_session_timeout', '5s', true),
	set_config('enable_seqscan', 'off', true),
	set_config('enable_bitmapscan', 'off', true),
	set_config('jit', 'off', true)`

// query runs one statement in its own transaction. It sends the commit together with the statement,
// so a relay that freezes holds no row lock.
func query[T any](ctx context.Context, db *Database, scan pgx.RowToFunc[T], sql string, args ...any) ([]T, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	var result []T
	var pipeline pgx.Batch
	// If serializable is the default, the relay's reads could abort the application's transactions.
	pipeline.Queue("BEGIN ISOLATION LEVEL READ COMMITTED")
	pipeline.Queue(localSettings)
	pipeline.Queue(sql, args...).Query(func(rows pgx.Rows) (err error) {
		result, err = pgx.CollectRows(rows, scan)
		return err
	})
	pipeline.Queue("COMMIT")
	if err := db.pool.SendBatch(ctx, &pipeline).Close(); err != nil {
		return nil, explain(err)
	}
	return result, nil
}

// exec is query for a statement without a result.
func (db *Database) exec(ctx context.Context, sql string, args ...any) error {
	_, err := query(ctx, db, pgx.RowTo[any], sql, args...)
	return err
}
