package client

import (
	"context"
	"encoding/json"
	"unicode/utf8"
)

// Database runs a statement in the application's PostgreSQL transaction. Jobs reach their queue
// through the outbox that docs/developing/postgresql.md describes.
type Database func(ctx context.Context, query string, args ...any) error

// SQL makes a Database of a driver's method: tx.Exec of pgx, or tx.ExecContext of database/sql.
func SQL[T any](exec func(ctx context.Context, query string, args ...any) (T, error)) Database {
	return func(ctx context.Context, query string, args ...any) error {
		_, err := exec(ctx, query, args...)
		return err
	}
}

// The parameters have only the types that every driver supports. Payloads are JSON strings within
// $2, because jsonb would reject some of them.
const publishSQL = `SELECT almanac.publish($1::text, job->>1, id => job->>0, key => nullif($3::text, ''),
	at => $4::timestamptz, delay => nullif($5::bigint, 0) * interval '1 millisecond',
	replace => $6::boolean, headers => $7::text::jsonb)
FROM jsonb_array_elements($2::text::jsonb) AS job`

const cancelSQL = `SELECT almanac.cancel($1::text, $2::text, key => nullif($3::text, ''))`

// publish adds events that differ only in their IDs and payloads, with one statement.
func (db Database) publish(ctx context.Context, topic string, events []NewEvent) error {
	first := &events[0]
	if !utf8.ValidString(first.MessageID) {
		return errInvalid("the ID %q must be valid UTF-8", first.MessageID)
	}
	headers := map[string]string{}
	for _, h := range first.Headers {
		if _, repeated := headers[h.Name]; repeated || !utf8.ValidString(h.Name) || !utf8.Valid(h.Value) {
			return errInvalid("in PostgreSQL, the header %q must be valid UTF-8, and must occur only once", h.Name)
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
	return db(ctx, publishSQL, topic, string(jobsJSON), string(first.OrderingKey),
		due, wholeMillis(max(first.Delay, 0)), first.Replace, string(headersJSON))
}
