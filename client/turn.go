package client

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// reserveAfter is how many attempts of a transaction others may spoil before it asks to go first.
const reserveAfter = 2

// LockForUpdate waits until nobody else may write the keys of the spans, and moves the
// transaction's revision to that moment. It fails if somebody has changed what the transaction had
// read before; [Client.Update] then begins anew. The others wait until the transaction is over, for
// 3 s at most, so do it before you read, and do nothing slow behind it.
//
// Few transactions need it: one that was spoiled twice goes first by itself.
func (tx *Tx) LockForUpdate(ctx context.Context, spans ...Span) error {
	if tx.ended {
		return errClosed("the transaction")
	}
	var list []*almanacv1.RangeRequest
	for _, s := range spans {
		start, end := s.bounds()
		list = append(list, &almanacv1.RangeRequest{Keyspace: tx.keyspace, Key: start, End: end, ToEnd: len(end) == 0})
	}
	err := tx.reserve(transactional(ctx), list)
	if err != nil {
		tx.readFailed(err)
	}
	return err
}

// reserve asks that the transaction may go first.
func (t *transaction) reserve(ctx context.Context, spans []*almanacv1.RangeRequest) error {
	if len(spans) == 0 {
		return nil
	}
	r := &almanacv1.TurnRequest{RequestId: t.request, First: t.first, Spans: spans, Reads: t.reads}
	if len(t.reads) > 0 {
		r.Snapshot = t.snapshot
	}
	t.reserved = append(t.reserved, spans...)
	reply, err := t.c.KV.roundTrip(ctx, t.request, Auto, nil,
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Turn{Turn: r}})
	if err == nil {
		t.snapshot = reply.GetTurn().GetSnapshot()
	}
	return err
}

// releaseReservation lets the others go on. If the cluster does not hear of it, they do so after some seconds.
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

// touched returns what a transaction has read and written. wide adds the unread rest of its scans.
// That delays more writers, but the next attempt may scan further, for example to the new head of a
// queue.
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
