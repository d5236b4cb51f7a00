package replica

import "github.com/almanacdb/almanac/internal/statemachine/timeline"

// guards has the node decide about events that are due and have a guard. The node reads which ones
// there are, and goes on until none is left.
type guards struct {
	leader *leaderState
	// firstMS is when the first event falls due whose guard is not decided, in ms since 1970. 0:
	// there is none.
	firstMS  int64
	known    bool // firstMS is up to date
	notified bool // the node knows that some are due
}

// noteAdded says that events with guards may have come.
func (g *guards) noteAdded() { g.known = false }

// noteRemoved says that some may have been decided, cancelled or moved.
func (g *guards) noteRemoved() { g.known = g.known && g.firstMS == 0 }

// work tells the node if guards are due.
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
	if due := g.firstMS != 0 && g.firstMS <= g.leader.r.state.Clock.Millis(); due && !g.notified && !g.leader.r.holds() {
		g.notified = true
		g.leader.r.env.Decide(g.leader.r.id)
	}
	return nil
}

// tick tells the node again if guards are still due: it may have failed to decide.
func (g *guards) tick() {
	if g.notified {
		g.notified, g.known = false, false
	}
}
