package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Retention removes an old event even if its range is idle. Afterwards the range schedules no more
// wake-ups.
func TestE10IdleRangeIsSweptThenQuiesces(t *testing.T) {
	g := newRig(t, topicRange, func(o *Options) { o.State.Policy.RetentionMS = 100_000 })
	g.serve()
	g.anchored(1000)
	g.do(publish("", 1000), base.TimestampAt(1000))
	from := g.now
	events := func() uint64 {
		list, err := timeline.ReadCount(g.eng, g.eng.DiskUsage, topic, 0, 2, g.r.state.Clock.Millis(),
			&timeline.Count{Filter: timeline.Filter{States: timeline.Pending | timeline.Due}})
		g.must(err)
		if len(list) == 0 {
			return 0
		}
		return list[0].Events
	}
	if g.sleep(99 * time.Second); len(g.env.asks) != 0 || events() != 1 {
		t.Fatalf("asks %v, %d events", g.env.asks, events())
	}
	g.now = from.Add(99 * time.Second)
	if g.sleep(20 * time.Second); len(g.env.asks) != 1 {
		t.Fatalf("no sweep was begun by %v", g.now.Sub(from))
	}
	g.grant(base.TimestampAt(1000 + g.now.Sub(from).Milliseconds()))
	g.commit()
	if n := events(); n != 0 {
		t.Fatalf("%d events are left", n)
	}
	if turns := g.sleep(24 * time.Hour); turns > 3 || len(g.env.asks) != 0 {
		t.Errorf("woken %d times, asks %v", turns, g.env.asks)
	}
}

// A partition that changes constantly is still checked only periodically.
func TestE10BusyPartitionIsCheckedRarely(t *testing.T) {
	g := newRig(t, topicRange)
	g.serve()
	g.anchored(1000)
	for ms := int64(1000); ms < 100_000; ms += 1000 {
		g.now = g.now.Add(time.Second)
		g.do(publish("", ms), base.TimestampAt(ms))
		s := &g.r.leader.sweeps
		if ms > 3000 && s.at[0] < s.nextMS || ms > 3000 && s.at[0] > ms+sweepDelayMS+2*minSweepMS {
			t.Fatalf("at %d ms the plan is %+v", ms, s)
		}
	}
}
