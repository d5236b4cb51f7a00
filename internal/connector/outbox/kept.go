package outbox

import (
	"cmp"
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wait"
)

const (
	// One statement reads, replays or prunes at most this much of the kept batches, so that it does
	// not time out. The batch that crosses the limit of bytes is still included.
	maxPartBatches = 1000
	maxPartBytes   = 4 << 20

	pruneInterval = time.Minute
)

// keepBatchSQL is a step of settleSQL. It also records a batch whose rows have all failed, because
// a missing record means a gap. After `adopt`, the number of an abandoned batch is used again.
const keepBatchSQL = `, kept AS (
	INSERT INTO almanac.outbox_applied (topic, batch, token, previous_token, keyspace, applied_at, bytes, calls)
	SELECT $1, $2, $3, $4, $10::text, now(), pg_column_size(calls), calls FROM advanced, (
		SELECT coalesce(array_agg(
			(seq, row_id, called_at, due_at, bytes, operation, id, key, headers, payload)::almanac.outbox_call
		), '{}') AS calls
		FROM removed WHERE row_id <> ALL (coalesce($8::uuid[], '{}'))
	) batch
	ON CONFLICT (topic, batch) DO UPDATE SET token = $3, previous_token = $4, keyspace = excluded.keyspace,
		applied_at = excluded.applied_at, bytes = excluded.bytes, calls = excluded.calls
)`

// keyspaceName returns the name of the keyspace that holds the receipts.
func (r *Relay) keyspaceName() string { return cmp.Or(r.opts.Keyspace, "default") }

// checkKeptTable fails unless this role can use the table of kept batches. Otherwise, the relay
// would apply a batch of each topic, and only then find that it cannot settle it.
func (db *Database) checkKeptTable(ctx context.Context) error {
	allowed, err := query(ctx, db, pgx.RowTo[bool], `
		SELECT bool_and(has_table_privilege('almanac.outbox_applied', privilege))
		FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) privilege`)
	if err == nil && !allowed[0] {
		return fault.New(fault.Unavailable, "PostgreSQL: permission denied for table almanac.outbox_applied").
			WithRemedy(grantRemedy)
	}
	return err
}

// TopicsWithKeptCalls returns the topics that have kept batches which Almanac lacks. After Adopt,
// those batches cannot be replayed.
func (r *Relay) TopicsWithKeptCalls(ctx context.Context) ([]string, error) {
	// The schema or the grants may be those of a release without the table.
	readable, err := query(ctx, r.db, pgx.RowTo[bool],
		"SELECT coalesce(has_table_privilege(to_regclass('almanac.outbox_applied'), 'SELECT'), false)")
	if err != nil {
		return nil, err
	}
	if !readable[0] {
		return nil, nil
	}
	found, err := r.disagreements(ctx)
	if err != nil {
		return nil, err
	}
	var topics []string
	for _, d := range found {
		kept, err := r.db.keptBatches(ctx, d.topic, d.head.Batch, d.settled.Batch)
		if err != nil {
			return nil, err
		}
		if len(kept) > 0 {
			topics = append(topics, d.topic)
		}
	}
	return topics, nil
}

// pruneKeptPeriodically runs until ctx ends. It does not depend on new rows, so it also prunes idle
// topics.
func (r *Relay) pruneKeptPeriodically(ctx context.Context) {
	for ctx.Err() == nil {
		topics, err := r.db.topicsWithExpiredBatches(ctx, r.opts.KeepApplied)
		r.reportPruning(ctx, err)
		for _, topic := range topics {
			r.reportPruning(ctx, r.pruneKept(ctx, topic))
		}
		wait.Sleep(ctx, pruneInterval)
	}
}

// pruneKept deletes a topic's expired batches, but only if Almanac still has them. A relay that
// runs through a long outage must not delete the rows that the recovery needs.
func (r *Relay) pruneKept(ctx context.Context, topic string) error {
	l, err := r.ledger(ctx)
	if err != nil {
		return err
	}
	if _, err := r.reconcile(ctx, l, topic); err != nil {
		return err
	}
	for {
		deleted, err := r.db.deleteExpiredPart(ctx, topic, r.opts.KeepApplied)
		if err != nil || deleted == 0 {
			return err
		}
	}
}

func (db *Database) topicsWithExpiredBatches(ctx context.Context, retention time.Duration) ([]string, error) {
	return query(ctx, db, pgx.RowTo[string], `
		SELECT topic FROM almanac.outbox_topics t
		WHERE (SELECT min(applied_at) FROM almanac.outbox_applied WHERE topic = t.topic)
			< now() - make_interval(secs => $1)`, retention.Seconds())
}

// deleteExpiredPart deletes the oldest of a topic's expired batches, and returns their number.
func (db *Database) deleteExpiredPart(ctx context.Context, topic string, retention time.Duration) (int, error) {
	counts, err := query(ctx, db, pgx.RowTo[int], `
		WITH oldest AS (
			SELECT batch, sum(bytes) OVER (ORDER BY applied_at ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
			FROM almanac.outbox_applied WHERE topic = $1 AND applied_at < now() - make_interval(secs => $2)
			ORDER BY applied_at LIMIT $3
		), deleted AS (
			DELETE FROM almanac.outbox_applied
			WHERE topic = $1 AND batch = ANY (ARRAY(SELECT batch FROM oldest WHERE bytes_before < $4))
				AND applied_at + make_interval(secs => $2) < now() -- A new batch may have taken the number.
			RETURNING 1
		)
		SELECT count(*) FROM deleted`, topic, retention.Seconds(), maxPartBatches, maxPartBytes)
	if err != nil {
		return 0, err
	}
	return counts[0], nil
}
