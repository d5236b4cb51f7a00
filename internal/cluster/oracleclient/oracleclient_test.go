package oracleclient

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// The node that an error names as the leader is tried next, but only once, because the hint may be
// wrong.
func TestFetcherFollowsRedirectOnce(t *testing.T) {
	f := New(Options{
		Node: 1, Leader: func() base.NodeID { return 0 },
		SystemNodes: func() []base.NodeID { return []base.NodeID{1, 2, 3} },
	})
	var asked []base.NodeID
	for _, err := range []error{
		fault.NotLeaderOf(base.SystemRange, 3), fault.NotLeaderOf(base.SystemRange, 0),
		fault.NotLeaderOf(base.SystemRange, 0), fault.NotLeaderOf(base.SystemRange, 2),
		fault.NotLeaderOf(base.SystemRange, 2),
	} {
		_, _ = f.handleResponse(1, 0, nil, err)
		asked = append(asked, f.candidate())
	}
	if want := []base.NodeID{3, 3, 1, 2, 2}; !slices.Equal(asked, want) {
		t.Errorf("asked %v, want %v", asked, want)
	}
}

// A local replica that has been removed from the range keeps reporting an old leader. That must
// cost one failed fetch in total, not one per fetch.
func TestFetcherTriesStaleLeaderOnlyOnce(t *testing.T) {
	f := New(Options{
		Node: 1, Clock: clock.NewManual(0), Leader: func() base.NodeID { return 2 },
		SystemNodes: func() []base.NodeID { return []base.NodeID{3, 4, 5} },
	})
	if to := f.candidate(); to != 2 {
		t.Fatalf("asks node %d first", to)
	}
	_, _ = f.handleResponse(2, 0, nil, fault.NotLeaderOf(base.SystemRange, 3))
	for range 3 {
		if to := f.candidate(); to != 3 {
			t.Errorf("asks node %d, not the oracle's", to)
		}
		if _, err := f.handleResponse(3, 0, (&wire.TimestampsReply{First: 1 << 30}).Append(nil), nil); err != nil {
			t.Fatal(err)
		}
	}
}

// A fetch from a new leader times out while its oracle waits for the previous bound. That must not
// send the later fetches back to the previous leader, where each would wait for its timeout.
func TestFetcherKeepsAskingNewLeaderWhoseOracleIsStarting(t *testing.T) {
	leader, now := base.NodeID(1), clock.NewManual(0)
	f := New(Options{
		Node: 3, Clock: now, Leader: func() base.NodeID { return leader },
		SystemNodes: func() []base.NodeID { return []base.NodeID{1, 2, 3} },
	})
	if _, err := f.handleResponse(1, 0, (&wire.TimestampsReply{First: 1 << 30}).Append(nil), nil); err != nil {
		t.Fatal(err)
	}
	leader = 3
	var asked []base.NodeID
	for range 7 {
		to := f.candidate()
		asked = append(asked, to)
		_, _ = f.handleResponse(to, now.Mono(), nil, fault.New(fault.Unavailable, "no response"))
	}
	if want := []base.NodeID{3, 2, 3, 1, 3, 3, 3}; !slices.Equal(asked, want) {
		t.Errorf("asked %v, want %v", asked, want)
	}
}

func TestFetcherAsksNewLeaderAfterLateResponseOfPreviousOne(t *testing.T) {
	f := New(Options{
		Node: 3, Clock: clock.NewManual(0), Leader: func() base.NodeID { return 2 },
		SystemNodes: func() []base.NodeID { return []base.NodeID{1, 2, 3} },
	})
	if _, err := f.handleResponse(1, 0, (&wire.TimestampsReply{First: 1 << 30}).Append(nil), nil); err != nil {
		t.Fatal(err)
	}
	if to := f.candidate(); to != 2 {
		t.Errorf("asks node %d, not the new leader", to)
	}
}

// Two fetches run at once, so one to a dead node can time out after the other has found the oracle.
// If that failure started a new search, its retry would go to the same dead node, again and again.
func TestFetcherIgnoresFailureOfFetchFromBeforeASuccess(t *testing.T) {
	now := clock.NewManual(0)
	f := New(Options{
		Node: 3, Clock: now, Leader: func() base.NodeID { return 3 },
		SystemNodes: func() []base.NodeID { return []base.NodeID{1, 2, 3} },
	})
	began := now.Mono()
	now.Advance(time.Millisecond)
	if _, err := f.handleResponse(3, began, (&wire.TimestampsReply{First: 1 << 30}).Append(nil), nil); err != nil {
		t.Fatal(err)
	}
	now.Advance(fetchTimeout)
	_, _ = f.handleResponse(2, began, nil, fault.New(fault.Unavailable, "no response"))
	if to := f.candidate(); to != 3 {
		t.Errorf("asks node %d, not the oracle's", to)
	}
}

// wires is a transport that keeps the requests for timestamps.
type wires struct{ calls []*wire.Call }

func (w *wires) Send(_ base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	w.calls = append(w.calls, msgs[0].Call)
	return true
}

// Each timestamp comes from a fetch that began after its request (K3, T4). Requests that arrive
// while two fetches are in flight share the next one.
func TestRequestsShareTheNextFetch(t *testing.T) {
	w, hand := &wires{}, clock.NewManual(1e12)
	peers := rpc.New(rpc.Options{Node: 1, Clock: hand, Transport: w})
	f := New(Options{
		Node: 1, Clock: hand, Peers: peers, Leader: func() base.NodeID { return 2 },
		SystemNodes: func() []base.NodeID { return nil },
	})
	got := make(map[int]base.Timestamp)
	fetch := func(n int) {
		f.FetchTimestamps(n, func(first base.Timestamp, err error) {
			if err != nil {
				t.Error(err)
			}
			got[n] = first
		})
	}
	answer := func(call int, first base.Timestamp) {
		body := (&wire.TimestampsReply{First: first}).Append(nil)
		peers.Receive(2, []wire.Message{{Reply: &wire.Reply{ID: w.calls[call].ID, Body: body}}})
	}
	for n := 1; n <= 4; n++ {
		fetch(n)
	}
	if len(w.calls) != 2 {
		t.Fatalf("%d fetches are under way", len(w.calls))
	}
	answer(1, 2000)
	var m wire.Timestamps
	if err := m.Decode(w.calls[2].Body); err != nil || m.N != (3+4)*base.TimestampStep || len(w.calls) != 3 {
		t.Fatalf("the next fetch of %d is for %d timestamps, %v", len(w.calls), m.N, err)
	}
	answer(0, 1024)
	answer(2, 3000)
	// The timestamps are rounded up to multiples of base.TimestampStep.
	if want := map[int]base.Timestamp{1: 1024, 2: 2048, 3: 3072, 4: 3456}; !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// A leader only reads the node's cached oracle time, and without one it would never redeliver a
// failed event. Reading the time must therefore trigger a fetch.
func TestMissingOracleTimeTriggersFetch(t *testing.T) {
	w, hand := &wires{}, clock.NewManual(1e12)
	f := New(Options{
		Node: 1, Clock: hand, Peers: rpc.New(rpc.Options{Node: 1, Clock: hand, Transport: w}),
		Leader: func() base.NodeID { return 2 }, SystemNodes: func() []base.NodeID { return nil },
	})
	if _, _, ok := f.OracleAnchor(); ok || len(w.calls) != 1 {
		t.Errorf("a new node knows the time: %v; it asked %d times for it", ok, len(w.calls))
	}
}

// A slow response gives a weaker lower bound than an earlier one, and is ignored. But if a response
// shows that the oracle is behind the anchor, a new oracle has taken over, and the anchor is
// replaced.
func TestFetcherKeepsTightestAnchor(t *testing.T) {
	hand := clock.NewManual(1e12)
	f := New(Options{Clock: hand})
	oracle := func() int64 { return hand.Mono().Sub(0).Milliseconds() }
	for _, x := range []struct {
		there, back time.Duration
		behind      int64
		want        int64 // how late the node thinks it is, in ms
	}{
		{back: 4 * time.Millisecond, want: 4},
		{want: 0},
		{there: 3 * time.Millisecond, back: 9 * time.Millisecond, want: 0},
		{back: time.Millisecond, behind: 50, want: 51},
	} {
		began := hand.Mono()
		hand.Advance(x.there)
		ms := oracle() - x.behind
		hand.Advance(x.back)
		f.anchor(ms, began)
		if late := oracle() - f.OracleTime(); late < x.want || late > x.want+1 {
			t.Errorf("after %+v the time is %d ms behind", x, late)
		}
	}
}

// Request IDs are unique across processes, and begin with a time that the oracle has certainly
// reached, however old the last fetched timestamp is.
func TestNewRequestIDsAreUniqueAndNotInFuture(t *testing.T) {
	w, hand := &wires{}, clock.NewManual(1e12)
	peers := rpc.New(rpc.Options{Node: 1, Clock: hand, Transport: w})
	f := New(Options{
		Node: 1, Clock: hand, Peers: peers, Leader: func() base.NodeID { return 2 },
		SystemNodes: func() []base.NodeID { return nil },
	})
	if id := f.NewRequest(); id != (base.RequestID{}) {
		t.Errorf("%v was made without a time", id)
	}
	if f.NewRequest(); len(w.calls) != 1 {
		t.Fatalf("a node without a time asks %d times for one", len(w.calls))
	}
	seen := base.TimestampAt(5000) + 7
	peers.Receive(2, []wire.Message{
		{Reply: &wire.Reply{ID: w.calls[0].ID, Body: (&wire.TimestampsReply{First: seen}).Append(nil)}},
	})

	last, start := base.RequestID{}, hand.Mono()
	for _, after := range []time.Duration{0, 0, time.Millisecond, 9 * time.Second, time.Minute, 0} {
		hand.Advance(after)
		id := f.NewRequest()
		since := id.Since().Millis() - 5000
		if passed := hand.Mono().Sub(start).Milliseconds(); since > passed || since < passed*99/100-1 {
			t.Errorf("%d ms after the timestamp the id begins with %d", passed, since)
		}
		if id.Client != uint64(seen) || id.Number <= last.Number {
			t.Errorf("%v follows %v", id, last)
		}
		last = id
	}
	if len(w.calls) != 2 {
		t.Errorf("%d fetches: the time must be renewed once, after some seconds", len(w.calls)-1)
	}
	// The next oracle is behind: numbers go on from its time, under another name.
	behind := base.TimestampAt(last.Since().Millis() - 1000)
	peers.Receive(2, []wire.Message{
		{Reply: &wire.Reply{ID: w.calls[1].ID, Body: (&wire.TimestampsReply{First: behind}).Append(nil)}},
	})
	if id := f.NewRequest(); id.Since() > behind || id.Client == last.Client {
		t.Errorf("%v follows %v, and the oracle is at %v", id, last, behind)
	}
}

// Only a timestamp that the oracle has sent proves that it was reached. Passing time does not.
func TestFetcherKnowsOnlyReceivedTimestampsAsIssued(t *testing.T) {
	now, at := clock.NewManual(0), base.TimestampAt(1000)
	f := New(Options{Node: 1, Clock: now})
	if _, err := f.handleResponse(1, 0, (&wire.TimestampsReply{First: at}).Append(nil), nil); err != nil {
		t.Fatal(err)
	}
	if now.Advance(time.Second); !f.Issued(at) || f.Issued(at+base.TimestampStep) {
		t.Errorf("issued: %v; the next one: %v", f.Issued(at), f.Issued(at+base.TimestampStep))
	}
}
