package outbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// disagreement means that no receipts lead from PostgreSQL's position to Almanac's, so it is
// unknown which of a topic's rows have been applied.
type disagreement struct {
	topic         string
	keyspace      string // of the head
	settled, head position
	appliedAt     time.Time // of the head
}

func (d *disagreement) Error() string {
	return fmt.Sprintf("PostgreSQL (batch %d) and Almanac (batch %d) have different histories of topic %q",
		d.settled.Batch, d.head.Batch, d.topic)
}

// Unwrap supplies the error's kind and remedy.
func (d *disagreement) Unwrap() error {
	return fault.New(fault.Conflict, "%s", d.Error()).WithRemedy(
		"check the database, the endpoints and the keyspace; if Almanac was restored and the relay has kept "+
			"its applied rows, run %s; after any other restore of Almanac, run %s; %s",
		adoptCommand("replay", d.keyspace), adoptCommand("keep", d.keyspace), discardAdvice(d.keyspace))
}

// discardAdvice names the cases in which keeping the waiting rows would apply them twice.
func discardAdvice(keyspace string) string {
	return "but after a clone, or a restore of PostgreSQL whose relay had caught up, run " +
		adoptCommand("discard", keyspace)
}

// adoptCommand returns a command for a remedy. It names the keyspace, because in another one every
// topic disagrees, and `adopt` would abandon all their batches.
func adoptCommand(rows, keyspace string) string {
	return fmt.Sprintf("`almanac outbox adopt --rows %s --keyspace %s`", rows, fault.ShellQuote(keyspace))
}

// reconcile settles the batches that Almanac has applied, and returns the head on which both sides
// then agree.
func (r *Relay) reconcile(ctx context.Context, l ledger, topic string) (head, error) {
	var suspected disagreement
	for {
		// PostgreSQL follows Almanac. In this order of reads, it therefore never seems to be ahead.
		settled, err := r.db.settled(ctx, topic)
		if err != nil {
			return head{}, err
		}
		h, err := l.head(ctx, topic)
		if err != nil || h.Position == settled {
			return h, err
		}
		next, err := l.receiptAfter(ctx, topic, settled)
		if err != nil {
			return head{}, err
		}
		if next != nil {
			if err := r.settle(ctx, topic, next); err != nil {
				return head{}, err
			}
			continue
		}
		// Look twice, because the receipt may have been settled and pruned between the reads.
		found := disagreement{
			topic: topic, keyspace: r.keyspaceName(), settled: settled, head: h.Position, appliedAt: h.appliedAt,
		}
		if found == suspected {
			return head{}, &found
		}
		suspected = found
	}
}

// disagreements reconciles every topic that either side knows, and returns those where that fails.
func (r *Relay) disagreements(ctx context.Context) ([]*disagreement, error) {
	l, err := r.ledger(ctx)
	if err != nil {
		return nil, err
	}
	inAlmanac, err := l.topics(ctx)
	if err != nil {
		return nil, err
	}
	inPostgres, err := query(ctx, r.db, pgx.RowTo[string], "SELECT topic FROM almanac.outbox_topics")
	if err != nil {
		return nil, err
	}
	topics := slices.Concat(inAlmanac, inPostgres)
	slices.Sort(topics)
	var found []*disagreement
	for _, topic := range slices.Compact(topics) {
		_, err := r.reconcile(ctx, l, topic)
		if d, ok := errors.AsType[*disagreement](err); ok {
			found = append(found, d)
		} else if err != nil {
			return nil, err
		}
	}
	return found, nil
}

// Adoption describes a topic that Adopt has changed.
type Adoption struct {
	Topic string
	// Lost is set if Almanac lacks batches whose rows have left the outbox.
	Lost bool
	// LostAfter is then the time at which the last batch that Almanac has was applied. It is zero
	// if Almanac has no batch of the topic.
	LostAfter time.Time
}

// Adopt makes PostgreSQL accept Almanac's history of each topic on which they disagree, and returns
// those topics. If discard is set, their waiting rows move to the table of failures. Adopt does
// nothing without a disagreement, so it is safe to repeat.
func (r *Relay) Adopt(ctx context.Context, discard bool) ([]Adoption, error) {
	found, err := r.disagreements(ctx)
	if err != nil {
		return nil, err
	}
	adopted := make(map[string]Adoption)
	if discard && len(found) > 0 {
		topics, err := r.discardIfCloned(ctx)
		if err != nil {
			return nil, err
		}
		for _, topic := range topics {
			adopted[topic] = Adoption{Topic: topic}
		}
	}
	for _, d := range found {
		// The rows leave first, because no relay can apply them while the disagreement lasts.
		if discard {
			if err := r.db.discard(ctx, d.topic); err != nil {
				return nil, err
			}
		}
		if err := r.db.reposition(ctx, d.topic, d.settled, d.head); err != nil {
			return nil, err
		}
		adopted[d.topic] = Adoption{Topic: d.topic, Lost: d.settled.Batch > d.head.Batch, LostAfter: d.appliedAt}
	}
	byTopic := func(a, b Adoption) int { return cmp.Compare(a.Topic, b.Topic) }
	return slices.SortedFunc(maps.Values(adopted), byTopic), nil
}

// discardIfCloned discards the rows of all topics if Almanac has never seen this outbox, and
// returns those topics. A topic that has had no batch cannot disagree, but the original relays its
// rows too.
func (r *Relay) discardIfCloned(ctx context.Context) (topics []string, err error) {
	l, err := r.ledger(ctx)
	if err != nil {
		return nil, err
	}
	if known, err := l.topics(ctx); err != nil || len(known) > 0 {
		return nil, err
	}
	backlogs, err := r.db.backlogs(ctx)
	if err != nil {
		return nil, err
	}
	for _, b := range backlogs {
		if err := r.db.discard(ctx, b.Topic); err != nil {
			return nil, err
		}
		topics = append(topics, b.Topic)
	}
	return topics, nil
}
