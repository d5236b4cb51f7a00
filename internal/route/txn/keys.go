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

// Update does an update of keys and events.
func (k Keys) Update(ctx context.Context, by base.Try, u *mvcc.Update, items []timeline.Item) (base.Timestamp, error) {
	return k.txns.Update(ctx, by, u, items)
}

// Txn does a transaction of compares and operations.
func (k Keys) Txn(ctx context.Context, by base.Try, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
	return k.txns.Txn(ctx, by, txn)
}

// Turn lets a transaction go first.
func (k Keys) Turn(ctx context.Context, t *Turn) (base.Timestamp, error) { return k.txns.Turn(ctx, t) }

// EndTurn lets the others go on.
func (k Keys) EndTurn(ctx context.Context, t *Turn) error { return k.txns.EndTurn(ctx, t) }
