package replica

import (
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// guards watches a range for due events whose guard has not been evaluated. A guard is an event's
// condition on keys (E9). When such events exist, the leader notifies its node. The node then reads
// the events from the store and evaluates their guards.
type guards struct {
	leader *leaderState
	// firstMS is the earliest due time among the events whose guard has not been evaluated, in ms
	// since 1970. It is 0 if there is no such event.
	firstMS int64
	known   bool // true if firstMS is up to date
	// recheckAt is set while the node evaluates guards. The evaluation may fail, so the leader then
	// looks for undecided guards again.
	recheckAt clock.Mono
}

// applied implements duty. A publish may add guards. Any release may have removed some, by
// evaluating them or by cancelling or rescheduling their events.
func (g *guards) applied(_ clock.Mono, fx *command.Effects) {
	g.known = g.known && (g.firstMS == 0 || len(fx.Released) == 0)
	for i := range fx.Published {
		g.known = g.known && !fx.Published[i].Guarded
	}
}

func (g *guards) due() bool { return g.firstMS != 0 && g.firstMS <= g.leader.r.state.Clock.Millis() }

// next implements duty. The leader's firing advances the range clock to firstMS.
func (g *guards) next(now clock.Mono) clock.Mono {
	if g.recheckAt == 0 && g.due() {
		return now
	}
	return g.recheckAt
}

// run implements duty. It asks the node to evaluate the guards of due events.
func (g *guards) run(now clock.Mono) {
	l, r := g.leader, g.leader.r
	if g.recheckAt != 0 && g.recheckAt <= now {
		g.recheckAt, g.known = 0, false
	}
	if !g.known && !l.splitting() {
		g.firstMS, g.known = 0, true
		for _, p := range r.partitions {
			due, _, err := timeline.NextGuard(r.opts.Engine, p, 0)
			if err != nil {
				l.failTimelineRead(err)
				return
			}
			g.firstMS = earlier(g.firstMS, due)
		}
	}
	if g.recheckAt == 0 && g.due() && !l.paused() {
		g.recheckAt = now.Add(pollInterval)
		r.env.Decide(r.id)
	}
}
