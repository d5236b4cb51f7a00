package outbox

import (
	"context"
	"encoding/base64"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/client"
)

// operation is the value of a row's column of the same name.
type operation string

const (
	opPublish    operation = "publish"
	opReplace    operation = "replace"
	opCancel     operation = "cancel"
	opReschedule operation = "reschedule"
	opSignal     operation = "signal"
)

// result is the fate of a row. It is also a label of the metrics.
type result string

const (
	applied   result = "applied"
	skipped   result = "skipped"   // the event to change was not pending
	duplicate result = "duplicate" // the topic dropped the event, because its message ID was taken
	failed    result = "failed"
)

// row is one call of a SQL function.
type row struct {
	seq       int64
	rowID     string
	bytes     int
	operation operation
	calledAt  time.Time
	event     client.NewEvent
	dueIn     time.Duration // from the reading of the row until its due time, by PostgreSQL's clock

	seed string // the relay adds it to the call

	result  result // takes effect when the row's batch commits
	failure string // the error of a failed row
}

// header returns the value of a header, or nil. A signal's row stores its name in one.
func (r *row) header(name string) []byte {
	for _, h := range r.event.Headers {
		if h.Name == name {
			return h.Value
		}
	}
	return nil
}

// searches reports whether the call has omitted its key, and so names a job under any key.
func (r *row) searches() bool {
	changesEvent := r.operation != opPublish && r.operation != opReplace
	return changesEvent && string(r.header("search")) == "true"
}

// maxBatchBytes ends a batch. The row that crosses the limit is still part of the batch.
const maxBatchBytes = 1 << 20

func totalBytes(rows []*row) (total int) {
	for _, r := range rows {
		total += r.bytes
	}
	return total
}

// oldestRows reads the first rows of a topic from one snapshot. The format of its result does not
// depend on settings such as DateStyle and bytea_output.
func (db *Database) oldestRows(ctx context.Context, topic string, limit int) ([]*row, error) {
	return query(ctx, db, scanRow, `
		SELECT seq, row_id::text, bytes, operation, coalesce(id, ''), coalesce(key, ''), encode(payload, 'base64'),
			ceil(extract(epoch FROM called_at) * 1000)::bigint,
			ceil(extract(epoch FROM due_at) * 1000)::bigint,
			ceil(extract(epoch FROM now()) * 1000)::bigint,
			CASE WHEN headers IS NOT NULL THEN
				ARRAY(SELECT unnest(ARRAY[h.key, h.value]) FROM jsonb_each_text(headers) h)
			END
		FROM (
			SELECT *, sum(bytes) OVER (ORDER BY seq ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
			FROM almanac.outbox WHERE topic = $1 ORDER BY seq LIMIT $2
		) oldest
		WHERE bytes_before < $3 ORDER BY seq`, topic, limit, maxBatchBytes)
}

func scanRow(from pgx.CollectableRow) (*row, error) {
	r := &row{result: applied}
	var payload string
	var calledMS, nowMS int64
	var dueMS *int64
	var headers []string
	err := from.Scan(&r.seq, &r.rowID, &r.bytes, &r.operation, &r.event.MessageID, &r.event.OrderingKey, &payload,
		&calledMS, &dueMS, &nowMS, &headers)
	if err != nil {
		return nil, err
	}
	r.calledAt = time.UnixMilli(calledMS)
	r.event.Replace = r.operation == opReplace
	if dueMS != nil {
		r.event.Due = time.UnixMilli(max(*dueMS, 1)) // Almanac has no times before 1970
		r.dueIn = max(0, r.event.Due.Sub(time.UnixMilli(nowMS)))
	}
	for pair := range slices.Chunk(headers, 2) {
		r.event.Headers = append(r.event.Headers, client.Header{Name: pair[0], Value: []byte(pair[1])})
	}
	r.event.Payload, err = base64.StdEncoding.DecodeString(payload)
	return r, err
}

// rowSet identifies rows of one topic. The sequence numbers only narrow the search for the IDs.
type rowSet struct {
	FirstSeq int64    `json:"first_seq"`
	LastSeq  int64    `json:"last_seq"`
	RowIDs   []string `json:"row_ids"`
}

func setOf(rows []*row) rowSet {
	set := rowSet{FirstSeq: rows[0].seq, LastSeq: rows[len(rows)-1].seq}
	for _, r := range rows {
		set.RowIDs = append(set.RowIDs, r.rowID)
	}
	return set
}
