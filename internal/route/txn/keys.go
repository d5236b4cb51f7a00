package txn

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Keys is what clients may do with keys, whichever ranges have them.
type Keys struct {
	*router.Router
	txns *Transactions
}

// Keys returns what clients may do with keys.
func (t *Transactions) Keys() Keys { return Keys{t.router, t} }

// Commit does an update of keys and events.
func (k Keys) Commit(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (base.Timestamp, error) {
	return k.txns.Commit(ctx, by, u, items)
}

// Txn does a transaction of compares and operations.
func (k Keys) Txn(ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
	return k.txns.Txn(ctx, by, txn)
}

// Reserve lets a transaction go first.
func (k Keys) Reserve(ctx context.Context, t *Reservation) (base.Timestamp, error) {
	return k.txns.ReserveAndValidate(ctx, t)
}

// ReleaseReservation lets the others go on.
func (k Keys) ReleaseReservation(ctx context.Context, t *Reservation) error {
	return k.txns.ReleaseReservation(ctx, t)
}
