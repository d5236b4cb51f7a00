package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// A deferred transaction outcome is appended with the next write, before a read of its keys, or
// after a short delay.
func TestLazyCommandIsAppendedOnWriteReadOrTimeout(t *testing.T) {
	read := func(k string) func(*rig) {
		return func(g *rig) {
			b, o := barrier(base.TimestampAt(700))
			b.Spans = []base.Span{base.PointSpan(key(k))}
			if g.turn(b); o.done != 1 {
				g.t.Errorf("the read: %v", o)
			}
		}
	}
	for name, c := range map[string]struct {
		hurried  bool
		meet     func(*rig)
		appended uint64
	}{
		"nothing comes":         {appended: 0},
		"somebody waits":        {hurried: true, appended: 1},
		"a read of another key": {meet: read("b"), appended: 0},
		"a read of its key":     {meet: read("a"), appended: 1},
		"a moment passes": {meet: func(g *rig) {
			g.now = g.now.Add(maxLazyDelay)
			g.r.Notify(g.now)
		}, appended: 1},
		"a backup holds the range": {meet: func(g *rig) {
			g.turn(&Hold{Backup: 1, Duration: time.Second, Done: func(base.Span, error) {}})
		}, appended: 1},
		"a write, which comes after": {meet: func(g *rig) {
			p, _ := proposal(put("a", "2"))
			g.turn(p)
			g.grant(base.TimestampAt(800))
		}, appended: 2},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, userRange)
			g.serve()
			g.m.lease = true
			g.lockKeys("a", "z")
			outcome := twophase.Outcome{Attempt: attempt, Anchor: key("a"), Committed: 600, Last: true,
				Spans: []base.Span{{Start: key("a"), End: base.PointSpan(key("z")).End}}}
			if name == "a read of another key" {
				outcome.Spans = []base.Span{base.PointSpan(key("a"))}
			}
			env, err := command.Encode(command.Header{Kind: command.KindResolve, SpanEpoch: 1, Lazy: !c.hurried},
				&twophase.Resolve{Outcomes: []twophase.Outcome{outcome}})
			g.must(err)
			p, o := proposal(env)
			last := g.m.st.LastIndex
			if g.turn(p); c.meet != nil {
				c.meet(g)
			}
			if g.m.st.LastIndex != last+c.appended {
				t.Fatalf("%d entries were appended, want %d", g.m.st.LastIndex-last, c.appended)
			}
			if c.appended == 0 {
				return
			}
			if g.commit(); o.done != 1 || o.err != nil || g.r.Visible().Locks != 0 {
				t.Errorf("the outcome: %v, %d locks are left", o, g.r.Visible().Locks)
			}
		})
	}
}

// A leader that steps down rejects its deferred commands, so that their senders retry at the new
// leader.
func TestLazyCommandsAreRejectedAtStepDown(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	env, err := command.Encode(command.Header{Kind: command.KindResolve, SpanEpoch: 1, Lazy: true},
		&twophase.Resolve{Outcomes: []twophase.Outcome{
			{Attempt: attempt, Committed: 600, Spans: []base.Span{base.PointSpan(key("a"))}}}})
	g.must(err)
	p, o := proposal(env)
	g.turn(p)
	g.m.follow(102, g.m.st.LastIndex)
	if g.turn(); o.done != 1 || o.err == nil {
		t.Errorf("the outcome: %v", o)
	}
}
