package replica

import "github.com/almanacdb/almanac/internal/statemachine/timeline"

// guards notifies the node when the range has due events whose guards have not been evaluated. A
// guard is an event's condition on keys (E9). After the notification, the node reads those events
// from the store and evaluates all of their guards.
type guards struct {
	leader *leaderState
	// firstMS is the earliest due time, in ms since 1970, of an event whose guard (its condition on
	// keys) has not been evaluated. It is 0 if there is no such event.
	firstMS  int64
	known    bool // firstMS is up to date
	notified bool // the node has been notified of due events with undecided guards
}

// noteAdded invalidates the cached firstMS. It is called when events with guards (conditions on
// keys) may have been published.
func (g *guards) noteAdded() { g.known = false }

// noteRemoved invalidates the cached firstMS. It is called when guards may have been evaluated, or
// when events with guards may have been cancelled or rescheduled.
func (g *guards) noteRemoved() { g.known = g.known && g.firstMS == 0 }

// work calls Env.Decide if a due event has a guard (a condition on keys) that has not been
// evaluated yet.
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

// tick clears the notified flag, so that a failed evaluation of guards is retried. If due events
// still have unevaluated guards, the method work then notifies the node again.
func (g *guards) tick() {
	if g.notified {
		g.notified, g.known = false, false
	}
}
