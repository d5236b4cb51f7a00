package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// refineCancelResults corrects the answers to cancels of events that were due (E8). An event that fell due
// in this term, and that this orderer has not handed out, is withdrawn: no member has it, and none
// will get it.
func (l *leaderState) refineCancelResults() {
	for _, c := range l.effects.Cancelled {
		for i := range c.Changes {
			e := &c.Changes[i]
			maybeDelivered := e.Position.DueMS <= l.beganMS ||
				l.events.HandedOut(c.Partition, e.Position) && !plant.On(plant.WithdrawnBlindly)
			if e.Result == timeline.ResultDelivered && !maybeDelivered {
				e.Result = timeline.ResultWithdrawn
			}
		}
	}
}

// forwardCancels tells the dispatcher which events that were due nobody gets any more.
func (l *leaderState) forwardCancels() {
	for _, c := range l.effects.Cancelled {
		var due []base.Position
		for _, e := range c.Changes {
			// nobody had decided about its guard
			open := e.Result == timeline.ResultCancelled && e.Position.DueMS <= l.r.state.Clock.Millis()
			if e.Result == timeline.ResultDelivered || e.Result == timeline.ResultWithdrawn || open {
				due = append(due, e.Position)
			}
		}
		if err := l.events.Cancelled(l.r.opts.Engine, c.Partition, due); err != nil {
			l.r.fatal(fmt.Errorf("range %d cannot read the groups of partition %v: %w", l.r.id, c.Partition, err))
			return
		}
	}
}
