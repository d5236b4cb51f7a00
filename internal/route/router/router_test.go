package router

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// wireTap is a transport that keeps the calls sent.
type wireTap struct {
	mu    sync.Mutex
	to    []base.NodeID
	calls []*wire.Call
	// answer, if set, is called with each call that was kept.
	answer func(*wire.Call)
}

func (w *wireTap) Send(to base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	w.mu.Lock()
	for _, m := range msgs {
		w.to, w.calls = append(w.to, to), append(w.calls, m.Call)
	}
	w.mu.Unlock()
	for _, m := range msgs {
		if w.answer != nil {
			w.answer(m.Call)
		}
	}
	return true
}

// system is the system range, which node 1 leads.
func system() base.RangeDescriptor {
	d := desc(base.SystemRange, "", "", 1)
	d.Span = keys.KeyspaceSpan(base.SystemKeyspace)
	return d
}

// newRouter returns a router of node 9, which holds no replica, under a manual clock.
func newRouter(t *testing.T) (*Router, *wireTap, *clock.Manual) {
	t.Helper()
	logs, err := logstore.Open(memengine.New(memengine.Options{WAL: true}))
	if err != nil {
		t.Fatal(err)
	}
	tap, hand := &wireTap{}, clock.NewManual(1e12)
	peers := rpc.New(rpc.Options{Node: 9, Clock: hand, Transport: tap})
	s, err := store.Open(store.Options{
		Machines: store.Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
			return raft.New(raft.Options{Start: s})
		}},
		Node: 9, Clock: hand, Peers: peers, Log: logs, Engine: memengine.New(memengine.Options{}), Transport: tap,
		Logger: slog.New(slog.DiscardHandler), Fatal: func(err error) { t.Error(err) },
	})
	if err != nil {
		t.Fatal(err)
	}
	return New(Options{System: system, Store: s, Peers: peers}), tap, hand
}

func desc(id base.RangeID, start, end string, nodes ...base.NodeID) base.RangeDescriptor {
	d := base.RangeDescriptor{Range: id, Span: base.Span{Start: []byte(start), End: []byte(end)}}
	for i, n := range nodes {
		d.Replicas = append(d.Replicas, base.ReplicaDescriptor{Node: n, Replica: base.ReplicaID(i + 1)})
	}
	return d
}

func TestRouteCache(t *testing.T) {
	var c routeCache
	wants := func(key string, id base.RangeID, leader base.NodeID) {
		t.Helper()
		rt, ok := c.get([]byte(key))
		if !ok {
			rt = &Route{}
		}
		if ok != (id != 0) || rt.Desc.Range != id || rt.Leader != leader {
			t.Errorf("%q is in range %d, led by %d; not %d, %d", key, rt.Desc.Range, rt.Leader, id, leader)
		}
	}
	put := func(d base.RangeDescriptor) { c.put(d, 0, d.Span.Start) }
	wants("a", 0, 0)
	put(desc(2, "m", "t"))
	put(desc(1, "a", "f"))
	put(desc(3, "t", ""))
	wants("a", 1, 0)
	wants("ez", 1, 0)
	wants("f", 0, 0) // a gap
	wants("A", 0, 0)
	wants("m", 2, 0)
	wants("zz", 3, 0)
	c.setLeader(2, 7)
	wants("n", 2, 7)
	put(desc(2, "m", "q")) // split: the hint stays, the right side is unknown
	wants("n", 2, 7)
	wants("r", 0, 0)
	put(desc(9, "c", "n")) // in place of all that it overlaps
	wants("b", 0, 0)
	wants("d", 9, 0)
	wants("p", 0, 0)
	wants("u", 3, 0)
	gone := Route{Desc: desc(3, "t", "")}
	c.drop(&gone)
	wants("u", 0, 0)
	c.drop(&gone)
}

func TestLearnCorrectsRouteCache(t *testing.T) {
	r, _, _ := newRouter(t)
	r.Remember(desc(5, "a", "b", 1, 2, 3))
	rt, _ := r.routes.get([]byte("a"))
	q := &Request{Span: base.PointSpan([]byte("a")), router: r, route: rt}
	q.learn(fault.NotLeaderOf(5, 3))
	if again, _ := r.routes.get([]byte("a")); again.Leader != 3 {
		t.Errorf("%d after a hint", again.Leader)
	}
	q.learn(fault.New(fault.Deadline, "slow"))
	if again, ok := r.routes.get([]byte("a")); !ok || again.Leader != 3 {
		t.Error("a slow answer is no reason to forget")
	}
	q.learn(fault.New(fault.WrongRange, "split"))
	if _, ok := r.routes.get([]byte("a")); ok {
		t.Error("a wrong route stays")
	}
}

// Of two overlapping descriptors, the one with the higher span epoch wins. The older one is trimmed
// to its remaining part around the key that was looked up.
func TestRouteCacheKeepsNewerRoutes(t *testing.T) {
	at := func(epoch, config uint64, d base.RangeDescriptor) base.RangeDescriptor {
		d.SpanEpoch, d.ConfigEpoch = epoch, config
		return d
	}
	for name, x := range map[string]struct {
		known []base.RangeDescriptor
		news  base.RangeDescriptor
		want  string // the range of each key from a to f
	}{
		"split": {[]base.RangeDescriptor{at(1, 1, desc(1, "a", "g"))}, at(2, 1, desc(1, "a", "d")),
			"111..."},
		"before the split": {[]base.RangeDescriptor{at(2, 1, desc(1, "a", "d"))}, at(1, 1, desc(1, "a", "g")),
			"111..."},
		"left and right of the key": {[]base.RangeDescriptor{at(2, 1, desc(2, "a", "b")), at(3, 1, desc(3, "e", "g"))},
			at(1, 1, desc(1, "a", "g")), "211133"},
		"merge": {[]base.RangeDescriptor{at(2, 1, desc(1, "a", "d")), at(3, 1, desc(2, "d", "g"))},
			at(4, 1, desc(1, "a", "g")), "111111"},
	} {
		var c routeCache
		for _, d := range x.known {
			c.put(d, 0, d.Span.Start)
		}
		c.put(x.news, 0, []byte("c"))
		got := ""
		for k := byte('a'); k < 'g'; k++ {
			if rt, ok := c.get([]byte{k}); ok {
				got += fmt.Sprint(rt.Desc.Range)
			} else {
				got += "."
			}
		}
		if got != x.want {
			t.Errorf("%s: %s, not %s", name, got, x.want)
		}
	}
	var c routeCache
	for _, config := range []uint64{3, 4, 3} {
		c.put(at(1, config, desc(1, "a", "g")), 0, []byte("c"))
	}
	if rt, _ := c.get([]byte("c")); rt.Desc.ConfigEpoch != 4 {
		t.Errorf("the members of configuration %d are known, not the newest", rt.Desc.ConfigEpoch)
	}
}

func TestRouteCacheDemotesUnresponsiveNode(t *testing.T) {
	var c routeCache
	c.put(desc(5, "a", "b", 1, 2, 3), 0, []byte("a"))
	for _, x := range []struct{ silent, first base.NodeID }{
		{2, 0}, // it was not the first to be asked
		{1, 2}, // it was, for want of a hint
		{1, 2}, // late
		{2, 3},
		{3, 1},
		{9, 1}, // holds none
	} {
		c.markUnresponsive(5, x.silent)
		if rt, _ := c.get([]byte("a")); rt.Leader != x.first {
			t.Errorf("after the silence of %d %d is asked first, not %d", x.silent, rt.Leader, x.first)
		}
	}
}

// Even with a wrong leader hint, every replica is contacted within a few attempts.
func TestRetriesReachEveryReplica(t *testing.T) {
	r, _, _ := newRouter(t)
	for _, nodes := range [][]base.NodeID{{1}, {1, 2}, {1, 2, 3}, {1, 2, 3, 4, 5}} {
		for _, hint := range []base.NodeID{0, 1, 8} {
			rt := &Route{Desc: desc(5, "a", "b", nodes...), Leader: hint}
			asked := make(map[base.NodeID]bool)
			for attempt := range 3 * len(nodes) {
				asked[r.pickLeader(rt, attempt)] = true
			}
			for _, n := range nodes {
				if !asked[n] {
					t.Errorf("of %v with hint %d, %d was not asked", nodes, hint, n)
				}
			}
			if hint != 0 && r.pickLeader(rt, 0) != hint {
				t.Error("the hint is not asked first")
			}
		}
	}
}

// Only errors that rule out any effect are retried.
func TestOnlySafeErrorsAreRetried(t *testing.T) {
	again := []fault.Kind{
		fault.NotLeader, fault.RangeNotFound, fault.WrongRange, fault.Restamp, fault.Unavailable, fault.Stopped,
	}
	for k := fault.Internal; k <= fault.Conflict; k++ {
		if got, want := safeToRetry(fault.New(k, "x")), slices.Contains(again, k); got != want {
			t.Errorf("%v: %v", k, got)
		}
	}
	if safeToRetry(fmt.Errorf("unforeseen")) {
		t.Error("an unforeseen error is tried again")
	}
}

// A read waits for a read index that was requested after the read arrived, and shares it with all
// reads that arrived in the meantime.
func TestReadsShareReadIndexRequests(t *testing.T) { synctest.Test(t, barriersAreShared) }

func barriersAreShared(t *testing.T) {
	r, tap, _ := newRouter(t)
	r.Remember(desc(5, "a", "b", 2))
	read := func(newest bool) *readTask {
		q := newReadTask(wire.ReadRequest{Newest: newest, Reads: []wire.Read{{Span: base.PointSpan([]byte("a"))}}})
		q.router, q.ctx, q.steps = r, t.Context(), make(chan func(), 1)
		q.route, _ = r.CachedRoute([]byte("a"))
		q.deadline = r.store.Clock().Mono().Add(time.Second)
		r.shareReadIndex(q)
		return q
	}
	answered := func(q *readTask) bool {
		select {
		case <-q.steps:
			return true
		default:
			return false
		}
	}
	first := read(false)
	second, third := read(false), read(false)
	if len(tap.calls) != 1 {
		t.Fatalf("%d barriers are under way", len(tap.calls))
	}
	reply := func(i int) {
		f := fault.New(fault.Unavailable, "no barrier")
		r.peers.Receive(2, []wire.Message{{Reply: &wire.Reply{ID: tap.calls[i].ID, Fault: f}}})
		synctest.Wait()
	}
	read(true)
	if len(tap.calls) != 2 {
		t.Fatal("a read of the newest versions shares a fresh one's barrier")
	}
	reply(0)
	if !answered(first) || answered(second) || answered(third) {
		t.Fatal("a barrier answered reads that came after it")
	}
	if len(tap.calls) != 3 {
		t.Fatalf("%d barriers were asked for", len(tap.calls))
	}
	reply(2)
	if !answered(second) || !answered(third) {
		t.Fatal("reads that came together did not share a barrier")
	}
}

func TestHull(t *testing.T) {
	span := func(a, b string) base.Span { return base.Span{Start: []byte(a), End: []byte(b)} }
	op := func(a, b string) mvcc.Op { return mvcc.Op{Kind: mvcc.OpRange, Span: span(a, b)} }
	for name, x := range map[string]struct {
		txn  mvcc.Txn
		want base.Span
	}{
		"one":      {mvcc.Txn{Then: []mvcc.Op{op("c", "d")}}, span("c", "d")},
		"branches": {mvcc.Txn{Then: []mvcc.Op{op("c", "d")}, Else: []mvcc.Op{op("a", "b")}}, span("a", "d")},
		"compares": {mvcc.Txn{Compares: []mvcc.Compare{{Span: span("x", "z")}}, Then: []mvcc.Op{op("m", "n")}},
			span("m", "z")},
		"no end": {mvcc.Txn{Then: []mvcc.Op{op("m", ""), op("a", "b")}}, span("a", "")},
		"nested": {mvcc.Txn{Then: []mvcc.Op{op("m", "n"), {Kind: mvcc.OpTxn, Txn: &mvcc.Txn{
			Compares: []mvcc.Compare{{Span: span("b", "c")}}, Else: []mvcc.Op{op("p", "q")}}}}}, span("b", "q")},
		"empty nested": {mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpTxn, Txn: &mvcc.Txn{}}, op("m", "n")}}, span("m", "n")},
	} {
		h := hullOf(&x.txn)
		got, ok := h.span, h.nonEmpty
		if !ok || string(got.Start) != string(x.want.Start) || string(got.End) != string(x.want.End) {
			t.Errorf("%s: %q", name, got)
		}
	}
	if hullOf(&mvcc.Txn{}).nonEmpty {
		t.Error("a hull of nothing")
	}
}

// A timeout error names its cause. It reports a range without a leader only if the last response
// indicated that.
func TestTimeoutErrorNamesCause(t *testing.T) {
	r, _, _ := newRouter(t)
	for _, tc := range []struct {
		id   base.RangeID
		last error
		want string
	}{
		{0, fault.New(fault.Unavailable, "away"), "timed out while looking up the range"},
		{5, fault.NotLeaderOf(5, 0), "range 5 has no leader that can reach a majority of its replicas"},
		{5, fault.New(fault.Unavailable, "away"), "range 5 has no leader that can reach a majority of its replicas"},
		{5, fault.New(fault.Restamp, "late"), "range 5 did not respond in time"},
		{5, nil, "range 5 did not respond in time"},
	} {
		err := r.timeoutError(t.Context(), tc.id, tc.last)
		if fault.KindOf(err) != fault.Deadline || !strings.Contains(err.Error(), tc.want) ||
			tc.last != nil && !errors.Is(err, tc.last) {
			t.Errorf("range %d, last %v: %v", tc.id, tc.last, err)
		}
	}
}
