package watch_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

func wantAligned(t *testing.T, what string, revision base.Timestamp) {
	t.Helper()
	if revision%base.TimestampStep != 0 {
		t.Errorf("%s is %d, which is not aligned", what, revision)
	}
}

func TestWatchReportsAlignedRevisions(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 300}, "c")
	var written []base.Timestamp
	for i := range 10 {
		written = append(written, r.write(200, fmt.Sprint("a", i), fmt.Sprint("b", i), fmt.Sprint("d", i)))
	}
	for _, fragments := range []bool{false, true} {
		w, after, err := r.stream.Watch(watch.Request{Span: allKeys, From: written[0], Now: r.now(), Fragments: fragments})
		if err != nil || after >= written[0] {
			t.Fatalf("the watch from %d starts after %d: %v", written[0], after, err)
		}
		wantAligned(t, "the start", after)
		for received := 0; after < written[9]; {
			u := r.next()
			wantAligned(t, "the progress", u.UpTo)
			if received += len(u.Changes); u.UpTo < after || received < 30 && u.UpTo >= written[received/3] {
				t.Fatalf("after %d changes, the progress went from %d to %d", received, after, u.UpTo)
			}
			after = u.UpTo
		}
		w.Cancel()
	}
}

func TestCompactedWatchReportsAlignedRevisions(t *testing.T) {
	r := newRig(t, watch.Options{})
	first, second := r.write(1, "a"), r.write(1, "a")
	if _, err := r.Routers[0].Compact(r.Context(), base.DefaultKeyspace, second-1); err != nil {
		t.Fatal(err)
	}
	r.watch(watch.Request{From: first})
	u := r.next()
	if wantAligned(t, "the progress", u.UpTo); fault.KindOf(u.Err) != fault.Compacted || u.Oldest != second {
		t.Errorf("got %+v, want the oldest revision %d", u, second)
	}
}

// A client that resumed below such a revision would receive its changes twice.
func TestWatchReportsUnalignedRevisionThatItHasSent(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 100})
	start := r.now()
	for i := range base.Timestamp(5) {
		r.WriteAt(t, start+1+i, mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key("a")), Value: make([]byte, 200)})
	}
	r.write(200, "b") // a replica looks for no changes above its last write
	r.watch(watch.Request{From: start + 1})
	for i := range base.Timestamp(4) {
		if u := r.next(); len(u.Changes) != 1 || u.UpTo != start+1+i {
			t.Fatalf("got %d changes up to %d, want one at %d", len(u.Changes), u.UpTo, start+1+i)
		}
	}
}

func TestSerializableReadReturnsAlignedRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, watch.Options{}, "f", "m", "x")
		r.write(1, "y")
		read := func(name string, at base.Timestamp) base.Timestamp {
			ops := []mvcc.Op{{Kind: mvcc.OpRange, Span: base.PointSpan(key(name))}}
			_, at, err := r.Routers[1].Range(t.Context(), ops, at, at == 0)
			if err != nil {
				t.Fatal(err)
			}
			return at
		}
		if now := r.now(); read("g", 0) < now {
			t.Error("a range without writes returned a revision from which no watch can start")
		}
		r.holdLock("z", "n", new(atomic.Int64))
		wantAligned(t, "the revision below a lock", read("y", 0))
	})
}
