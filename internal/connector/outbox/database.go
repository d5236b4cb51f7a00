// Package outbox implements a transactional outbox for PostgreSQL: the SQL functions that record
// operations on events, and the relay that applies them to Almanac exactly once. It uses only the
// public client, so the nodes know nothing about it. DESIGN.md describes the protocol.
package outbox

import (
	"cmp"
	"context"
	_ "embed" // for the schema
	"errors"
	"io/fs"
	"regexp"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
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

// ambiguousURL matches a URL whose password seems to contain an unescaped delimiter. A part of that
// password would become the name of a host or database, and so appear in errors.
var ambiguousURL = regexp.MustCompile(`^postgres(ql)?://[^/@]*:[^@]*[/?#@].*@`)

// ignoredParameters tune libpq's sockets. The driver would send them to the server, which
// rejects them.
var ignoredParameters = []string{
	"keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout", "sslcompression",
}

// addressStart matches the start of a URL or a connection string. The driver would send anything
// else that precedes an equals sign to the server, as the name of a setting.
var addressStart = regexp.MustCompile(`^(postgres(ql)?://|\s*\w+\s*=|$)`)

func poolConfig(address string) (*pgxpool.Config, error) {
	config, err := pgxpool.ParseConfig(address)
	if file, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, fault.New(fault.Invalid, "cannot read a file of the database's settings: %v", file)
	}
	if err != nil || !addressStart.MatchString(address) || ambiguousURL.MatchString(address) {
		// The driver's error quotes the address, and cannot find the password in a malformed one.
		return nil, fault.New(fault.Invalid, "the database's address or one of its parameters is invalid").
			WithRemedy("use postgres://USER:PASSWORD@HOST:PORT/DATABASE, and percent-encode special characters " +
				"in each part, such as %%40 for @")
	}
	config.MaxConnLifetime = min(config.MaxConnLifetime, connectionLifetime)
	conn := config.ConnConfig
	conn.ConnectTimeout = cmp.Or(conn.ConnectTimeout, connectTimeout)
	conn.DefaultQueryExecMode = pgx.QueryExecModeExec // PgBouncer may not keep prepared statements
	conn.RuntimeParams["client_encoding"] = "UTF8"
	conn.RuntimeParams["application_name"] = cmp.Or(conn.RuntimeParams["application_name"], "almanac outbox")
	for _, name := range ignoredParameters {
		delete(conn.RuntimeParams, name)
	}
	if conn.RuntimeParams["gssencmode"] != "require" {
		delete(conn.RuntimeParams, "gssencmode")
	}
	return config, nil
}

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

// These are PostgreSQL's error codes.
const (
	invalidSchemaName     = "3F000"
	undefinedFunction     = "42883"
	insufficientPrivilege = "42501"
)

// explain names PostgreSQL as the source of an error, and adds a remedy.
func explain(err error) error {
	remedy := "check the database's address and credentials, and that its primary server is running"
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		switch e.Code {
		case invalidSchemaName, undefinedFunction:
			remedy = "install the outbox: pipe the output of `almanac outbox schema` into psql"
		case insufficientPrivilege:
			remedy = `grant this role USAGE on the schema "almanac", and SELECT, INSERT, UPDATE and DELETE on its tables`
		}
	}
	return fault.New(fault.Unavailable, "PostgreSQL: %v", err).WithRemedy("%s", remedy)
}
