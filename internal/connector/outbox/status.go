package outbox

import (
	"context"

	"github.com/jackc/pgx/v5"
)

// backlog describes a topic that has rows in the outbox.
type backlog struct {
	Topic      string
	AgeSeconds float64 // of its first row
}

// backlogs skips through the index from topic to topic, so its cost does not depend on the number
// of waiting rows.
func (db *Database) backlogs(ctx context.Context) ([]backlog, error) {
	return query(ctx, db, pgx.RowToStructByPos[backlog], `
		WITH RECURSIVE firsts AS (
			(SELECT topic, called_at FROM almanac.outbox ORDER BY topic, seq LIMIT 1)
			UNION ALL
			SELECT later.* FROM firsts, LATERAL (
				SELECT topic, called_at FROM almanac.outbox WHERE topic > firsts.topic ORDER BY topic, seq LIMIT 1
			) later
		)
		SELECT topic, extract(epoch FROM clock_timestamp() - called_at)::float8 FROM firsts`)
}

// TopicStatus describes the rows of one topic.
type TopicStatus struct {
	Topic      string
	Waiting    int64
	AgeSeconds float64 // of the oldest waiting row
	Failed     int64
	Error      string // why a relay last failed to apply the waiting rows
}

// Status describes each topic that the outbox has seen, in the order of their names.
func (db *Database) Status(ctx context.Context) ([]TopicStatus, error) {
	return query(ctx, db, pgx.RowToStructByPos[TopicStatus], `
		SELECT topic, coalesce(waiting, 0), coalesce(extract(epoch FROM clock_timestamp() - oldest), 0)::float8,
			coalesce(failed, 0), CASE WHEN waiting > 0 THEN coalesce(error, '') ELSE '' END
		FROM almanac.outbox_topics
		FULL JOIN (
			SELECT topic, count(*) AS waiting, min(called_at) AS oldest FROM almanac.outbox GROUP BY topic
		) w USING (topic)
		FULL JOIN (SELECT topic, count(*) AS failed FROM almanac.outbox_failures GROUP BY topic) f USING (topic)
		ORDER BY topic`)
}
