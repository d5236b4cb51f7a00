package client

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// reserveAfter is the number of consecutive conflicts after which a transaction reserves its keys.
const reserveAfter = 2

// LockForUpdate reserves the keys of the spans, so that no other writer can change them. Other
// writers block until the transaction ends, for at most 3 s. Call it before you read the keys, and
// avoid slow work afterwards.
//
// The transaction's snapshot advances to the time at which the reservation is granted. If a key
// that the transaction has already read has changed by then, LockForUpdate fails, and
// [Client.Update] retries the transaction.
//
// Few transactions need LockForUpdate, because a transaction reserves its keys automatically after
// two conflicts.
func (tx *Tx) LockForUpdate(ctx context.Context, spans ...Span) error {
	if tx.ended {
		return rpcerr.Closed("the transaction")
	}
	var list []*almanacv1.RangeRequest
	for _, s := range spans {
		start, end := s.bounds()
		list = append(list, &almanacv1.RangeRequest{Keyspace: tx.keyspace, Key: start, End: end, ToEnd: len(end) == 0})
	}
	err := tx.reserve(ctx, tx.kv(""), list)
	if err != nil {
		tx.readFailed(err)
	}
	return err
}

// reserve acquires a key reservation on the spans, and advances the transaction's snapshot.
func (t *transaction) reserve(ctx context.Context, via *KV, spans []*almanacv1.RangeRequest) error {
	if len(spans) == 0 {
		return nil
	}
	r := &almanacv1.TurnRequest{RequestId: t.request, First: t.first, Spans: spans, Reads: t.reads}
	if len(t.reads) > 0 {
		r.Snapshot = t.snapshot
	}
	t.reserved = append(t.reserved, spans...)
	reply, err := via.roundTrip(ctx, t.request, Auto, nil,
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Turn{Turn: r}})
	if err == nil {
		t.snapshot = reply.GetTurn().GetSnapshot()
	}
	return err
}

// releaseReservation releases the transaction's reserved keys, so that other writers can proceed.
// It is best effort: if the request is lost, the reservation expires after a few seconds.
func (t *transaction) releaseReservation() {
	if len(t.reserved) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	r := &almanacv1.TurnRequest{RequestId: t.request, First: t.first, Spans: t.reserved, End: true}
	_, _ = t.c.KV.roundTrip(ctx, t.request, Auto, nil,
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Turn{Turn: r}})
}

// touched returns the spans that the transaction has read or written, so that the next attempt can
// reserve them.
//
// If `wide` is set, a scan that stopped early contributes its full span. This blocks more writers,
// but helps if the next attempt scans further, for example to the new head of a queue.
func (t *transaction) touched(wide bool) []*almanacv1.RangeRequest {
	all := t.reads
	if wide {
		all = append(all, t.partialScans...)
	}
	for k := range t.writes {
		if !t.known[k] {
			all = append(all, &almanacv1.RangeRequest{Keyspace: k.keyspace, Key: []byte(k.key)})
		}
	}
	return all
}
