package outbox

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// position identifies a batch of a topic. The random token distinguishes batches that have the same
// number after a restore. The zero position precedes the first batch.
type position struct {
	Batch int64  `json:"batch"`
	Token string `json:"token"`
}

// errSuperseded means that a topic's state has changed since the relay read it.
var errSuperseded = errors.New("another relay has advanced the topic")

// identity returns the ID of the outbox. It never creates one, because a restore may be about to
// load the old ID, and a new one would hide all receipts.
func (db *Database) identity(ctx context.Context) (string, error) {
	ids, err := query(ctx, db, pgx.RowTo[string], "SELECT id::text FROM almanac.outbox_identity")
	if err != nil {
		return "", err
	}
	if len(ids) == 0 {
		return "", fault.New(fault.NotFound, "the table almanac.outbox_identity is empty").WithRemedy(
			"wait until a restore has ended; if the schema was copied without data, apply `almanac outbox schema`")
	}
	return ids[0], nil
}

// settled returns the last batch of a topic whose rows have left the outbox.
func (db *Database) settled(ctx context.Context, topic string) (position, error) {
	found, err := query(ctx, db, pgx.RowToStructByPos[position],
		"SELECT batch, token FROM almanac.outbox_topics WHERE topic = $1", topic)
	if len(found) == 0 {
		return position{}, err
	}
	return found[0], nil
}

// confirm makes rows durable, and checks that they still wait at the given position. A transaction
// with synchronous_commit=off is visible before it is durable. The write here changes nothing, but
// its commit flushes the log, which includes all earlier commits.
func (db *Database) confirm(ctx context.Context, topic string, at position, rows rowSet) error {
	confirmed, err := query(ctx, db, pgx.RowTo[bool], `
		INSERT INTO almanac.outbox_topics AS t (topic) VALUES ($1)
		ON CONFLICT (topic) DO UPDATE SET batch = t.batch
		RETURNING t.token = $2 AND $6 = (
			SELECT count(*) FROM almanac.outbox
			WHERE topic = $1 AND seq BETWEEN $3 AND $4 AND row_id = ANY ($5::uuid[]))`,
		topic, at.Token, rows.FirstSeq, rows.LastSeq, rows.RowIDs, len(rows.RowIDs))
	if err == nil && !confirmed[0] {
		return errSuperseded
	}
	return err
}

// settleSQL is a format, whose argument is empty or keepBatchSQL.
const settleSQL = `
	WITH advanced AS (
		INSERT INTO almanac.outbox_topics AS t (topic, batch, token)
		SELECT $1::text, $2::bigint, $3::text
		WHERE $4 = '' OR EXISTS (SELECT FROM almanac.outbox_topics WHERE topic = $1)
		ON CONFLICT (topic) DO UPDATE SET batch = $2, token = $3, error = '' WHERE t.token = $4
		RETURNING 1
	), removed AS (
		DELETE FROM almanac.outbox
		WHERE topic = $1 AND seq BETWEEN $5 AND $6 AND row_id = ANY ($7::uuid[])
			AND EXISTS (SELECT FROM advanced)
		RETURNING *
	)%s
	INSERT INTO almanac.outbox_failures
	SELECT removed.*, f.error FROM removed JOIN unnest($8::uuid[], $9::text[]) f (row_id, error) USING (row_id)
	ON CONFLICT DO NOTHING`

// settle removes the rows of a receipt from the outbox, and advances the topic's position. It does
// nothing unless the receipt is the next one, so any relay can repeat it at any time.
func (r *Relay) settle(ctx context.Context, topic string, next *receipt) error {
	var failedIDs, failures []string
	for id, failure := range next.Failures {
		failedIDs = append(failedIDs, id)
		failures = append(failures, failure)
	}
	args := []any{
		topic, next.Position.Batch, next.Position.Token, next.Previous.Token,
		next.Rows.FirstSeq, next.Rows.LastSeq, next.Rows.RowIDs, failedIDs, failures,
	}
	keepStep := ""
	if r.keepsBatches {
		keepStep = keepBatchSQL
		args = append(args, r.keyspaceName())
	}
	return r.db.exec(ctx, fmt.Sprintf(settleSQL, keepStep), args...)
}

// recordHold stores the error that holds a topic, so that the status can show it.
func (db *Database) recordHold(ctx context.Context, topic string, cause error) error {
	return db.exec(ctx, `INSERT INTO almanac.outbox_topics (topic, error) VALUES ($1, $2)
		ON CONFLICT (topic) DO UPDATE SET error = $2`, topic, describe(cause))
}

// reposition sets a topic's position without a receipt, if it is still `from`.
func (db *Database) reposition(ctx context.Context, topic string, from, to position) error {
	return db.exec(ctx, `INSERT INTO almanac.outbox_topics AS t (topic, batch, token) VALUES ($1, $2, $3)
		ON CONFLICT (topic) DO UPDATE SET batch = $2, token = $3, error = '' WHERE t.token = $4`,
		topic, to.Batch, to.Token, from.Token)
}

// discard moves a topic's rows to the failures. It works in parts, so that no statement times out.
func (db *Database) discard(ctx context.Context, topic string) error {
	const partRows = 10000
	for {
		counts, err := query(ctx, db, pgx.RowTo[int], `
			WITH removed AS (
				DELETE FROM almanac.outbox WHERE topic = $1 AND seq <= (
					SELECT max(seq) FROM (SELECT seq FROM almanac.outbox WHERE topic = $1 ORDER BY seq LIMIT $2) part)
				RETURNING *
			), kept AS (
				INSERT INTO almanac.outbox_failures SELECT *, 'discarded after a restore or clone' FROM removed
				ON CONFLICT DO NOTHING
			)
			SELECT count(*) FROM removed`, topic, partRows)
		if err != nil || counts[0] < partRows {
			return err
		}
	}
}
