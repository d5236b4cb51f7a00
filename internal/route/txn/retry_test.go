package txn_test

import (
	"context"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// newRequest returns the first attempt of a new request and its retry.
func newRequest(t *testing.T, c *routertest.Cluster) (first, retry base.RequestAttempt) {
	t.Helper()
	if !c.Routers[0].AssignRequestID(&first.Request) {
		t.Fatal("the node has no timestamp yet")
	}
	return first, base.RequestAttempt{Request: first.Request, IsRetry: true}
}

func do(t *testing.T, c *routertest.Cluster, ops ...mvcc.Op) {
	t.Helper()
	if _, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, &mvcc.Txn{Then: ops}); err != nil {
		t.Fatal(err)
	}
}

func del(k string) mvcc.Op { return mvcc.Op{Kind: mvcc.OpDelete, Span: point(k)} }

// current returns the newest version of a key, or a zero one.
func current(t *testing.T, c *routertest.Cluster, k string) mvcc.KeyValue {
	t.Helper()
	found, _, err := c.Routers[0].Range(context.Background(), []mvcc.Op{{Kind: mvcc.OpRange, Span: point(k)}}, 0, false)
	if err != nil {
		t.Fatal(err)
	}
	if len(found[0].KVs) == 0 {
		return mvcc.KeyValue{}
	}
	return found[0].KVs[0]
}

// A retry conflicts with a new key. The key is deleted again before the delayed first attempt
// arrives.
func TestUpdateConflictIsFinal(t *testing.T) {
	for name, span := range map[string]base.Span{
		"key":              point("frozen"),
		"span":             {Start: logical("f"), End: logical("g")},
		"span over ranges": {Start: logical("f"), End: logical("n")},
	} {
		t.Run(name, func(t *testing.T) {
			c := routertest.New(t, "m")
			snapshot, _ := read(t, c, 0, 0, "frozen", "payout")
			first, retry := newRequest(t, c)
			u := &mvcc.Update{Snapshot: snapshot, Reads: []base.Span{span}, Writes: []mvcc.Write{put("payout", "40")}}
			do(t, c, set("frozen", "1"))
			if _, err := c.Txns[1].Commit(t.Context(), retry, u, nil); fault.KindOf(err) != fault.Conflict {
				t.Fatalf("the retry returned %v, want a conflict", err)
			}
			do(t, c, del("frozen"))
			if _, err := c.Txns[0].Commit(t.Context(), first, u, nil); fault.KindOf(err) != fault.Conflict {
				t.Errorf("the delayed attempt returned %v, want a conflict", err)
			}
			if kv := current(t, c, "payout"); kv.Version != 0 {
				t.Errorf("the transaction wrote %q after its conflict", kv.Value)
			}
		})
	}
}

func TestUpdateRetriesOnGatewayWithoutRoutes(t *testing.T) {
	c := routertest.New(t, "m")
	_, retry := newRequest(t, c)
	u := &mvcc.Update{Writes: []mvcc.Write{put("a", "1"), put("z", "1")}}
	if _, err := c.Txns[1].Commit(t.Context(), retry, u, nil); err != nil {
		t.Error(err)
	}
}

func TestUpdateConflictsWithDeleteInAnotherRange(t *testing.T) {
	c := routertest.New(t, "m")
	do(t, c, set("a", "1"), set("y", "1"))
	snapshot, _ := read(t, c, 0, 0, "a", "y")
	do(t, c, del("y"))
	u := &mvcc.Update{Snapshot: snapshot, Reads: []base.Span{point("y")}, Writes: []mvcc.Write{put("a", "2")}}
	if _, err := c.Txns[0].Commit(t.Context(), base.RequestAttempt{}, u, nil); fault.KindOf(err) != fault.Conflict {
		t.Errorf("an update that read a deleted key returned %v", err)
	}
}

// The retry arrives first and is executed. The delayed first attempt must change nothing, although
// the keys then lead to another branch. One range and several must behave alike.
func TestTxnExecutesRetryOfLostRequestOnce(t *testing.T) {
	keep := mvcc.Op{Kind: mvcc.OpPut, Span: point("b"), IgnoreValue: true}
	absent := mvcc.Compare{Span: point("b"), Target: mvcc.TargetVersion}
	for name, x := range map[string]struct {
		txn       mvcc.Txn
		succeeded bool
		rejected  fault.Kind
		z         int64 // the version of z in the end
	}{
		"blind writes": {txn: mvcc.Txn{Then: []mvcc.Op{set("c", "1"), set("z", "1")}}, succeeded: true, z: 1},
		"other branch": {
			txn: mvcc.Txn{
				Compares: []mvcc.Compare{absent}, Then: []mvcc.Op{set("y", "1")}, Else: []mvcc.Op{set("z", "1")},
			},
			succeeded: true,
		},
		"failed compare": {txn: mvcc.Txn{
			Compares: []mvcc.Compare{is("b", "1")}, Then: []mvcc.Op{set("a", "2"), set("z", "1")},
		}},
		"empty delete": {txn: mvcc.Txn{
			Then: []mvcc.Op{{Kind: mvcc.OpDelete, Span: base.Span{Start: logical("b"), End: logical("y")}}},
		}, succeeded: true},
		"rejected": {txn: mvcc.Txn{Then: []mvcc.Op{keep, set("z", "1")}}, rejected: fault.NotFound},
	} {
		for layout, cuts := range map[string][]string{"one range": nil, "two ranges": {"m"}} {
			t.Run(name+" in "+layout, func(t *testing.T) {
				c := routertest.New(t, cuts...)
				do(t, c, set("a", "1"))
				a := current(t, c, "a")
				first, retry := newRequest(t, c)
				res, at, err := c.Txns[1].Txn(t.Context(), retry, &x.txn)
				if fault.KindOf(err) != x.rejected || err == nil && res.Succeeded != x.succeeded {
					t.Fatalf("the retry returned %+v, %v", res, err)
				}
				do(t, c, set("b", "1"))
				for _, by := range []base.RequestAttempt{first, retry} {
					res, again, err := c.Txns[0].Txn(t.Context(), by, &x.txn)
					if fault.KindOf(err) != x.rejected || err == nil && (res.Succeeded != x.succeeded || again != at) {
						t.Errorf("%+v returned %+v at %v, %v; the request was executed at %v", by, res, again, err, at)
					}
				}
				if now := current(t, c, "a"); now.ModRevision != a.ModRevision || now.Version != 1 ||
					string(now.Value) != "1" {
					t.Errorf("a changed from %+v to %+v", a, now)
				}
				if b, z := current(t, c, "b"), current(t, c, "z"); b.Version != 1 || z.Version != x.z {
					t.Errorf("b has version %d and z has %d, want 1 and %d", b.Version, z.Version, x.z)
				}
			})
		}
	}
}

// The first attempt takes effect while the retry is between its evaluation and its commit.
func TestOneShotRetryReportsBranchOfConcurrentAttempt(t *testing.T) {
	c := routertest.New(t, "m")
	first, retry := newRequest(t, c)
	x := &mvcc.Txn{Compares: []mvcc.Compare{is("y", "1")}, Then: []mvcc.Op{set("a", "1"), set("z", "1")}}
	var executed base.Timestamp
	r := &raced{Cluster: c, other: func() {
		do(t, c, set("y", "1"))
		var err error
		if _, executed, err = c.Txns[1].Txn(t.Context(), first, x); err != nil {
			t.Error(err)
		}
	}}
	res, at, err := c.Txns[0].OneShot(t.Context(), r, retry, x)
	if err != nil || !res.Succeeded || at != executed {
		t.Errorf("the retry returned %+v at %v, %v; the first attempt succeeded at %v", res, at, err, executed)
	}
}

// The retry reports a failed compare while the first attempt is between its evaluation and its
// commit.
func TestOneShotFirstAttemptYieldsToConcurrentRetry(t *testing.T) {
	c := routertest.New(t, "m")
	first, retry := newRequest(t, c)
	absent := mvcc.Compare{Span: point("b"), Target: mvcc.TargetVersion}
	x := &mvcc.Txn{Compares: []mvcc.Compare{absent}, Then: []mvcc.Op{set("a", "1"), set("z", "1")}}
	r := &raced{Cluster: c, other: func() {
		do(t, c, set("b", "1"))
		if res, _, err := c.Txns[1].Txn(t.Context(), retry, x); err != nil || res.Succeeded {
			t.Errorf("the retry returned %+v, %v", res, err)
		}
		do(t, c, del("b"))
	}}
	_, _, _ = c.Txns[0].OneShot(t.Context(), r, first, x) // the client no longer waits for this result
	if a, z := current(t, c, "a"), current(t, c, "z"); a.Version+z.Version != 0 {
		t.Errorf("the first attempt wrote %+v and %+v", a, z)
	}
}

func TestTxnRetriesReadOnlyRequest(t *testing.T) {
	c := routertest.New(t, "m")
	_, retry := newRequest(t, c)
	x := &mvcc.Txn{Compares: []mvcc.Compare{is("a", "1")}, Else: []mvcc.Op{{Kind: mvcc.OpRange, Span: point("z")}}}
	if res, _, err := c.Txns[0].Txn(t.Context(), retry, x); err != nil || res.Succeeded {
		t.Errorf("the retry returned %+v, %v", res, err)
	}
}
