package watch_test

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/routertest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func key(name string) []byte { return keys.User(base.DefaultKeyspace, []byte(name)) }

var allKeys = keys.KeyspaceSpan(base.DefaultKeyspace)

// rig is a stream on the first node of a cluster.
type rig struct {
	*testing.T
	*routertest.Cluster
	hub    *watch.Hub
	stream *watch.Stream
	wake   chan struct{}
}

func newRig(t *testing.T, o watch.Options, splitKeys ...string) *rig {
	r := &rig{T: t, Cluster: routertest.New(t, splitKeys...), wake: make(chan struct{}, 1)}
	o.Router, o.Store = r.Routers[0], r.Store(0)
	r.hub = watch.New(o)
	r.stream = r.hub.NewStream(func() {
		select {
		case r.wake <- struct{}{}:
		default:
		}
	})
	t.Cleanup(r.stream.Close)
	return r
}

func (r *rig) now() base.Timestamp {
	now, err := r.hub.FreshTimestamp(r.Context())
	if err != nil {
		r.Fatal(err)
	}
	return now
}

func (r *rig) watch(req watch.Request) *watch.Watch {
	r.Helper()
	if req.Now = r.now(); req.Span.Start == nil {
		req.Span = allKeys
	}
	w, _, err := r.stream.Watch(req)
	if err != nil {
		r.Fatal(err)
	}
	return w
}

// write puts keys with values of the given size in one transaction, or deletes them if it is -1.
func (r *rig) write(size int, names ...string) base.Timestamp {
	r.Helper()
	u := &mvcc.Update{}
	for _, name := range names {
		u.Writes = append(u.Writes, mvcc.Write{Key: key(name), Value: make([]byte, max(size, 0)), Delete: size < 0})
	}
	at, err := r.Txns[0].Commit(r.Context(), base.RequestAttempt{}, u, nil)
	if err != nil {
		r.Fatal(err)
	}
	return at
}

func (r *rig) next() watch.Update {
	r.Helper()
	for timeout := time.After(30 * time.Second); ; {
		if u, ok := r.stream.Next(); ok && !u.Stalled {
			return u
		}
		select {
		case <-r.wake:
		case <-timeout:
			r.Fatal("no update arrived")
		}
	}
}

func names(u watch.Update) string {
	var list []string
	for _, c := range u.Changes {
		list = append(list, string(keys.UserKey(c.Key)))
	}
	return strings.Join(list, " ")
}

func TestWatchSendsRevisionsOfSeveralRangesWhole(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 300}, "b", "c", "d")
	r.watch(watch.Request{})
	for range 20 {
		at := r.write(100, "a", "b", "b2", "d")
		if u := r.next(); names(u) != "a b b2 d" || u.UpTo < at || u.Partial {
			t.Fatalf("got %q up to %d for the revision %d", names(u), u.UpTo, at)
		}
	}
}

func TestWatchSendsLargeRevisionInFragments(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 300}, "c")
	r.watch(watch.Request{Fragments: true})
	r.watch(watch.Request{Fragments: true})
	at := r.write(150, "a", "b", "c", "d")
	for range 2 {
		first := r.next()
		got := names(first)
		for u := first; u.Partial; {
			if u.UpTo >= at {
				t.Fatalf("a fragment reports progress up to %d, but its revision is %d", u.UpTo, at)
			}
			if u = r.next(); u.Watch != first.Watch {
				t.Fatal("another watch interrupts the fragments")
			}
			got += " " + names(u)
		}
		if !first.Partial || strings.Join(strings.Fields(got), "") != "abcd" {
			t.Errorf("got %q, and the first update was partial: %v", got, first.Partial)
		}
	}
}

func TestOversizedRevisionEndsOnlyWatchWithoutFragments(t *testing.T) {
	r := newRig(t, watch.Options{})
	var all []string
	for i := range watch.MaxRevisionBytes>>20 + 1 {
		all = append(all, fmt.Sprint(i))
		r.write(1<<20, all[i])
	}
	whole := r.watch(watch.Request{WithPrev: true})
	r.watch(watch.Request{WithPrev: true, Fragments: true})
	r.write(-1, all...)
	for failed, received := false, 0; !failed || received < len(all); {
		u := r.next()
		if (u.Watch == whole) != (fault.KindOf(u.Err) == fault.TooLarge) {
			t.Fatalf("got %d changes, %v", len(u.Changes), u.Err)
		}
		failed, received = failed || u.Err != nil, received+len(u.Changes)
	}
}

// A client reads nothing while its 10,000 watches have changes. It then receives all of them.
func TestUnreadWatchesStayWithinTheirMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		memory, unsent := admission.NewPool(64<<20), admission.NewPool(4<<20)
		r := newRig(t, watch.Options{Memory: memory, Unsent: unsent})
		now := r.now()
		for i := range watch.MaxWatches + 1 {
			_, _, err := r.stream.Watch(watch.Request{Span: allKeys, Now: now})
			if (err != nil) != (i == watch.MaxWatches) {
				t.Fatalf("watch %d: %v", i+1, err)
			}
		}
		if perWatch := memory.Used() / watch.MaxWatches; perWatch > 2048 {
			t.Errorf("a watch takes %d bytes", perWatch)
		}
		const writes = 3
		for i := range writes {
			r.write(2000, fmt.Sprint(i))
		}
		poll.True(t, "the watches to fall behind", func() bool { return r.hub.WatchStats().Slow > watch.MaxWatches/2 })
		for received := 0; received < writes*watch.MaxWatches; received += len(r.next().Changes) {
			if unsent.Used() > unsent.Limit()/2 {
				t.Fatalf("%d bytes are unsent", unsent.Used())
			}
		}
		r.stream.Close()
		if s := r.hub.WatchStats(); memory.Used() != 0 || unsent.Used() != 0 || s != (watch.Stats{}) {
			t.Errorf("%d and %d bytes are left, and %+v", memory.Used(), unsent.Used(), s)
		}
	})
}

// The revision is larger than the whole pool, and every watch needs its own copy.
func TestWatchesTakeTurnsAtALargeRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const watches, revisionBytes = 40, 30 * 10_000
		for _, fragments := range []bool{false, true} {
			unsent := admission.NewPool(200_000)
			r := newRig(t, watch.Options{MaxUnsentBytes: 20_000, Unsent: unsent}, "2")
			var all []string
			for i := range 30 {
				all = append(all, fmt.Sprint(i))
			}
			r.write(10_000, all...)
			for range watches {
				r.watch(watch.Request{WithPrev: true, Fragments: fragments})
			}
			r.write(-1, all...)
			r.write(1, "later")
			for received := 0; received < watches*(len(all)+1); received += len(r.next().Changes) {
				if unsent.Used() > unsent.Limit()+3*revisionBytes {
					t.Fatalf("with fragments %v, %d bytes are unsent", fragments, unsent.Used())
				}
			}
		}
	})
}

// Streams whose clients read nothing have exhausted the pool.
func TestUnreadStreamsDoNotStopOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unsent := admission.NewPool(100_000)
		r := newRig(t, watch.Options{MaxUnsentBytes: 20_000, Unsent: unsent})
		first := r.write(15_000, "a", "b", "c")
		for range 10 {
			r.write(15_000, "d")
		}
		const streams = 10
		for range streams {
			unread := r.hub.NewStream(func() {})
			defer unread.Close()
			for range 10 {
				if _, _, err := unread.Watch(watch.Request{Span: allKeys, From: first, Now: r.now()}); err != nil {
					t.Fatal(err)
				}
			}
		}
		poll.True(t, "the pool to fill", unsent.Full)
		r.watch(watch.Request{From: first})
		for received := 0; received < 13; {
			received += len(r.next().Changes)
		}
		if perStream := unsent.Used() / streams; perStream > 200_000 {
			t.Errorf("each unread stream holds %d bytes", perStream)
		}
	})
}

// Each client takes one update, and never confirms it with another call of Next.
func TestUpdatesInTransitAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unsent := admission.NewPool(100_000)
		r := newRig(t, watch.Options{MaxUnsentBytes: 20_000, Unsent: unsent})
		first := r.write(15_000, "a", "b", "c", "d")
		var streams []*watch.Stream
		for range 30 {
			s := r.hub.NewStream(func() {})
			if _, _, err := s.Watch(watch.Request{Span: allKeys, From: first, Now: r.now()}); err != nil {
				t.Fatal(err)
			}
			<-time.After(time.Second)
			s.Next()
			streams = append(streams, s)
		}
		if !r.hub.Congested() || unsent.Used() > 2*unsent.Limit() {
			t.Errorf("%d bytes are unsent", unsent.Used())
		}
		r.watch(watch.Request{From: first})
		for _, s := range streams {
			s.Close()
		}
		if u := r.next(); names(u) != "a b c d" {
			t.Errorf("after the congestion: %+v", u)
		}
	})
}

func TestSlowClientsOfLargeRevisionsDoNotDelaySmallerOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, watch.Options{MaxUnsentBytes: 20_000, Unsent: admission.NewPool(100_000)})
		large := r.write(50_000, "a", "b", "c")
		for range 3 {
			s := r.hub.NewStream(func() {})
			defer s.Close()
			if _, _, err := s.Watch(watch.Request{Span: allKeys, From: large, Now: r.now()}); err != nil {
				t.Fatal(err)
			}
			<-time.After(time.Second)
			s.Next()
		}
		if !r.hub.Congested() {
			t.Fatal("no stream waits")
		}
		r.watch(watch.Request{From: r.write(1, "past")})
		for _, size := range []int{0, 2000, 15_000} {
			if size > 0 {
				r.write(size, "later")
			}
			if u := r.next(); len(u.Changes) != 1 {
				t.Fatalf("got %+v", u)
			}
		}
	})
}

// congest opens streams whose clients never finish receiving an update of the given size, until
// such updates must wait. The result closes those streams.
func (r *rig) congest(size int) (closeAll func()) {
	req := watch.Request{Span: base.PointSpan(key("a")), From: r.write(size, "a"), Now: r.now()}
	var streams []*watch.Stream
	for !r.hub.Congested() {
		s := r.hub.NewStream(func() {})
		streams = append(streams, s)
		if _, _, err := s.Watch(req); err != nil {
			r.Fatal(err)
		}
		<-time.After(100 * time.Millisecond)
		s.Next()
	}
	return func() {
		for _, s := range streams {
			s.Close()
		}
	}
}

// A range splits while a watch holds a piece of a revision, with keys of both halves. Memory then
// runs short, so the left half discards its changes in order to read them again.
func TestDiscardAfterASplitLosesNoChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const poolBytes = 1 << 20
		unsent := admission.NewPool(poolBytes)
		r := newRig(t, watch.Options{MaxUnsentBytes: 20_000, Unsent: unsent}, "m")
		endCongestion := r.congest(60_000)
		at := r.write(12_000, "n", "t", "u", "v", "w", "x")

		var hasSplit atomic.Bool
		fillPool := sync.OnceFunc(func() { unsent.Hold(poolBytes) })
		defer r.Delay(func(c *wire.Call) bool {
			var req wire.ChangesRequest
			if c.Method != wire.MethodChanges || req.Decode(c.Body) != nil {
				return false
			}
			if !req.Span.ContainsKey(key("t")) {
				fillPool()
			}
			continuesRevision := len(req.From.Key) > 0
			return continuesRevision && !hasSplit.Load()
		})()
		r.watch(watch.Request{Span: r.Ranges[1].Span, From: at})
		<-time.After(time.Second)

		route, _ := r.Routers[0].CachedRoute(key("s"))
		split := &command.Split{Key: key("s"), Right: 99, ConfigEpoch: route.Desc.ConfigEpoch}
		header := command.Header{Kind: command.KindSplit}
		if _, err := r.Routers[0].Propose(t.Context(), base.PointSpan(split.Key), header, split); err != nil {
			t.Fatal(err)
		}
		hasSplit.Store(true)
		<-time.After(10 * time.Second) // the delayed request times out, and its retry finds the split
		if !unsent.Full() {
			t.Fatal("the left half has sent no request")
		}

		unsent.Put(poolBytes)
		endCongestion()
		if u := r.next(); names(u) != "n t u v w x" {
			t.Errorf("got %q, %v", names(u), u.Err)
		}
	})
}

func TestUnreachableRangeDelaysOnlyItsOwnWatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, watch.Options{}, "m")
		first := r.write(1, "a", "z")
		defer r.Delay(func(c *wire.Call) bool { return c.Method == wire.MethodChanges })()
		for range 100 {
			r.watch(watch.Request{Span: base.PointSpan(key("z")), From: first})
		}
		r.watch(watch.Request{Span: base.PointSpan(key("a")), From: first})
		if began, u := time.Now(), r.next(); names(u) != "a" || time.Since(began) > time.Second {
			t.Errorf("got %+v after %v", u, time.Since(began))
		}
	})
}

func TestUnreachableRangeDoesNotKeepTheOverdrafts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unsent := admission.NewPool(1 << 20)
		r := newRig(t, watch.Options{Unsent: unsent}, "m")
		first := r.write(1, "a", "z")
		unsent.Hold(1 << 20)
		resume := r.Delay(func(c *wire.Call) bool { return c.Method == wire.MethodChanges })
		defer resume()
		var delayed []*watch.Stream
		for range 20 {
			s := r.hub.NewStream(func() {})
			defer s.Close()
			if _, _, err := s.Watch(watch.Request{Span: base.PointSpan(key("z")), From: first, Now: r.now()}); err != nil {
				t.Fatal(err)
			}
			delayed = append(delayed, s)
		}
		for range 5 {
			r.watch(watch.Request{Span: base.PointSpan(key("a")), From: first})
			if began, u := time.Now(), r.next(); names(u) != "a" || time.Since(began) > time.Second {
				t.Fatalf("got %+v after %v", u, time.Since(began))
			}
			r.stream.Next()
			<-time.After(2500 * time.Millisecond)
		}
		resume()
		<-time.After(time.Second)
		for i, s := range delayed {
			stalled, _ := s.Next()
			if u, _ := s.Next(); !stalled.Stalled || names(u) != "z" {
				t.Errorf("stream %d got %+v and %+v", i, stalled, u)
			}
		}
	})
}

// The revision takes more memory than its limit, which applies to its encoding.
func TestRevisionOfManySmallChangesIsNotOversized(t *testing.T) {
	tier.Long(t)
	r := newRig(t, watch.Options{})
	const batches, batch = 11, 8000
	for i := range batches {
		var all []string
		for j := range batch {
			all = append(all, fmt.Sprint(i*batch+j))
		}
		r.write(1, all...)
	}
	r.watch(watch.Request{WithPrev: true})
	deleteAll := mvcc.OneOp(mvcc.Op{Kind: mvcc.OpDelete, Span: allKeys})
	if _, _, err := r.Txns[0].Txn(t.Context(), base.RequestAttempt{}, deleteAll); err != nil {
		t.Fatal(err)
	}
	if u := r.next(); len(u.Changes) != batches*batch {
		t.Errorf("got %d changes, %v", len(u.Changes), u.Err)
	}
}

func TestFullMemoryRejectsOnlyNewWatches(t *testing.T) {
	r := newRig(t, watch.Options{Memory: admission.NewPool(2000)})
	r.watch(watch.Request{})
	if _, _, err := r.stream.Watch(watch.Request{Span: allKeys, Now: r.now()}); fault.KindOf(err) != fault.Busy {
		t.Errorf("the second watch: %v", err)
	}
	r.write(1, "a")
	if u := r.next(); names(u) != "a" {
		t.Errorf("the first watch got %+v", u)
	}
}

// A watch that has stopped reading resumes exactly where it stopped, even within a revision.
func TestSlowWatchCatchesUp(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 1000}, "c")
	r.watch(watch.Request{})
	var want, got []string
	for range 30 {
		r.write(200, "a", "b")
		r.write(10, "d")
		want = append(want, "a", "b", "d")
	}
	poll.True(t, "the watch to fall behind", func() bool { return r.hub.WatchStats().Slow == 1 })
	last := r.write(0, "z")
	for u := (watch.Update{}); u.UpTo < last; {
		u = r.next()
		got = append(got, strings.Fields(names(u))...)
	}
	if !slices.Equal(got, append(want, "z")) {
		t.Errorf("got %v", got)
	}
}

func TestCatchUpContinuesWithinARevision(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 300})
	r.watch(watch.Request{From: r.write(400, "a", "b", "c", "d", "e")})
	if u := r.next(); names(u) != "a b c d e" {
		t.Errorf("got %q", names(u))
	}
}

// The reader's replies also have a large change of a key that lies between the watched keys.
func TestUnsentChangeKeepsOnlyItsOwnMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, watch.Options{})
		r.watch(watch.Request{Span: base.PointSpan(key("a"))})
		r.watch(watch.Request{Span: base.PointSpan(key("z"))})
		liveHeap := func() int {
			synctest.Wait() // A replica that is still at work would free memory of its own.
			runtime.GC()
			runtime.GC() // A sync.Pool keeps its buffers for two collections.
			var m runtime.MemStats
			runtime.ReadMemStats(&m)
			return int(m.HeapAlloc)
		}
		const writes, size = 40, 400 << 10
		var last base.Timestamp
		for range writes {
			u := &mvcc.Update{Writes: []mvcc.Write{{Key: key("a")}, {Key: key("m"), Value: make([]byte, size)}}}
			var err error
			if last, err = r.Txns[0].Commit(t.Context(), base.RequestAttempt{}, u, nil); err != nil {
				t.Fatal(err)
			}
		}
		poll.True(t, "the reader to catch up", func() bool { return r.hub.WatchStats().Position >= last })
		before := liveHeap()
		r.stream.Close()
		if kept := before - liveHeap(); kept > writes*size/2 {
			t.Errorf("%d small changes have kept %d bytes", writes, kept)
		}
	})
}

// Each update names a revision up to which the watch is complete, although more changes are queued.
func TestUpdateReportsOnlyDeliveredProgress(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 1000})
	revisions := []base.Timestamp{r.write(600, "a"), r.write(600, "b"), r.write(600, "c")}
	r.watch(watch.Request{From: revisions[0]})
	for i, at := range revisions[:2] {
		if u := r.next(); len(u.Changes) != 1 || u.UpTo < at || u.UpTo >= revisions[i+1] {
			t.Fatalf("got %q up to %d; the revisions are %d", names(u), u.UpTo, revisions)
		}
	}
}

func TestProgressIsReportedForIdleRanges(t *testing.T) {
	r := newRig(t, watch.Options{}, "b", "c")
	r.watch(watch.Request{})
	at := r.write(1, "a")
	now := r.now()
	r.stream.RequestProgress(now)
	first, second := r.next(), r.next()
	if names(first) != "a" || second.Watch != nil || second.UpTo < max(now, first.UpTo, at) {
		t.Errorf("got %+v and %+v, want the change and then progress up to %d", first, second, now)
	}
}

func TestCompactionEndsOnlyWatchesThatLackHistory(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 200})
	first, deleted := r.write(300, "a"), r.write(-1, "a")
	if _, err := r.Routers[0].Compact(t.Context(), base.DefaultKeyspace, deleted); err != nil {
		t.Fatal(err)
	}
	r.watch(watch.Request{From: first})
	if u := r.next(); fault.KindOf(u.Err) != fault.Compacted || u.Oldest != deleted {
		t.Fatalf("a watch from below the threshold got %+v", u)
	}
	r.watch(watch.Request{From: deleted, WithPrev: true})
	if u := r.next(); names(u) != "a" || !u.Changes[0].Deleted() || len(u.Changes[0].Prev.Value) != 300 {
		t.Fatalf("a watch from the threshold got %+v", u)
	}
	// The watch falls behind the threshold, but its versions are kept for some minutes.
	for range 5 {
		r.write(300, "b")
	}
	if _, err := r.Routers[0].Compact(t.Context(), base.DefaultKeyspace, 0); err != nil {
		t.Fatal(err)
	}
	for range 5 {
		if u := r.next(); names(u) != "b" {
			t.Fatalf("a running watch got %+v", u)
		}
	}
}

// A client would resume all of its watches after the reported revision, including the failed one.
func TestFailureIsReportedBeforeProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, watch.Options{})
		first := r.write(1, "a")
		if _, err := r.Routers[0].Compact(t.Context(), base.DefaultKeyspace, 0); err != nil {
			t.Fatal(err)
		}
		r.watch(watch.Request{}).Report()
		r.watch(watch.Request{From: first})
		r.stream.RequestProgress(r.now())
		<-time.After(time.Second)
		for u := r.next(); u.Err == nil; u = r.next() {
			if u.Watch == nil {
				t.Fatal("the stream reports progress before the failure")
			}
		}
	})
}

func TestWatchFailsOnceItsVersionsMayBeCollected(t *testing.T) {
	r := newRig(t, watch.Options{MaxUnsentBytes: 200})
	r.watch(watch.Request{})
	for range 10 {
		r.write(300, "b")
	}
	later := r.now() + base.TimestampAt(2*command.HistoryKept.Milliseconds())
	raise := command.Header{Kind: command.KindSetGCThreshold, Time: later}
	_, err := r.Routers[0].Propose(t.Context(), allKeys, raise, &command.SetGCThreshold{Span: allKeys, GCThreshold: r.now()})
	if err != nil {
		t.Fatal(err)
	}
	for range 10 {
		if u := r.next(); fault.KindOf(u.Err) == fault.Compacted {
			return
		}
	}
	t.Error("the watch has read versions that garbage collection may have deleted")
}

// Clients watch from the revision of a serializable read, so it must not be below the threshold.
func TestSerializableReadReturnsAWatchableRevision(t *testing.T) {
	r := newRig(t, watch.Options{})
	r.write(1, "a")
	threshold, err := r.Routers[0].Compact(t.Context(), base.DefaultKeyspace, 0)
	if err != nil {
		t.Fatal(err)
	}
	_, at, err := r.Routers[0].Range(t.Context(), []mvcc.Op{{Kind: mvcc.OpRange, Span: allKeys}}, 0, true)
	if err != nil || at < threshold {
		t.Errorf("after a compaction at %d, the read returned the revision %d: %v", threshold, at, err)
	}
	if closed := r.Store(0).Replica(r.Ranges[0].Range).ClosedTimestamp; closed < threshold {
		t.Errorf("the range is closed at %d, so the next read must close it again", closed)
	}
}

func TestRevisionsSurviveAFloat(t *testing.T) {
	r := newRig(t, watch.Options{})
	revisions := make(chan base.Timestamp)
	for i := range 200 {
		go func() { revisions <- r.write(1, fmt.Sprint(i)) }()
	}
	for range 200 {
		if at := <-revisions; base.Timestamp(float64(at)) != at || base.Timestamp(float64(at+1)) != at {
			t.Errorf("a float changes the revision %d", at)
		}
	}
}

func TestResumedWatchSurvivesACompaction(t *testing.T) {
	r := newRig(t, watch.Options{})
	at := r.write(1, "a")
	if _, err := r.Routers[0].Compact(r.Context(), base.DefaultKeyspace, 0); err != nil {
		t.Fatal(err)
	}
	r.watch(watch.Request{From: at, Resumed: true})
	if u := r.next(); u.Err != nil || names(u) != "a" {
		t.Errorf("got %q, %v", names(u), u.Err)
	}
}

func manySplitKeys(n int) (list []string) {
	for i := 1; i < n; i++ {
		list = append(list, fmt.Sprintf("%04d", i))
	}
	return list
}

// The node learns the ranges only after the watches have started, as it does after splits.
func TestRangesEndWatchesOnlyFarBeyondTheirMemory(t *testing.T) {
	const watches = 20
	pool := admission.NewPool(32 << 10)
	r := newRig(t, watch.Options{Memory: pool}, manySplitKeys(32)...)
	now := r.now()
	ended := 0
	for range watches {
		// The lookup runs in the background. If it is quick, the ranges crowd out the last watches.
		if _, _, err := r.stream.Watch(watch.Request{Span: allKeys, Now: now}); fault.KindOf(err) == fault.Busy {
			ended++
		} else if err != nil {
			t.Fatal(err)
		}
	}
	r.write(1, "0000")
	for range watches - ended {
		if u := r.next(); fault.KindOf(u.Err) == fault.Busy {
			ended++
		} else if names(u) != "0000" {
			t.Fatalf("got %q, %v", names(u), u.Err)
		}
	}
	if ended == 0 || ended == watches || pool.Used() > 2*pool.Limit()+1024 {
		t.Errorf("%d watches have ended, and the others use %d bytes", ended, pool.Used())
	}
}

// holdLock leaves a lock on a key until the test ends, because the transaction's other key
// lies in an unreachable range. It counts the requests for changes that other nodes receive.
func (r *rig) holdLock(locked, unreachable string, requests *atomic.Int64) {
	r.write(1, locked, unreachable)
	// That write releases its locks in the background. Until then they can abort the transaction.
	poll.True(r.T, "the first locks to be released", func() bool { return r.locks(locked) == 0 })
	route, _ := r.Routers[0].CachedRoute(key(unreachable))
	resume := r.Delay(func(c *wire.Call) bool {
		if c.Method == wire.MethodChanges {
			requests.Add(1)
		}
		return c.Range == route.Desc.Range
	})
	done := make(chan struct{})
	go func() {
		defer close(done)
		u := &mvcc.Update{Writes: []mvcc.Write{{Key: key(locked)}, {Key: key(unreachable)}}}
		_, _ = r.Txns[1].Commit(context.Background(), base.RequestAttempt{}, u, nil) // either outcome will do
	}()
	r.Cleanup(func() { resume(); <-done })
	poll.True(r.T, "the lock", func() bool { return r.locks(locked) > 0 })
}

// locks returns the number of locks in the range of a key.
func (r *rig) locks(name string) uint64 {
	route, _ := r.Routers[0].CachedRoute(key(name))
	return r.Store(int(route.Desc.Replicas[0].Node) - 1).Replica(route.Desc.Range).Locks
}

func TestLockDoesNotStopTheWatchesOfOtherRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, watch.Options{}, "f", "m", "x")
		r.watch(watch.Request{Span: base.PointSpan(key("y"))})
		r.watch(watch.Request{Span: base.PointSpan(key("b"))})
		before := r.now()
		r.holdLock("z", "n", new(atomic.Int64))
		r.write(1, "b")
		r.next()
		r.stream.RequestProgress(before)
		if u, ok := r.stream.Next(); ok {
			t.Fatalf("got %+v, although the lock holds a watch back", u)
		}
		r.write(1, "b")
		if began, u := time.Now(), r.next(); names(u) != "b" || time.Since(began) > 2*time.Second {
			t.Errorf("got %+v after %v", u, time.Since(began))
		}
	})
}

func TestWatchBehindALockWaitsIdlyAndReportsTheStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, watch.Options{}, "f", "m", "x")
		var requests atomic.Int64
		past := r.now()
		r.holdLock("z", "n", &requests)
		r.watch(watch.Request{Span: base.PointSpan(key("y"))})
		<-time.After(time.Second)
		r.watch(watch.Request{Span: base.PointSpan(key("y")), From: past})
		<-time.After(watch.StallTimeout + 2*time.Second)
		if u, _ := r.stream.Next(); !u.Stalled || requests.Load() == 0 || requests.Load() > 200 {
			t.Errorf("got %+v after %d requests", u, requests.Load())
		}
	})
}
