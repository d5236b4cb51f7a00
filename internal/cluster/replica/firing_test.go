package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

type yieldCounter struct {
	engine.Engine
	yields int
}

func (e *yieldCounter) Yield() { e.yields++ }

func TestLateTimerMakesEngineYield(t *testing.T) {
	for late, want := range map[time.Duration]int{0: 0, lateTimerDelay - 1: 0, lateTimerDelay: 1} {
		g := pending(t, 3000)
		e := &yieldCounter{Engine: g.eng}
		g.r.opts.Engine = e
		g.now = g.r.leader.firing.next(g.now).Add(late)
		if g.sameTime(false); len(g.env.asks) != 1 || e.yields != want {
			t.Errorf("a timer that was %v late caused %d fetches and %d yields", late, len(g.env.asks), e.yields)
		}
	}
}

// An event that is published just before its due time says nothing about the node's load.
func TestImminentEventDoesNotMakeEngineYield(t *testing.T) {
	g := pending(t, 3000)
	e := &yieldCounter{Engine: g.eng}
	g.r.opts.Engine = e
	g.do(publish("soon", 1002), base.TimestampAt(1001))
	if g.sleep(time.Second); len(g.env.asks) != 1 || e.yields != 0 {
		t.Errorf("the event caused %d fetches and %d yields", len(g.env.asks), e.yields)
	}
}
