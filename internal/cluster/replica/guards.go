package replica

import "github.com/almanacdb/almanac/internal/statemachine/timeline"

// guards watches a range for due events whose guard has not been evaluated. A guard is an event's
// condition on keys (E9). When such events exist, the leader notifies its node. The node then reads
// the events from the store and evaluates their guards.
type guards struct {
	leader *leaderState
	// firstMS is the earliest due time among the events whose guard has not been evaluated, in ms
	// since 1970. It is 0 if there is no such event.
	firstMS  int64
	known    bool // true if firstMS is up to date
	notified bool // the node was already asked to evaluate the guards of due events
}

// noteAdded invalidates the cached firstMS. It is called when events with guards (conditions on
// keys) may have been published.
func (g *guards) noteAdded() { g.known = false }

// noteRemoved invalidates the cached firstMS, unless it is 0. Call it after a command that may have
// evaluated guards (conditions on keys), or cancelled or rescheduled events that have guards.
func (g *guards) noteRemoved() { g.known = g.known && g.firstMS == 0 }

// work asks the node to evaluate guards, by calling Env.Decide. It does so only if a due event has
// a guard that is still unevaluated.
func (g *guards) work() error {
	if !g.known {
		g.firstMS, g.known = 0, true
		for _, p := range g.leader.r.partitions {
			due, _, err := timeline.NextGuard(g.leader.r.opts.Engine, p, 0)
			if err != nil {
				return err
			}
			g.firstMS = earlier(g.firstMS, due)
		}
	}
	if due := g.firstMS != 0 && g.firstMS <= g.leader.r.state.Clock.Millis(); due && !g.notified &&
		!g.leader.r.holds() {
		g.notified = true
		g.leader.r.env.Decide(g.leader.r.id)
	}
	return nil
}

// tick makes sure that a failed evaluation of guards is retried. It resets g.notified, so that
// g.work notifies the node again if any due event still has an unevaluated guard.
func (g *guards) tick() {
	if g.notified {
		g.notified, g.known = false, false
	}
}
