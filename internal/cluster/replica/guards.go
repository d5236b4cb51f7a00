package replica

import "github.com/almanacdb/almanac/internal/statemachine/timeline"

// guards notifies the node when the range has due events whose guards have not been evaluated. A
// guard is a condition on keys (E9). The node then reads those events from the store and evaluates
// all of their guards.
type guards struct {
	leader *leaderState
	// firstMS is the earliest due time, in ms since 1970, of an event with an undecided guard, or 0
	// if there is none.
	firstMS  int64
	known    bool // firstMS is up to date
	notified bool // the node has been notified of due events with undecided guards
}

// noteAdded invalidates firstMS because events with guards may have been published.
func (g *guards) noteAdded() { g.known = false }

// noteRemoved invalidates firstMS because guards may have been evaluated, or their events may have
// been cancelled or rescheduled.
func (g *guards) noteRemoved() { g.known = g.known && g.firstMS == 0 }

// work calls Env.Decide if an event with an undecided guard is due.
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

// tick clears the notified flag, because the previous evaluation may have failed. If due events
// still have undecided guards, the node is then notified again.
func (g *guards) tick() {
	if g.notified {
		g.notified, g.known = false, false
	}
}
