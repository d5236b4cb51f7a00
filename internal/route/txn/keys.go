package txn

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Keys provides the key-value operations of clients. It extends the router with transactions that
// span several ranges.
type Keys struct {
	*router.Router
	txns *Transactions
}

// Keys returns the key-value API that is backed by t.
func (t *Transactions) Keys() Keys { return Keys{t.router, t} }

// Commit commits key writes and event operations together, atomically. See Transactions.Commit.
func (k Keys) Commit(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (base.Timestamp, error) {
	return k.txns.Commit(ctx, by, u, items)
}

// Txn executes a compare/then/else transaction. See Transactions.Txn.
func (k Keys) Txn(ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
	return k.txns.Txn(ctx, by, txn)
}

// Reserve reserves keys for a transaction, which blocks other writers of those keys. See
// Transactions.ReserveAndValidate.
func (k Keys) Reserve(ctx context.Context, t *Reservation) (base.Timestamp, error) {
	return k.txns.ReserveAndValidate(ctx, t)
}

// ReleaseReservation releases the reserved keys of a transaction, which unblocks other writers.
func (k Keys) ReleaseReservation(ctx context.Context, t *Reservation) error {
	return k.txns.ReleaseReservation(ctx, t)
}
