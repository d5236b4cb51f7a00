package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// anchored tells the node that oracle time is ms now.
func (g *rig) anchored(ms int64) { g.env.anchorMS, g.env.anchorAt = ms, g.now }

// pending is a topic's range that serves, at oracle time 1000 ms, with an event that is
// due at dueMS.
func pending(t *testing.T, dueMS int64) *rig {
	g := newRig(t, topicRange)
	g.serve()
	g.anchored(1000)
	g.do(publish("e", dueMS), base.TimestampAt(1000))
	if got := g.r.Visible().NextDueMS; got != dueMS {
		t.Fatalf("next due is %d, not %d", got, dueMS)
	}
	return g
}

// sleep runs turns whenever the replica wants to be woken, until d has passed.
func (g *rig) sleep(d time.Duration) (turns int) {
	g.t.Helper()
	end := g.now.Add(d)
	for {
		at := g.r.Wake(g.now)
		if at == 0 || at > end {
			break
		}
		g.now = max(g.now, at)
		g.sameTime(false)
		if turns++; turns > 5000 {
			g.t.Fatalf("is woken for ever")
		}
		if len(g.env.asks) > 0 {
			return turns
		}
	}
	g.now = end
	return turns
}

func TestE2TimerFetchesTimestampShortlyBeforeDueTime(t *testing.T) {
	g := pending(t, 3000)
	from := g.now
	g.sleep(1900 * time.Millisecond)
	if len(g.env.asks) != 0 {
		t.Fatalf("asked %v after the anchor", g.now.Sub(from))
	}
	g.sleep(200 * time.Millisecond)
	if len(g.env.asks) != 1 || g.now.Sub(g.env.anchorAt) != 2*time.Second-firstLeadMS*time.Millisecond {
		t.Fatalf("asks %v, %v after the anchor", g.env.asks, g.now.Sub(g.env.anchorAt))
	}
	// The oracle is slower than this node's clock: nothing is proposed, and the timer is
	// set anew for the difference.
	last := g.m.st.LastIndex
	g.grant(base.TimestampAt(2985))
	if g.m.st.LastIndex != last || len(g.env.asks) != 0 {
		t.Fatal("an advance that makes nothing due was proposed")
	}
	g.sleep(time.Second)
	if len(g.env.asks) != 1 || g.now.Sub(g.env.anchorAt) != 5*time.Millisecond {
		t.Fatalf("asks %v, %v after the second anchor", g.env.asks, g.now.Sub(g.env.anchorAt))
	}
	g.grant(base.TimestampAt(2990))
	if g.m.st.LastIndex != last+1 || g.r.state.Clock.Millis() >= 3000 {
		t.Fatalf("after the third: log ends at %d", g.m.st.LastIndex)
	}
	g.commit()
	// a sweep may wake it later
	if g.r.state.Clock != base.TimestampAt(3000) || g.r.Visible().NextDueMS != 0 ||
		g.r.Wake(g.now).Sub(g.now) < 30*time.Second {
		t.Errorf("clock %v, next due %d, wake %v", g.r.state.Clock, g.r.Visible().NextDueMS, g.r.Wake(g.now))
	}
}

// Timers fire at the first multiple of their resolution that is not before the due time.
func TestE2TimersHaveAResolution(t *testing.T) {
	g := newRig(t, topicRange, func(o *Options) { o.Dispatch.TimerResolution = 500 * time.Millisecond })
	g.serve()
	g.anchored(1100)
	g.do(publish("e", 2001), base.TimestampAt(1100))
	if g.sleep(time.Minute); len(g.env.asks) != 1 || g.now.Sub(g.env.anchorAt) != (1400-firstLeadMS)*time.Millisecond {
		t.Errorf("asks %v after %v, at 1100 ms, for an event that is due at 2001 ms",
			g.env.asks, g.now.Sub(g.env.anchorAt))
	}
	for _, x := range []struct{ now, at, pause int64 }{
		{1100, 1101, 400}, {1100, 1500, 400}, {1100, 1501, 900}, {1500, 1500, 0}, {1600, 1400, 0}, {1600, 1501, 400},
	} {
		if got := timerDelay(x.now, x.at, 500*time.Millisecond).Milliseconds(); got != x.pause {
			t.Errorf("at %d, the timer for %d rings after %d ms, not %d", x.now, x.at, got, x.pause)
		}
	}
}

func TestE2AdvancesKeepMinimumInterval(t *testing.T) {
	g := pending(t, 2000)
	g.do(publish("f", 2001), base.TimestampAt(1001))
	g.sleep(2 * time.Second)
	g.grant(base.TimestampAt(1990))
	at := g.now
	g.anchored(2010)
	g.commit()
	g.sleep(time.Second)
	if len(g.env.asks) != 1 || g.now.Sub(at) < firstLeadMS*time.Millisecond/3 {
		t.Errorf("asks %v, %v after the last advance", g.env.asks, g.now.Sub(at))
	}
}

// While log writes are slow, the leader keeps proposing advances, so that the next log write
// contains a recent one. Each advance must cover an event that no in-flight advance covers.
func TestE2AdvancesFollowWhileSavesAreSlow(t *testing.T) {
	g := newRig(t, topicRange)
	g.serve()
	for due := int64(2000); due <= 2400; due += 40 {
		g.do(publish("", due), base.Timestamp(due)+base.TimestampAt(1000))
	}
	g.do(publish("", 9000), base.TimestampAt(1001))
	g.anchored(1000)
	from, last := g.now, g.m.st.LastIndex
	oracle := func() int64 { return 1000 + g.now.Sub(from).Milliseconds() }
	var began []int64
	for range 100 {
		if g.sleep(3 * time.Second); len(g.env.asks) == 0 {
			break
		}
		began = append(began, oracle())
		g.grant(base.TimestampAt(oracle()))
	}
	if n := len(began); n != 11 || g.m.st.LastIndex != last+11 || began[0] != 2000-firstLeadMS ||
		began[10] != 2400-firstLeadMS {
		t.Fatalf("advances for 11 events began at %v, and the log got %d entries", began, g.m.st.LastIndex-last)
	}
	g.commit()
	if got := g.r.state.Clock.Millis(); got != 2400 || g.r.Visible().NextDueMS != 9000 {
		t.Errorf("the clock is at %d, and the next event is due at %d", got, g.r.Visible().NextDueMS)
	}
}

// While the log hangs, the interval between advances grows.
func TestE2AHungLogGetsFewAdvances(t *testing.T) {
	g := newRig(t, topicRange)
	g.serve()
	g.anchored(1000)
	for i := range int64(600) {
		g.do(publish("", 2000+100*i), base.Timestamp(i+1)+base.TimestampAt(1000))
	}
	from, last := g.now, g.m.st.LastIndex
	for g.now.Sub(from) < time.Minute {
		if g.sleep(100 * time.Millisecond); len(g.env.asks) > 0 {
			g.grant(base.TimestampAt(1000 + g.now.Sub(from).Milliseconds()))
		}
	}
	if n := g.m.st.LastIndex - last; n < 50 || n > 100 {
		t.Errorf("%d advances are under way after a minute", n)
	}
}

// An advance from an earlier term may be lost. Its completion must not be mistaken for that of the
// current term's advance.
func TestE2AdvanceOfEarlierTermDoesNotCompleteCurrentOne(t *testing.T) {
	g := pending(t, 2000)
	committed := g.m.st.Commit
	publishes := func(ts int64) {
		g.t.Helper()
		for range 4 {
			p, _ := proposal(publish("", 9000))
			g.turn(p)
			g.grant(base.TimestampAt(ts))
			ts++
		}
		g.sleep(time.Second)
		g.anchored(2000)
		g.grant(base.TimestampAt(2000))
		if g.r.leader.firing.advanceTarget <= g.r.state.Clock {
			t.Fatal("no advance is in flight")
		}
	}
	publishes(1010)
	lost := g.m.st.LastIndex
	g.m.follow(102, committed)
	g.anchored(1000)
	g.commit()
	g.serve()
	publishes(1020)
	g.m.commitTo(lost)
	if g.turn(); g.r.leader.firing.advanceTarget <= g.r.state.Clock || g.m.st.LastIndex <= lost {
		t.Error("the end of an earlier term's advance was taken for the present one's")
	}
}

func TestE2UnappendedAdvanceIsRetried(t *testing.T) {
	g := pending(t, 2000)
	g.sleep(time.Second)
	g.anchored(2000)
	g.m.busy = fault.New(fault.Busy, "too much")
	g.grant(base.TimestampAt(2000))
	g.m.busy = nil
	g.sleep(time.Second)
	g.grant(base.TimestampAt(2001))
	g.commit()
	if g.r.state.Clock.Millis() != 2001+firstLeadMS {
		t.Errorf("the clock is %v", g.r.state.Clock)
	}
}

func TestE2OracleFailureFiresNothingAndBacksOff(t *testing.T) {
	g := pending(t, 2000)
	g.sleep(2 * time.Second)
	last, from, tries := g.m.st.LastIndex, g.now, 0
	for g.now.Sub(from) < 5*time.Second {
		if len(g.env.asks) > 0 {
			tries++
			g.turn(g.take(0, 0, fault.New(fault.Unavailable, "no oracle")))
		}
		before := g.now
		g.sleep(200 * time.Millisecond)
		if gap := g.now.Sub(before); gap > maxFetchBackoff {
			t.Fatalf("waits %v", gap)
		}
	}
	if g.m.st.LastIndex != last || g.r.state.Clock.Millis() >= 2000 {
		t.Error("something fired")
	}
	if tries < 50 || tries > 60 {
		t.Errorf("%d attempts in 5 s", tries)
	}
}

func TestE2FarDueTimesDoNotOverflow(t *testing.T) {
	far := base.MaxTimestamp.Millis()
	g := pending(t, far)
	for range 3 {
		from := g.now
		if g.sleep(25 * time.Hour); g.now < from.Add(23*time.Hour) || len(g.env.asks) == 0 {
			t.Fatalf("asked %v at %v, after %v", g.env.asks, g.now, from)
		}
		g.anchored(2000)
		g.grant(base.TimestampAt(2000))
	}
	// And a due time long past, as after an outage.
	g = pending(t, 2000)
	g.anchored(far)
	if at := g.r.Wake(g.now); at <= 0 || at > g.now.Add(time.Millisecond) {
		t.Errorf("woken at %v, it is %v", at, g.now)
	}
}

func TestE11TimerFetchesImmediatelyWithoutOracleTime(t *testing.T) {
	g := pending(t, 2000)
	g.env.anchorMS = 0
	g.m.follow(102, 99)
	g.commit()
	if g.r.Wake(g.now) != 0 {
		t.Fatal("a replica that orders nothing wants to fire")
	}
	g.serve()
	g.sleep(10 * time.Millisecond)
	if len(g.env.asks) != 1 {
		t.Errorf("asks %v", g.env.asks)
	}
}

// subscribed is a topic's range with a group, one due event and a session.
func subscribed(t *testing.T) *rig {
	g := newRig(t, topicRange)
	g.serve()
	g.do(createGroup(1), base.TimestampAt(1000))
	g.do(publish("e", 0), base.TimestampAt(1001))
	return g
}

func (g *rig) open(session uint64, group base.GroupID) *outcome {
	g.t.Helper()
	o := new(outcome)
	g.turn(&SessionOpen{Gateway: 2, Request: wire.SessionOpen{Session: session, Topic: topic,
		Partitions: []base.Partition{0, 1}, Group: group, Granted: 100}, Done: func(_ wire.SessionOpened, err error) {
		o.done++
		o.err = err
	}})
	return o
}

func (g *rig) deliveries() (ids []string) {
	for _, o := range g.env.outs {
		for _, d := range o.Deliveries {
			ids = append(ids, d.Event.MessageID)
		}
	}
	g.env.outs = nil
	return ids
}

// A leader that has attempted a leadership transfer has no lease for the rest of its term. It still
// delivers events, after a quorum round.
func TestE7DispatchNeedsLeaseOrQuorumRound(t *testing.T) {
	g := subscribed(t)
	rounds := len(g.m.rounds)
	g.m.confirmed = g.now // of an earlier round
	if o := g.open(1, 1); o.err != nil {
		t.Fatal(o)
	}
	if ids := g.deliveries(); ids != nil || len(g.m.rounds) != rounds+1 {
		t.Fatalf("handed out %v after rounds %v", ids, g.m.rounds)
	}
	g.m.confirmed = g.m.rounds[rounds]
	g.turn()
	if ids := g.deliveries(); len(ids) != 1 {
		t.Fatalf("after the round: %v", ids)
	}
	// The next batch needs its own.
	g.do(publish("f", 0), base.TimestampAt(1002))
	if ids := g.deliveries(); ids != nil || len(g.m.rounds) <= rounds+1 {
		t.Fatalf("handed out %v by an old round", ids)
	}
	g.m.lease = true
	g.turn()
	if ids := g.deliveries(); len(ids) != 1 || ids[0] != "f" {
		t.Errorf("under the lease: %v", ids)
	}
}

func TestE7EventIsNotDeliveredBeforeDue(t *testing.T) {
	g := subscribed(t)
	g.m.lease = true
	g.do(publish("later", 5000), base.TimestampAt(1002))
	g.open(1, 1)
	if ids := g.deliveries(); len(ids) != 1 || ids[0] != "e" {
		t.Fatalf("%v", ids)
	}
	g.anchored(5000)
	g.sleep(10 * time.Millisecond)
	g.grant(base.TimestampAt(5000))
	if ids := g.deliveries(); ids != nil {
		t.Fatalf("%v before the advance is applied", ids)
	}
	g.commit()
	if ids := g.deliveries(); len(ids) != 1 || ids[0] != "later" {
		t.Errorf("%v", ids)
	}
}

// The range clock passes an event's due time early, so that the event can be delivered in the
// millisecond in which it falls due.
func TestE2RangeClockRunsAheadAndDispatchWaits(t *testing.T) {
	g := subscribed(t)
	g.m.lease = true
	g.do(publish("first", 5000), base.TimestampAt(1002))
	g.do(publish("second", 5003), base.TimestampAt(1003))
	g.open(1, 1)
	g.deliveries()
	g.sleep(time.Minute)
	oracle := func() int64 { return g.env.anchorMS + g.now.Sub(g.env.anchorAt).Milliseconds() }
	g.grant(base.TimestampAt(4996))
	g.commit()
	if clock, ids := g.r.state.Clock.Millis(), g.deliveries(); clock != 4996+firstLeadMS || ids != nil {
		t.Fatalf("the clock is %d, and %v went out at 4996", clock, ids)
	}
	for _, want := range []struct {
		id string
		ms int64
	}{{"first", 5000}, {"second", 5003}} {
		g.now = g.r.Wake(g.now)
		g.sameTime(false)
		if ids := g.deliveries(); len(ids) != 1 || ids[0] != want.id || oracle() != want.ms {
			t.Fatalf("%v went out at %d, want %+v", ids, oracle(), want)
		}
	}
	// The next orderer does not know how far the clock is ahead. So it waits for as long as that
	// may be.
	g.do(publish("third", 0), base.TimestampAt(5010))
	g.m.follow(102, 99)
	g.commit()
	g.env.anchorMS = 0
	g.serve()
	g.m.lease = true
	g.deliveries()
	g.open(2, 1)
	if ids := g.deliveries(); ids != nil {
		t.Fatalf("%v went out, whatever time it is", ids)
	}
	g.now = g.now.Add((MaxLeadMS + 1) * time.Millisecond)
	if g.turn(); len(g.deliveries()) != 4 {
		t.Error("events that are surely due do not go out")
	}
}

// The range clock's lead over the oracle adapts to the latency of advances.
func TestE2LeadTracksAdvanceLatency(t *testing.T) {
	f, now := firing{leader: &leaderState{r: new(Replica)}, leadMS: firstLeadMS}, clock.Mono(time.Hour)
	reach := func(now clock.Mono, at base.Timestamp) {
		f.leader.r.state = &command.State{Clock: at}
		f.applied(now, new(command.Effects))
	}
	for _, x := range []struct {
		took time.Duration
		want int64
	}{{100 * time.Microsecond, 9}, {8 * time.Millisecond, 18}, {time.Minute, MaxLeadMS}, {0, MaxLeadMS - 1}} {
		f.measureStart, f.measuredAdvance = now, 7
		if reach(now.Add(time.Minute), 6); f.measuredAdvance == 0 {
			t.Fatal("what is applied before the advance counts")
		}
		if reach(now.Add(x.took), 7); f.leadMS != x.want {
			t.Errorf("after an advance that took %v, the lead is %d ms, not %d", x.took, f.leadMS, x.want)
		}
		now = now.Add(time.Hour)
	}
	for range MaxLeadMS {
		f.measureStart, f.measuredAdvance = now, 7
		reach(now, 7)
	}
	if f.leadMS != 2 {
		t.Errorf("the least lead is %d ms", f.leadMS)
	}
}

func TestE7SessionsEndAtStepDownAndAtAStop(t *testing.T) {
	ends := map[string]func(g *rig){
		"step-down": func(g *rig) { g.m.follow(103, 99); g.turn() },
		"stop":      func(g *rig) { g.r.Stop() },
	}
	for name, end := range ends {
		g := subscribed(t)
		g.m.lease = true
		g.open(1, 1)
		g.env.outs = nil
		end(g)
		if len(g.env.outs) != 1 || g.env.outs[0].End == nil ||
			g.env.outs[0].Session != (dispatch.SessionID{Gateway: 2, ID: 1}) {
			t.Errorf("%s: %+v", name, g.env.outs)
		}
		if name == "stop" {
			continue
		}
		if end := g.env.outs[0].End; end.Kind != fault.NotLeader || end.Leader != 3 {
			t.Errorf("ended with %v", end)
		}
		if o := g.open(1, 1); o.kind() != fault.NotLeader {
			t.Errorf("a session with who orders nothing: %v", o)
		}
	}
}

func TestE7AckOfEarlierLeadersDeliveryCounts(t *testing.T) {
	g := subscribed(t)
	g.m.lease = true
	g.open(1, 1)
	var at base.Position
	for _, o := range g.env.outs {
		at = o.Deliveries[0].Event.Position
	}
	if at == (base.Position{}) {
		t.Fatal("nothing was handed out")
	}
	g.m.follow(102, 99)
	g.commit()
	g.serve()
	g.m.lease = true
	g.env.outs = nil
	ack, err := command.Encode(command.Header{Kind: command.KindSettle, SpanEpoch: 1},
		&timeline.Settle{Batches: []timeline.SettleBatch{
			{Partition: base.PartitionID{Topic: topic}, Group: 1, Acks: []base.Position{at}}}})
	g.must(err)
	o := g.do(ack, 0)
	if len(o.result.Outcomes) != 1 || o.result.Outcomes[0] != timeline.Done {
		t.Fatalf("acks %v", o.result.Outcomes)
	}
	g.open(2, 1)
	if ids := g.deliveries(); ids != nil {
		t.Errorf("handed out %v, which is acked", ids)
	}
}

func TestE7ASessionThatComesEarlyIsHeld(t *testing.T) {
	g := subscribed(t)
	g.m.follow(102, 99)
	g.commit()
	g.m.lead()
	g.m.lease = true
	g.turn()
	o := g.open(1, 1)
	if o.done != 0 || g.deliveries() != nil {
		t.Fatalf("before the first entry: %v", o)
	}
	g.commit()
	if ids := g.deliveries(); o.done != 1 || o.err != nil || len(ids) != 1 {
		t.Errorf("%v, handed out %v", o, ids)
	}
	if o := g.open(2, 9); o.kind() != fault.NotFound {
		t.Errorf("a group that is not there: %v", o)
	}
}

// The clock of an idle range does not advance. A nack therefore carries the current time, from
// which the event's retry delay is counted.
func TestE2NackedEventWaitsInIdleRange(t *testing.T) {
	g := subscribed(t)
	g.m.lease = true
	g.open(1, 1)
	g.commit()
	at := g.env.outs[0].Deliveries[0].Event.Position
	p := base.PartitionID{Topic: topic}
	nack := &timeline.Settle{Batches: []timeline.SettleBatch{{Partition: p, Group: 1, Failures: []timeline.Failure{
		{Position: at, Kind: timeline.FailureNack, Attempt: 1, DelayMS: 1000}}}}}
	h := command.SettleHeader(nack)
	h.SpanEpoch = 1
	env, err := command.Encode(h, nack)
	g.must(err)
	const later = 3_600_000
	if o := g.do(env, base.TimestampAt(later)); o.result.Outcomes[0] != timeline.Retrying {
		t.Fatalf("the nack was answered %v", o.result.Outcomes)
	}
	e, ok, err := timeline.ReadRetry(g.eng, p, 1, at)
	if err != nil || !ok || e.NotBeforeMS != later+1000 {
		t.Fatalf("tried again at %d, %v, %v", e.NotBeforeMS, ok, err)
	}
}
