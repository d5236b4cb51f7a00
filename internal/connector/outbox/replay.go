package outbox

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// ReplayResult describes the work of Replay.
type ReplayResult struct {
	Topics  []ReplayedTopic // those on which both sides now agree again, in the order of their names
	Changes []Change        // in the order of their topics, and then of their calls
}

// ReplayedTopic is a topic whose missing rows have returned to the outbox.
type ReplayedTopic struct {
	Topic string
	Rows  int
}

// Change is a call that waits in the outbox after a restore. Its effect depends on its timing, so
// an operator must review it. A cancel, replacement or reschedule can find its event in another
// state. An overdue publish with a key can overtake that key's jobs that were due earlier.
type Change struct {
	Topic     string
	Seq       int64
	Operation string
	ID, Key   string
	CalledMS  int64
}

const (
	changeColumns = `seq, operation, coalesce(id, ''), coalesce(key, ''),
		ceil(extract(epoch FROM called_at) * 1000)::bigint`
	isChange = `(operation IN ('cancel', 'replace', 'reschedule')
		OR operation = 'publish' AND key <> '' AND due_at > called_at AND due_at <= now())`
)

// Replay returns the kept rows that a restored cluster lacks to the outbox, from where a relay
// applies them again. The keyspace must be that of the relays.
//
// If a topic is missing or not paused, or its kept rows are incomplete, Replay leaves that topic
// unchanged, and fails after it has replayed the others. The result is valid even with an error.
// Replay is safe to interrupt and to repeat.
func Replay(ctx context.Context, db *Database, c *client.Client, keyspace string) (ReplayResult, error) {
	r := NewRelay(db, c, Options{Keyspace: keyspace})
	r.keepsBatches = true // A batch that Replay settles may be missing from an older backup.
	var result ReplayResult
	err := r.replay(ctx, &result)
	slices.SortFunc(result.Changes, func(a, b Change) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Seq, b.Seq))
	})
	return result, err
}

func (r *Relay) replay(ctx context.Context, result *ReplayResult) error {
	if err := r.db.checkKeptTable(ctx); err != nil {
		return err
	}
	found, err := r.disagreements(ctx)
	if err != nil {
		return err
	}
	// Each change is listed before its topic agrees again, because a relay may then remove its row.
	result.Changes, err = r.db.waitingChanges(ctx)
	if err != nil {
		return err
	}
	var refusals, pauseSteps []string
	for _, d := range found {
		plan, err := r.planReplay(ctx, d)
		if err != nil {
			return err
		}
		if plan.refusal != "" {
			refusals = append(refusals, fmt.Sprintf("cannot replay topic %q: %s", d.topic, plan.refusal))
			continue
		}
		steps, err := r.stepsToPause(ctx, d.topic)
		if err != nil {
			return err
		}
		if len(steps) > 0 {
			pauseSteps = append(pauseSteps, steps...)
			continue
		}
		if err := r.replayParts(ctx, d.topic, plan.parts, result); err != nil {
			return err
		}
	}
	// This error comes first, because the remedy for a refusal would abandon these topics too.
	if len(pauseSteps) > 0 {
		return notPaused(pauseSteps)
	}
	if len(refusals) > 0 {
		return fault.New(fault.Conflict, "%s", strings.Join(refusals, "; ")).WithRemedy(
			"check the database, the endpoints and the keyspace; to continue without the missing calls "+
				"of these topics, run %s; %s", adoptCommand("keep", r.keyspaceName()), discardAdvice(r.keyspaceName()))
	}
	return nil
}

// replayParts works from the last part to the first, so PostgreSQL reaches Almanac's position only
// when all rows are back. Until then, no relay can apply any of them.
func (r *Relay) replayParts(ctx context.Context, topic string, parts []part, result *ReplayResult) error {
	replayed := ReplayedTopic{Topic: topic}
	for _, p := range slices.Backward(parts) {
		changes, err := r.db.keptChanges(ctx, topic, p)
		if err != nil {
			return err
		}
		rows, err := r.db.unsettle(ctx, topic, p)
		if err != nil {
			return err
		}
		replayed.Rows += rows
		result.Changes = append(result.Changes, changes...)
	}
	result.Topics = append(result.Topics, replayed)
	return nil
}

// part is a series of kept batches that one statement replays.
type part struct {
	previous position // precedes the first batch
	last     position
	bytes    int
}

func (p part) batches() int64 { return p.last.Batch - p.previous.Batch }

func (p part) full() bool { return p.batches() >= maxPartBatches || p.bytes >= maxPartBytes }

// replayPlan has either the parts that lead from Almanac's position to PostgreSQL's, or the reason
// why there are none.
type replayPlan struct {
	parts   []part
	refusal string
}

func (p *replayPlan) add(b keptBatch) {
	if len(p.parts) == 0 || p.parts[len(p.parts)-1].full() {
		p.parts = append(p.parts, part{previous: b.previous})
	}
	current := &p.parts[len(p.parts)-1]
	current.last = b.position
	current.bytes += b.bytes
}

// planReplay follows the tokens of the kept batches from Almanac's position to PostgreSQL's.
func (r *Relay) planReplay(ctx context.Context, d *disagreement) (replayPlan, error) {
	const otherHistory = "Almanac has batches that PostgreSQL does not know, " +
		"as after a restore of PostgreSQL, or of a newer backup than at the last `adopt`"
	if d.settled.Batch <= d.head.Batch {
		return replayPlan{refusal: otherHistory}, nil
	}
	var plan replayPlan
	var missing gap
	reached := keptBatch{position: d.head, appliedAt: d.appliedAt}
	for {
		page, err := r.db.keptBatches(ctx, d.topic, reached.position.Batch, d.settled.Batch)
		if err != nil {
			return replayPlan{}, err
		}
		if len(page) == 0 {
			break
		}
		for _, b := range page {
			switch {
			case reached.position == position{} && b.keyspace != r.keyspaceName():
				// In the wrong keyspace, every topic seems to be new since the backup.
				return replayPlan{}, wrongKeyspace(d.topic, b.keyspace)
			case b.previous.Batch == d.head.Batch && b.previous != d.head:
				return replayPlan{refusal: otherHistory}, nil
			case b.previous != reached.position:
				missing.extend(reached.appliedAt, b.appliedAt)
			}
			plan.add(b)
			reached = b
		}
	}
	if reached.position != d.settled {
		missing.extend(reached.appliedAt, time.Time{})
	}
	if missing.exists {
		return replayPlan{refusal: missing.String()}, nil
	}
	return plan, nil
}

func wrongKeyspace(topic, used string) error {
	return fault.New(fault.Conflict, "cannot replay topic %q: its relay has used --keyspace %s",
		topic, fault.ShellQuote(used)).WithRemedy("run %s", adoptCommand("replay", used))
}

// gap is the period that contains all batches that were not kept. A zero time leaves it open.
type gap struct {
	exists        bool
	after, before time.Time
}

func (g *gap) extend(after, before time.Time) {
	if !g.exists {
		g.exists = true
		g.after = after
	}
	g.before = before
}

func (g gap) String() string {
	format := func(t time.Time, open string) string {
		if t.IsZero() {
			return open
		}
		return t.UTC().Format(time.RFC3339)
	}
	return fmt.Sprintf("calls that were relayed between %s and %s have expired, "+
		"or their relay kept no applied rows",
		format(g.after, "the topic's first call"), format(g.before, "now"))
}

// keptBatch describes a row of almanac.outbox_applied.
type keptBatch struct {
	previous, position position
	keyspace           string
	appliedAt          time.Time
	bytes              int
}

// keptBatches returns the first page of the batches with numbers above `after`, and up to `last`.
func (db *Database) keptBatches(ctx context.Context, topic string, after, last int64) ([]keptBatch, error) {
	return query(ctx, db, scanKeptBatch, `
		SELECT batch, token, previous_token, keyspace, (extract(epoch FROM applied_at) * 1000)::bigint, bytes
		FROM almanac.outbox_applied WHERE topic = $1 AND batch > $2 AND batch <= $3 ORDER BY batch LIMIT $4`,
		topic, after, last, maxPartBatches)
}

func scanKeptBatch(from pgx.CollectableRow) (keptBatch, error) {
	var b keptBatch
	var appliedMS int64
	err := from.Scan(&b.position.Batch, &b.position.Token, &b.previous.Token, &b.keyspace, &appliedMS, &b.bytes)
	b.previous.Batch = b.position.Batch - 1
	b.appliedAt = time.UnixMilli(appliedMS)
	return b, err
}

func (db *Database) waitingChanges(ctx context.Context) ([]Change, error) {
	return query(ctx, db, pgx.RowToStructByPos[Change],
		"SELECT topic, "+changeColumns+" FROM almanac.outbox WHERE "+isChange)
}

func (db *Database) keptChanges(ctx context.Context, topic string, p part) ([]Change, error) {
	return query(ctx, db, pgx.RowToStructByPos[Change], `
		SELECT topic, `+changeColumns+` FROM almanac.outbox_applied, unnest(calls)
		WHERE topic = $1 AND batch > $2 AND batch <= $3 AND `+isChange, topic, p.previous.Batch, p.last.Batch)
}

// unsettle is the inverse of settle. It returns the rows of a topic's last batches to the outbox,
// and moves the position back by compare-and-swap. It returns the number of those rows.
func (db *Database) unsettle(ctx context.Context, topic string, p part) (int, error) {
	counts, err := query(ctx, db, pgx.RowTo[int], `
		WITH locked AS (
			SELECT FROM almanac.outbox_applied WHERE topic = $1 AND batch > $2 AND batch <= $4 FOR UPDATE
		), moved AS (
			UPDATE almanac.outbox_topics SET batch = $2, token = $3, error = ''
			WHERE topic = $1 AND token = $5 AND (SELECT count(*) FROM locked) = $4 - $2
			RETURNING 1
		), removed AS (
			DELETE FROM almanac.outbox_applied
			WHERE topic = $1 AND batch > $2 AND batch <= $4 AND EXISTS (SELECT FROM moved)
			RETURNING calls
		), returned AS (
			INSERT INTO almanac.outbox
				(topic, seq, row_id, called_at, due_at, bytes, operation, id, key, headers, payload)
			OVERRIDING SYSTEM VALUE SELECT $1, c.* FROM removed, unnest(calls) c
			RETURNING 1
		)
		SELECT (SELECT count(*) FROM returned) FROM moved`,
		topic, p.previous.Batch, p.previous.Token, p.last.Batch, p.last.Token)
	if err != nil {
		return 0, err
	}
	if len(counts) == 0 {
		return 0, fault.New(fault.Conflict, "another process has changed topic %q during the replay", topic).
			WithRemedy("stop all relays, and repeat the command")
	}
	return counts[0], nil
}
