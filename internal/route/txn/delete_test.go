package txn_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// manyKeys is more than a transaction can list.
const manyKeys = mvcc.MaxOps + 1000

var prefixK = base.Span{Start: logical("k"), End: logical("l")}

// filled returns a cluster that has the keys k00000, k00001 and so on, and the key z.
func filled(t *testing.T, splitKeys ...string) *routertest.Cluster {
	c := routertest.New(t, splitKeys...)
	writes := []mvcc.Write{put("z", "1")}
	for i := range manyKeys {
		if writes = append(writes, put(fmt.Sprintf("k%05d", i), "1")); len(writes) == 1000 || i == manyKeys-1 {
			if _, err := c.Txns[0].Commit(t.Context(), base.RequestAttempt{}, &mvcc.Update{Writes: writes}, nil); err != nil {
				t.Fatal(err)
			}
			writes = nil
		}
	}
	return c
}

func deleteK() *mvcc.Txn { return mvcc.OneOp(mvcc.Op{Kind: mvcc.OpDelete, Span: prefixK}) }

func countK(t *testing.T, c *routertest.Cluster, at base.Timestamp) int64 {
	t.Helper()
	count := mvcc.Op{Span: prefixK, Range: mvcc.RangeOptions{CountOnly: true}}
	found, _, err := c.Routers[1].Range(t.Context(), []mvcc.Op{count}, at, false)
	if err != nil {
		t.Fatal(err)
	}
	return found[0].Count
}

func TestLargeDeleteIsAtomicAndTakesEffectOnce(t *testing.T) {
	for name, splitKeys := range map[string][]string{"one range": nil, "three ranges": {"k00100", "k05000"}} {
		t.Run(name, func(t *testing.T) {
			c := filled(t, splitKeys...)
			var by base.RequestAttempt
			c.Routers[0].AssignRequestID(&by.Request)
			res, at, err := c.Txns[0].Txn(t.Context(), by, deleteK())
			if err != nil || res.Ops[0].Deleted != manyKeys {
				t.Fatalf("%+v, %v", res, err)
			}
			last := fmt.Sprintf("k%05d", manyKeys-1)
			if _, _, err := c.Txns[1].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(set(last, "2"))); err != nil {
				t.Fatal(err)
			}
			by.IsRetry = true
			if res, again, err := c.Txns[1].Txn(t.Context(), by, deleteK()); err != nil || again != at ||
				res.Ops[0].Deleted != manyKeys {
				t.Errorf("the retry returned %+v at %d, %v; the delete was at %d", res, again, err, at)
			}
			if before, then, now := countK(t, c, at-1), countK(t, c, at), countK(t, c, 0); before != manyKeys ||
				then != 0 || now != 1 {
				t.Errorf("%d keys before the delete, %d after it, and %d now", before, then, now)
			}
			if res, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, deleteK()); err != nil ||
				res.Ops[0].Deleted != 1 {
				t.Errorf("another delete returned %+v, %v", res, err)
			}
			if _, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, deleteK()); err != nil {
				t.Error("a delete without live keys:", err)
			}
			poll.True(t, "the ranges have written all tombstones", func() bool {
				live := uint64(0)
				for i, d := range c.Ranges {
					v := c.Store(i % 2).Replica(d.Range)
					if live += v.Live; !v.SpanLocks.Empty() {
						return false
					}
				}
				return live <= uint64(len(logical("z"))+1)
			})
		})
	}
}

func TestLargeDeleteIsOneRevisionForWatches(t *testing.T) {
	c := filled(t, "k00100")
	stream := c.Watches[0].NewStream(func() {})
	defer stream.Close()
	now, err := c.Watches[0].FreshTimestamp(t.Context())
	if err == nil {
		_, _, err = stream.Watch(watch.Request{Span: base.Span{Start: prefixK.Start, End: point("z").End}, Now: now})
	}
	if err != nil {
		t.Fatal(err)
	}
	_, at, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, deleteK())
	if err == nil {
		_, _, err = c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(set("z", "2")))
	}
	if err != nil {
		t.Fatal(err)
	}
	deleted := 0
	poll.True(t, "the watch has reported the put after the delete", func() bool {
		u, _ := stream.Next()
		for _, change := range u.Changes {
			if change.ModRevision != at {
				return true
			}
			deleted++
		}
		return u.Err != nil
	})
	if deleted != manyKeys {
		t.Errorf("the watch reported %d deleted keys", deleted)
	}
}

// Keys that were deleted earlier do not subject a small delete to the limit on ranges.
func TestDeleteOfFewKeysIgnoresTombstones(t *testing.T) {
	var splitKeys []string
	for i := range txn.MaxRanges + 1 {
		splitKeys = append(splitKeys, fmt.Sprintf("kx%03d", i))
	}
	c := filled(t, splitKeys...)
	_, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, deleteK())
	if f := fault.As(err); f == nil || f.Kind != fault.TooLarge || !strings.Contains(f.Remedy, "almanac kv del KEY END") {
		t.Fatal("a large delete in too many ranges:", err)
	}
	most := mvcc.Op{Kind: mvcc.OpDelete, Span: base.Span{Start: logical("k00001"), End: logical("kx")}}
	if _, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(most)); err != nil {
		t.Fatal(err)
	}
	if res, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, deleteK()); err != nil || res.Ops[0].Deleted != 1 {
		t.Errorf("%+v, %v", res, err)
	}
}

// The keys that a delete must return are limited only by the memory of a request.
func TestLargeDeleteReturnsPreviousKeysIfTheyFit(t *testing.T) {
	c, del := filled(t), deleteK()
	del.Then[0].PrevKV = true
	small := admission.With(t.Context(), (&admission.MemoryLimiter{Bytes: admission.NewPool(4 << 20)}).Begin())
	_, _, err := c.Txns[0].Txn(small, base.RequestAttempt{}, del)
	if f := fault.As(err); f == nil || f.Kind != fault.TooLarge || !strings.Contains(f.Remedy, "without prev_kv") {
		t.Errorf("with little memory: %v", err)
	}
	res, _, err := c.Txns[0].Txn(t.Context(), base.RequestAttempt{}, del)
	if err != nil || res.Ops[0].Deleted != manyKeys || len(res.Ops[0].Prev) != manyKeys {
		t.Fatal("the delete did not return all keys:", err)
	}
}
