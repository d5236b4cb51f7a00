package outbox

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
)

const (
	keyPrefix = "almanac-outbox/"
	// receiptRetention is how far PostgreSQL can go back in time without stopping the relay.
	receiptRetention = 10 * time.Minute
)

// head is the last batch of a topic that Almanac has applied.
type head struct {
	Position position `json:"position"`
	// The receipts up to MarkedBatch were settled before MarkedAt, and expire together.
	MarkedBatch int64     `json:"marked_batch"`
	MarkedAt    time.Time `json:"marked_at"`

	appliedAt time.Time // the time of the record's revision
}

// receipt proves that Almanac has applied a batch.
type receipt struct {
	Previous position          `json:"previous"`
	Position position          `json:"position"`
	Rows     rowSet            `json:"rows"`
	Failures map[string]string `json:"failures,omitempty"` // errors by row ID
}

func newReceipt(previous position, rows []*row) *receipt {
	r := &receipt{
		Previous: previous,
		Position: position{Batch: previous.Batch + 1, Token: rand.Text()},
		Rows:     setOf(rows),
		Failures: make(map[string]string),
	}
	for _, row := range rows {
		if row.result == failed {
			r.Failures[row.rowID] = row.failure
		}
	}
	return r
}

// decodeRecord returns the zero record for a key that does not exist.
func decodeRecord[T head | receipt](kv *client.KeyValue) (record T, err error) {
	if kv == nil {
		return record, nil
	}
	if err := json.Unmarshal(kv.Value, &record); err != nil {
		return record, fmt.Errorf("the key %q was not written by a relay: %w", kv.Key, err)
	}
	return record, nil
}

func putRecord(tx *client.Tx, key []byte, record any) error {
	value, err := json.Marshal(record)
	if err != nil {
		return err
	}
	return tx.Put(key, value)
}

// ledger holds the heads and receipts of one outbox in Almanac.
type ledger struct {
	client   *client.Client
	keyspace string
	outboxID string
}

func (l ledger) kv() *client.KV { return l.client.WithKeyspace(l.keyspace) }

func (l ledger) headKey(topic string) []byte {
	return fmt.Appendf(nil, "%s%s/heads/%s", keyPrefix, l.outboxID, topic)
}

func (l ledger) receiptKey(topic string, batch int64) []byte {
	return fmt.Appendf(nil, "%s%s/receipts/%s/%019d", keyPrefix, l.outboxID, topic, batch)
}

func (l ledger) head(ctx context.Context, topic string) (head, error) {
	kv, err := l.kv().Get(ctx, l.headKey(topic))
	if err != nil || kv == nil {
		return head{}, err
	}
	h, err := decodeRecord[head](kv)
	h.appliedAt = time.UnixMilli(base.Timestamp(kv.ModRevision).Millis())
	return h, err
}

// receiptAfter returns the receipt that directly follows a position, or nil if there is none.
func (l ledger) receiptAfter(ctx context.Context, topic string, at position) (*receipt, error) {
	kv, err := l.kv().Get(ctx, l.receiptKey(topic, at.Batch+1))
	if err != nil || kv == nil {
		return nil, err
	}
	r, err := decodeRecord[receipt](kv)
	if err != nil || r.Previous != at {
		return nil, err
	}
	return &r, nil
}

// topics returns the topics that have a head.
func (l ledger) topics(ctx context.Context) ([]string, error) {
	var topics []string
	prefix := l.headKey("")
	for kv, err := range l.kv().Scan(ctx, client.Prefix(prefix), client.ScanOptions{KeysOnly: true}) {
		if err != nil {
			return nil, err
		}
		topics = append(topics, strings.TrimPrefix(string(kv.Key), string(prefix)))
	}
	return topics, nil
}

// prune deletes the marked receipts if they have expired, and then marks the others. The head must
// be settled. The next commit stores the new mark.
func (l ledger) prune(ctx context.Context, topic string, h *head, now time.Time) error {
	if now.Sub(h.MarkedAt) < receiptRetention {
		return nil
	}
	if now.Sub(h.MarkedAt) >= 2*receiptRetention {
		// No commit has stored a mark for a whole period, perhaps because the receipts fill the
		// keyspace's quota. Only the last one may have been settled recently.
		h.MarkedBatch = max(h.MarkedBatch, h.Position.Batch-1)
	}
	expired := client.Between(l.receiptKey(topic, 0), l.receiptKey(topic, h.MarkedBatch+1))
	if _, err := l.kv().Delete(ctx, expired); err != nil {
		return err
	}
	h.MarkedBatch = h.Position.Batch
	h.MarkedAt = now
	return nil
}

// commit applies a batch and stores its receipt in one transaction, unless the head has moved.
func (l ledger) commit(ctx context.Context, topic string, from head, b batch) (*receipt, error) {
	r := newReceipt(from.Position, b.rows)
	next := from
	next.Position = r.Position
	_, err := l.client.Update(ctx, func(tx *client.Tx) error {
		tx = tx.WithKeyspace(l.keyspace)
		kv, err := tx.Get(ctx, l.headKey(topic))
		if err != nil {
			return err
		}
		current, err := decodeRecord[head](kv)
		if err != nil {
			return err
		}
		// Update runs this function again after a conflict, so the read alone would fence nothing.
		if current.Position != from.Position {
			return errSuperseded
		}
		for _, row := range b.calls {
			if err := row.call(tx, topic); err != nil {
				return err
			}
		}
		tx.OnCommit(b.markDuplicates)
		if err := putRecord(tx, l.receiptKey(topic, r.Position.Batch), r); err != nil {
			return err
		}
		return putRecord(tx, l.headKey(topic), next)
	})
	return r, err
}
