package events_test

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A serializable transaction reads twice at one timestamp: first the keys of its compares, then
// those of the chosen branch. etcd serves such a transaction locally, so it must work without a
// quorum.
func TestSerializableTxnReadsWithoutQuorum(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		ctx := t.Context()
		r := w.at(1).router
		op := func(k mvcc.OpKind, value string) mvcc.Op {
			return mvcc.Op{
				Kind: k, Span: base.PointSpan(keys.User(base.DefaultKeyspace, []byte("a"))), Value: []byte(value),
			}
		}
		_, stamp, err := r.Txn(ctx, base.RequestAttempt{}, &mvcc.Txn{Then: []mvcc.Op{op(mvcc.OpPut, "1")}})
		if err != nil {
			t.Fatal(err)
		}
		look := []mvcc.Op{op(mvcc.OpRange, "")}
		if _, _, err := r.Range(ctx, look, 0, false); err != nil { // applied here from now on
			t.Fatal(err)
		}
		_, at, err := r.Range(ctx, look, 0, true)
		if err != nil || at < stamp {
			t.Fatalf("read at %d after a write at %d: %v", at, stamp, err)
		}
		if _, _, err := r.Txn(ctx, base.RequestAttempt{}, &mvcc.Txn{Then: []mvcc.Op{op(mvcc.OpPut, "2")}}); err != nil {
			t.Fatal(err)
		}
		w.freeze(2)
		w.freeze(3)
		<-time.After(10 * time.Second) // leases are over
		res, again, err := r.Range(ctx, look, at, true)
		if err != nil || again != at {
			t.Fatalf("alone, a second read at %d was answered at %d: %v", at, again, err)
		}
		if kvs := res[0].KVs; len(kvs) != 1 || string(kvs[0].Value) != "1" {
			t.Errorf("the read at %d shows %v", at, kvs)
		}
	})
}
