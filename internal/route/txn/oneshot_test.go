package txn_test

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

func set(k, v string) mvcc.Op { return mvcc.Op{Kind: mvcc.OpPut, Span: point(k), Value: []byte(v)} }

func is(k, v string) mvcc.Compare {
	return mvcc.Compare{Span: point(k), Target: mvcc.TargetValue, Value: []byte(v)}
}

// raced is the ranges of a cluster, where somebody else is quicker than the first update.
type raced struct {
	*routertest.Cluster
	other   func()
	updates int
}

func (r *raced) Range(
	ctx context.Context, reads []mvcc.Op, at base.Timestamp,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	return r.Routers[0].Range(ctx, reads, at, false)
}

func (r *raced) Keyspaces(ctx context.Context) ([]catalogue.Keyspace, error) {
	return r.Routers[0].Keyspaces(ctx)
}

func (r *raced) Commit(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (base.Timestamp, error) {
	if r.updates++; r.updates == 1 {
		r.other()
	}
	return r.Txns[0].Commit(ctx, by, u, items)
}

func (r *raced) ChangeLease(ctx context.Context, op lease.Op) (lease.Result, error) {
	res, _, err := r.Routers[0].ChangeLease(ctx, base.RequestID{}, op)
	return res, err
}

func (r *raced) ReadLeases(ctx context.Context, req wire.KeyLeasesRequest) (wire.KeyLeases, error) {
	return r.Routers[0].ReadLeases(ctx, req)
}

func (r *raced) Reserve(ctx context.Context, reservation *txn.Reservation) error {
	return r.Txns[0].Reserve(ctx, reservation)
}

func (r *raced) Pause(ctx context.Context, _ time.Duration) bool { return ctx.Err() == nil }

// A delete over several ranges deletes the keys that exist when it commits, not only those that it
// found at first.
func TestOneShotDeleteIncludesConcurrentInserts(t *testing.T) {
	c := routertest.New(t, "m")
	for _, k := range []string{"k1", "p1"} {
		if _, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(set(k, "1"))); err != nil {
			t.Fatal(err)
		}
	}
	r := &raced{Cluster: c, other: func() {
		if _, _, err := c.Txns[1].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(set("p2", "1"))); err != nil {
			t.Error(err)
		}
	}}
	all := base.Span{Start: logical("k"), End: logical("q")}
	res, at, err := txnOneShot(t, r,
		&mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpDelete, Span: all, PrevKV: true}, {Kind: mvcc.OpRange, Span: all}}})
	if err != nil {
		t.Fatal(err)
	}
	if res.Ops[0].Deleted != 3 || len(res.Ops[0].Prev) != 3 || res.Ops[1].Range.Count != 0 || r.updates != 2 {
		t.Errorf("at %v, after %d updates: %+v", at, r.updates, res)
	}
}

// forgetful is the ranges of a cluster that lose the history of a transaction's snapshot, once.
type forgetful struct {
	raced
	lost bool
}

func (f *forgetful) Range(
	ctx context.Context, reads []mvcc.Op, at base.Timestamp,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	if at != 0 && !f.lost {
		f.lost = true
		return nil, 0, fault.New(fault.Compacted, "revision %d is below the history horizon", at)
	}
	return f.raced.Range(ctx, reads, at)
}

// A read-only transaction restarts if its snapshot is compacted while it runs.
func TestOneShotRestartsAfterCompaction(t *testing.T) {
	f := &forgetful{raced: raced{Cluster: routertest.New(t, "m")}}
	req := &mvcc.Txn{Compares: []mvcc.Compare{is("a", "1")}, Else: []mvcc.Op{{Kind: mvcc.OpRange, Span: point("z")}}}
	var by base.RequestAttempt
	if !f.Routers[0].AssignRequestID(&by.Request) {
		t.Fatal("the node knows no time")
	}
	if res, _, err := f.Txns[0].OneShot(t.Context(), f, by, req); err != nil || res.Succeeded ||
		len(res.Ops) != 1 || !f.lost {
		t.Errorf("%+v, %v", res, err)
	}
}

// A retry gets the result of the first attempt, even though the keys have changed since.
func TestOneShotRetryReturnsOriginalResult(t *testing.T) {
	c := routertest.New(t, "m")
	if _, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(set("a", "1"))); err != nil {
		t.Fatal(err)
	}
	move := &mvcc.Txn{
		Compares: []mvcc.Compare{is("a", "1")},
		Then: []mvcc.Op{
			set("a", "2"), {Kind: mvcc.OpPut, Span: point("z"), Value: []byte("2"), PrevKV: true},
			{Kind: mvcc.OpRange, Span: point("a")},
		},
		Else: []mvcc.Op{{Kind: mvcc.OpRange, Span: point("a")}},
	}
	var by base.RequestAttempt
	if !c.Routers[0].AssignRequestID(&by.Request) {
		t.Fatal("the node knows no time")
	}
	first, at, err := c.Txns[0].Txn(t.Context(), by, move)
	if err != nil || !first.Succeeded || string(first.Ops[2].Range.KVs[0].Value) != "2" ||
		first.Ops[2].Range.KVs[0].ModRevision != at {
		t.Fatalf("%+v at %v, %v", first, at, err)
	}
	if _, _, err := c.Txns[1].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(set("a", "3"))); err != nil {
		t.Fatal(err)
	}
	by.IsRetry = true
	again, when, err := c.Txns[1].Txn(t.Context(), by, move)
	if err != nil || when != at || !again.Succeeded || string(again.Ops[2].Range.KVs[0].Value) != "2" {
		t.Errorf("the later try: %+v at %v, %v; the first one was at %v", again, when, err, at)
	}
}

func txnOneShot(t *testing.T, r *raced, x *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
	t.Helper()
	var by base.RequestAttempt
	if !r.Routers[0].AssignRequestID(&by.Request) {
		t.Fatal("the node knows no time")
	}
	return r.Txns[0].OneShot(t.Context(), r, by, x)
}
