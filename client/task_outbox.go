package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"strings"
	"unicode/utf8"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Database runs a statement in the application's PostgreSQL transaction. Jobs reach their queue
// through the outbox that docs/developing/postgresql.md describes.
type Database func(ctx context.Context, query string, args ...any) error

// SQL makes a Database of a driver's method: tx.Exec of pgx, or tx.ExecContext of database/sql.
// Each use fails if the method belongs to a pool, which commits each statement at once. SQL cannot
// recognize a pool behind an interface.
func SQL[T any](exec func(ctx context.Context, query string, args ...any) (T, error)) Database {
	pool := poolOf(exec)
	return func(ctx context.Context, query string, args ...any) error {
		if pool != "" {
			return rpcerr.Invalid("the Database is the pool %s, whose statements would survive a rollback; "+
				"pass the method of a transaction, as in client.SQL(tx.Exec) or client.SQL(tx.ExecContext)", pool)
		}
		_, err := exec(ctx, query, args...)
		return err
	}
}

// poolOf returns the type of a method value's receiver if that is a known pool, and otherwise "".
func poolOf(method any) string {
	name := runtime.FuncForPC(reflect.ValueOf(method).Pointer()).Name()
	switch {
	case strings.HasPrefix(name, "database/sql.(*DB)."):
		return "*sql.DB"
	case strings.Contains(name, "/pgxpool.(*Pool)."):
		return "*pgxpool.Pool"
	}
	return ""
}

// These are PostgreSQL's error codes for a missing function and a missing schema.
const (
	undefinedFunction = "42883"
	invalidSchemaName = "3F000"
)

// sqlError is implemented by the errors of pgx and lib/pq.
type sqlError interface {
	error
	SQLState() string
}

// exec calls a function of the outbox.
func (db Database) exec(ctx context.Context, query string, args ...any) error {
	if db == nil {
		return rpcerr.Invalid("the Database must not be nil")
	}
	err := db(ctx, query, args...)
	if e, ok := errors.AsType[sqlError](err); ok {
		if code := e.SQLState(); code == undefinedFunction || code == invalidSchemaName {
			return fmt.Errorf("%w; apply `almanac outbox schema` again, as the role that installed it", err)
		}
	}
	return err
}

// The parameters have only the types that every driver supports. Payloads are JSON strings within
// $2, because jsonb would reject some of them.
const publishSQL = `SELECT almanac.publish($1::text, job->>1, id => job->>0, key => nullif($3::text, ''),
	at => $4::timestamptz, delay => nullif($5::bigint, 0) * interval '1 millisecond',
	replace => $6::boolean, headers => $7::text::jsonb)
FROM jsonb_array_elements($2::text::jsonb) AS job`

const cancelSQL = `SELECT almanac.cancel($1::text, $2::text, key => nullif($3::text, ''))`

const signalSQL = `SELECT almanac.signal($1::text, $2::text, $3::text, $4::text::json, key => nullif($5::text, ''))`

// publish adds events that differ only in their IDs and payloads, with one statement.
func (db Database) publish(ctx context.Context, topic string, events []NewEvent) error {
	first := &events[0]
	if !utf8.ValidString(first.MessageID) {
		return rpcerr.Invalid("the ID %q must be valid UTF-8", first.MessageID)
	}
	headers := map[string]string{}
	for _, h := range first.Headers {
		if _, repeated := headers[h.Name]; repeated || !utf8.ValidString(h.Name) || !utf8.Valid(h.Value) {
			return rpcerr.Invalid("in PostgreSQL, the header %q must be valid UTF-8, and must occur only once", h.Name)
		}
		headers[h.Name] = string(h.Value)
	}
	jobs := make([][2]string, len(events))
	for i := range events {
		jobs[i] = [2]string{events[i].MessageID, string(events[i].Payload)}
	}
	var due any
	if !first.Due.IsZero() {
		due = first.Due
	}
	jobsJSON, _ := json.Marshal(jobs) // Strings can always be encoded.
	headersJSON, _ := json.Marshal(headers)
	return db.exec(ctx, publishSQL, topic, string(jobsJSON), string(first.OrderingKey),
		due, wire.Millis(max(first.Delay, 0)), first.Replace, string(headersJSON))
}
