package events_test

import (
	"context"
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

// After a compaction, a serializable read waits for a slow leader, so that its revision can start a
// watch. Without a quorum, it returns the old revision promptly.
func TestSerializableReadWaitsOnlyForALeaderThatExists(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		get := []mvcc.Op{{Kind: mvcc.OpRange, Span: base.PointSpan(keys.User(base.DefaultKeyspace, []byte("a")))}}
		readAfter := func(m *member, outage func()) (threshold, at base.Timestamp, took time.Duration) {
			threshold, err := m.router.Compact(t.Context(), base.DefaultKeyspace, 0)
			if err != nil {
				t.Fatal(err)
			}
			outage()
			start := time.Now()
			if _, at, err = m.router.Range(t.Context(), get, 0, true); err != nil {
				t.Fatal(err)
			}
			return threshold, at, time.Since(start)
		}
		for _, n := range w.nodes {
			threshold, at, _ := readAfter(w.at(n.id), func() {
				w.freeze(n.id)
				time.AfterFunc(400*time.Millisecond, func() { w.thaw(n.id) })
			})
			if at < threshold {
				t.Errorf("node %d returned the revision %d after a compaction at %d", n.id, at, threshold)
			}
			<-time.After(time.Second)
		}
		_, _, took := readAfter(w.at(1), func() {
			w.freeze(1)
			<-time.After(10 * time.Second)
		})
		if took > 300*time.Millisecond {
			t.Errorf("without a quorum, the read took %v", took)
		}
	})
}

// A restarted node has no cached routes, and cannot read the catalogue without a quorum.
func TestSerializableReadNeedsNoCachedRoute(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		w.freeze(1)
		<-time.After(10 * time.Second)
		m, span := w.at(1), keys.KeyspaceSpan(base.DefaultKeyspace)
		m.router.Forget(span)
		if _, ok := m.router.CachedRoute(span.Start); ok {
			t.Fatal("the route is still cached")
		}
		get := []mvcc.Op{{Kind: mvcc.OpRange, Span: base.PointSpan(keys.User(base.DefaultKeyspace, []byte("a")))}}
		if _, _, err := m.router.Range(t.Context(), get, 0, true); err != nil {
			t.Error(err)
		}
	})
}

// A node needs some time to notice that it has lost its leader. Until then, a serializable read
// must leave its caller enough time to receive the response.
func TestSerializableReadRespectsAShortDeadline(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		if _, err := m.router.Compact(t.Context(), base.DefaultKeyspace, 0); err != nil {
			t.Fatal(err)
		}
		w.freeze(1)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		get := []mvcc.Op{{Kind: mvcc.OpRange, Span: base.PointSpan(keys.User(base.DefaultKeyspace, []byte("a")))}}
		start := time.Now()
		if _, _, err := m.router.Range(ctx, get, 0, true); err != nil || time.Since(start) > 600*time.Millisecond {
			t.Errorf("the read took %v: %v", time.Since(start), err)
		}
	})
}
