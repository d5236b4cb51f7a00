package replica

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

const wallMS = 1_700_000_000_000

func stampRequest(n int) (*TimestampRequest, *outcome) {
	o := new(outcome)
	return &TimestampRequest{N: n, Done: func(first base.Timestamp, err error) {
		o.done++
		o.reply.At, o.err = first, err
	}}, o
}

// sampled is the voters' wall clocks.
func sampled() (items []scheduler.Item) {
	for n := range 3 {
		items = append(items, ClockSample{Node: base.NodeID(n + 1), WallMS: wallMS})
	}
	return items
}

// issuing is the system range at an orderer whose oracle's bound is applied.
func issuing(t *testing.T) *rig {
	g := newRig(t, base.SystemRange)
	g.serve()
	g.turn(sampled()...)
	g.commit()
	if g.r.state.Bound == 0 {
		t.Fatal("no bound was applied")
	}
	return g
}

func TestT1TimestampsAreIssuedUnderLease(t *testing.T) {
	g := issuing(t)
	g.m.lease = true
	q, o := stampRequest(3)
	if g.turn(q); o.done != 1 || o.err != nil || o.reply.At.Millis() < wallMS {
		t.Errorf("%v", o)
	}
	q, later := stampRequest(1)
	if g.turn(q); later.reply.At < o.reply.At+3 {
		t.Errorf("%d after 3 from %d", later.reply.At, o.reply.At)
	}
}

// Without a lease, only a quorum round that began after the request confirms that the oracle is
// still on the leader.
func TestT1WithoutALeaseARoundBegunAfterTheRequestConfirms(t *testing.T) {
	g := issuing(t)
	rounds := len(g.m.rounds)
	g.m.confirmed = g.now
	q1, o1 := stampRequest(1)
	g.turn(q1)
	q2, o2 := stampRequest(1)
	g.turn(q2)
	if o1.done+o2.done != 0 || len(g.m.rounds) != rounds+1 {
		t.Fatalf("first %v, second %v, rounds %v", o1, o2, g.m.rounds)
	}
	g.m.confirmed = g.m.rounds[rounds]
	g.turn()
	if o1.done != 1 || o1.err != nil || o2.done != 0 || len(g.m.rounds) != rounds+2 {
		t.Fatalf("after the first round: first %v, second %v, rounds %v", o1, o2, g.m.rounds)
	}
	g.m.confirmed = g.m.rounds[rounds+1]
	if g.turn(); o2.done != 1 || o2.err != nil || o2.reply.At <= o1.reply.At {
		t.Errorf("after the second: %v", o2)
	}
}

func TestT1NoTimestampsWhileNotServing(t *testing.T) {
	g := newRig(t, base.SystemRange)
	q, o := stampRequest(1)
	if g.turn(q); o.kind() != fault.NotLeader {
		t.Errorf("not the orderer: %v", o)
	}
	g.m.lead()
	g.m.lease = true
	g.turn(sampled()...)
	q, o = stampRequest(1)
	if g.turn(q); o.done != 0 {
		t.Errorf("before the first entry of the term: %v", o)
	}
	q, late := stampRequest(1)
	q.Until = g.now.Add(time.Second)
	g.turn(q)
	if g.tick(time.Second); late.done != 1 || late.kind() != fault.Deadline {
		t.Errorf("once its time ran out: %v", late)
	}
	g.commit()
	if o.done != 0 {
		t.Errorf("while the oracle waits: %v", o)
	}
	for range 10 {
		g.now = max(g.now, g.r.Wake(g.now))
		g.turn(sampled()...)
		g.commit()
	}
	if o.done != 1 || o.reply.At == 0 {
		t.Errorf("once it issues: %v, %v", o, g.r.opts.Oracle.Unavailable())
	}
	user := newRig(t, userRange)
	user.serve()
	q, o = stampRequest(1)
	if user.turn(q); o.kind() != fault.Invalid {
		t.Errorf("another range: %v", o)
	}
}

func TestT3TheBoundCountsWhenItIsAppliedNotBefore(t *testing.T) {
	g := newRig(t, base.SystemRange)
	g.serve()
	g.m.lease = true
	g.turn(sampled()...)
	h, err := command.DecodeHeader(g.m.entry(g.m.st.LastIndex).Data)
	if err != nil || h.Kind != command.KindSetBound || h.Timestamp != 0 || h.Time != 0 {
		t.Fatalf("the log ends with %+v, %v", h, err)
	}
	q, o := stampRequest(1)
	if g.turn(q); o.done != 0 {
		t.Fatalf("with a bound that is only appended: %v", o)
	}
	if g.commit(); o.done != 1 || o.err != nil || o.reply.At >= g.r.state.Bound {
		t.Errorf("%v, bound %d", o, g.r.state.Bound)
	}
	if g.r.state.Clock != 0 {
		t.Errorf("the bound raised the clock to %v", g.r.state.Clock)
	}
}

func TestT3TheOracleStepsDownBeforeEntriesOfALaterTermAreApplied(t *testing.T) {
	g := issuing(t)
	bound := g.r.state.Bound
	q, o := stampRequest(1)
	g.turn(q) // waits for a round
	higher := bound + 1<<30
	env, err := command.Encode(command.Header{Kind: command.KindSetBound, SpanEpoch: 1},
		&command.SetBound{Bound: higher})
	g.must(err)
	g.m.follow(102, g.m.st.LastIndex, env)
	g.m.commitTo(g.m.st.LastIndex)
	g.turn()
	if o.done != 1 || o.kind() != fault.NotLeader {
		t.Fatalf("%v", o)
	}
	if g.r.state.Bound != higher || g.r.opts.Oracle.Latest() != 0 {
		t.Fatalf("bound %d, oracle %d", g.r.state.Bound, g.r.opts.Oracle.Latest())
	}
	// Leading again, it is above all that the other may have issued.
	g.serve()
	g.m.lease = true
	g.turn(sampled()...)
	g.commit()
	for g.now = g.now.Add(2 * time.Second); g.r.Wake(g.now) != 0 && g.r.Wake(g.now) <= g.now; {
		g.sameTime(false)
	}
	g.turn(sampled()...)
	g.commit()
	q, o = stampRequest(1)
	if g.turn(q); o.err != nil || o.reply.At < higher {
		t.Errorf("%v after an earlier oracle's bound %d", o, higher)
	}
}

func TestT1QueuedTimestampRequestsAreBoundedAndRejectedAtStop(t *testing.T) {
	g := issuing(t)
	var outs []*outcome
	for range 100 {
		q, o := stampRequest(1)
		outs = append(outs, o)
		g.r.Deliver(g.now, q)
	}
	waiting := 0
	for _, o := range outs {
		if o.done == 0 {
			waiting++
		} else if o.kind() != fault.Busy {
			t.Fatal(o)
		}
	}
	if waiting != 64 {
		t.Errorf("%d wait", waiting)
	}
	g.r.Stop()
	for _, o := range outs {
		if o.done != 1 || o.err == nil {
			t.Fatal(o)
		}
	}
}

func TestT2OnlyLeaderSamplesClocks(t *testing.T) {
	g := newRig(t, base.SystemRange)
	g.turn(sampled()...)
	if g.env.samples != 0 || g.r.Wake(g.now) != clock.Mono(0) {
		t.Fatalf("%d rounds of samples", g.env.samples)
	}
	g.m.lead()
	if g.turn(); g.env.samples != 0 {
		t.Fatalf("%d rounds of samples before it serves", g.env.samples)
	}
	if g.commit(); g.env.samples != 1 {
		t.Errorf("%d rounds of samples at the start", g.env.samples)
	}
}

// The oracle does not wait for the clock of a voter that is known to be down. It waits one election
// timeout for an unresponsive one.
func TestT2OracleWaitsOnlyForVotersThatMayRespond(t *testing.T) {
	for _, dead := range []bool{true, false} {
		g := newRig(t, base.SystemRange)
		g.serve()
		g.turn(sampled()[:2]...)
		if dead {
			g.turn(ClockSample{Node: 3, Failed: true, RequestedAt: g.now})
		}
		if at := g.r.Visible(); at.Oracle != nil && at.Oracle.Phase == oracle.Issuing {
			t.Fatal("bad script: the status is of the last tick")
		}
		if got := g.r.opts.Oracle.Phase() != oracle.Anchoring; got != dead {
			t.Errorf("with voter 3 dead %v: anchored %v", dead, got)
		}
	}
}

// A follower may campaign once it learns that its leader's node has exited.
func TestPeerGoneIsForwardedToMachine(t *testing.T) {
	g := newRig(t, base.DefaultRange)
	g.turn(PeerGone{Node: 2}, PeerGone{Node: 9})
	rep, _ := g.r.state.Descriptor.ReplicaOn(2)
	if want := []replication.Notice{replication.PeerGone{Replica: rep.Replica}}; !slices.Equal(g.m.notices, want) {
		t.Errorf("told of %+v, not of %d alone", g.m.notices, rep.Replica)
	}
}

// T2: the oracle samples the current voters, not those at the start of its term. Otherwise it could
// never sample a majority again once those had been replaced.
func TestOracleSamplesCurrentVoters(t *testing.T) {
	g := issuing(t)
	learner := []base.ReplicaDescriptor{{Node: 4, Replica: 104, Role: base.RoleLearner}}
	for _, roles := range [][]base.Role{nil, {base.RoleVoter, base.RoleOutgoing, base.RoleVoter, base.RoleIncoming}} {
		g.m.acked = map[base.ReplicaID]uint64{104: g.m.st.LastIndex}
		c, done := g.change(learner, roles...)
		g.turn(c)
		g.commit()
		if learner = nil; done.err != nil || done.done != 1 {
			t.Fatalf("the members do not change: %v", done)
		}
	}
	for range 3 {
		g.tick(time.Second)
	}
	var confirming []base.NodeID
	for _, c := range g.r.Visible().Oracle.Clocks {
		confirming = append(confirming, c.Node)
	}
	if want := []base.NodeID{1, 3, 4}; !slices.Equal(confirming, want) {
		t.Errorf("the oracle asks %v, not %v", confirming, want)
	}
}
