package router

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
)

const slowFsync = 1500 * time.Millisecond

// runFsyncs gives the router's node a range of its own, whose first fsyncs take the given times.
func runFsyncs(t *testing.T, r *Router, hand *clock.Manual, fsyncs ...time.Duration) {
	t.Helper()
	d := desc(7, "", "", r.store.Node())
	d.Span, d.Keyspace = keys.KeyspaceSpan(base.DefaultKeyspace), base.DefaultKeyspace
	d.Protocol, d.SpanEpoch, d.ConfigEpoch, d.NextReplica = base.ProtocolRaft, 1, 1, 2
	d.Replicas[0].Role = base.RoleVoter
	if err := r.store.CreateReplica(d, base.MaxTimestamp); err != nil {
		t.Fatal(err)
	}
	for range 100 {
		hand.Advance(100 * time.Millisecond)
		for _, w := range r.store.Workers() {
			w.Iterate()
		}
		if c := r.store.Committer(); c.Pending() {
			c.Take()
			hand.Advance(fsyncs[0])
			c.Commit()
			fsyncs = fsyncs[1:]
		}
		if len(fsyncs) == 0 {
			return
		}
	}
	t.Fatal("the replica has saved too little")
}

// A short attempt gets past a hung leader. If commits take longer, though, no attempt succeeds.
func TestExtendWaitsForSlowCommits(t *testing.T) {
	for _, tc := range []struct {
		fsyncs    []time.Duration
		idle      time.Duration
		wantsLong bool
	}{
		{[]time.Duration{time.Millisecond}, 0, false},
		{[]time.Duration{slowFsync}, 0, true},
		{[]time.Duration{slowFsync, time.Millisecond}, time.Second, true},
		{[]time.Duration{slowFsync, time.Millisecond}, 5 * time.Second, false},
	} {
		r, tap, hand := newRouter(t)
		r.opts.Timeout = time.Hour
		runFsyncs(t, r, hand, tc.fsyncs...)
		hand.Advance(tc.idle)
		req := &wire.Extend{Topic: 1, Group: 1, Claims: []wire.Claim{{}}}
		d := desc(5, "", "", 2)
		d.Span = keys.PartitionSpan(req.Topic, 0, 1)
		r.Remember(d)
		var timeout time.Duration
		tap.answer = func(c *wire.Call) {
			timeout = time.Duration(c.TimeoutMS) * time.Millisecond
			r.peers.Receive(2, []wire.Message{{Reply: &wire.Reply{ID: c.ID, Fault: fault.New(fault.Invalid, "stop")}}})
		}
		if _, err := r.Extend(t.Context(), req); fault.KindOf(err) != fault.Invalid {
			t.Fatalf("the extension has not reached the leader: %v", err)
		}
		if long := timeout > r.opts.Attempt; long != tc.wantsLong {
			t.Errorf("%v after fsyncs of %v, an attempt has %v", tc.idle, tc.fsyncs, timeout)
		}
	}
}

func TestTimeoutErrorNamesSlowDisk(t *testing.T) {
	r, _, hand := newRouter(t)
	runFsyncs(t, r, hand, slowFsync)
	f := fault.As(r.timeoutError(t.Context(), 5, fault.NotLeaderOf(5, 0)))
	if !strings.Contains(f.Remedy, "is very slow") {
		t.Errorf("the remedy is: %s", f.Remedy)
	}
}
